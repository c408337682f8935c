"""Reads what earlier releases have stored.

* ``job_upgrade.py``: upgrades a stored job to today's format when a node joins it.
* ``older_commands.py``: reads the commands in the training records of format 11.
* ``tape/``: reads and converts the runs of the first release.
"""
