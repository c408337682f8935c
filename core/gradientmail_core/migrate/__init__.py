"""Everything about the formats of earlier releases. Sessions and commands use it where they open a run.

* ``older_manifests.py``: shows an older manifest as today's, in which the run's differences are data. It only reads.
* ``older_states.py``: reads older remote checkpoints, handovers and objects of a loop as today's.
* ``job_upgrade.py``: converts a stored job to today's format, when a node joins it or in ``gradientmail migrate``.
* ``tape/``: reads and converts the runs of the first release.
"""
