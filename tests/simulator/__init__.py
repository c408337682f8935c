"""Simulates whole runs in one process, on virtual time and reproducibly from a seed.

The nodes run the production engine, with a tiny model and a simulated store. Read ``node.py`` first: it is one such
node, built on ``virtual_time.py`` and ``store.py``. The other files serve two purposes:

* Testing the protocol. ``scenario.py`` draws settings and faults, ``random_runs.py`` runs them, ``invariants.py`` lists
  the checks, and ``search.py`` tries many seeds.
* Measuring time, traffic and price. ``fleet.py`` measures many nodes, and ``job_timing.py`` a job that they share.
"""
