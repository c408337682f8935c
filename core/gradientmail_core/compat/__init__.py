"""Reads what earlier releases have stored.

* ``job_upgrade.py``: upgrades a stored job to today's format when a node joins it.
* ``tape/``: reads and converts the runs of the first release.
"""
