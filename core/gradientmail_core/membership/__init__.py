"""How a node belongs to a run: joining, heartbeats, elections and saved state. DiLoCo and gossip share all of it.

Read ``run.py`` first: it has the ``Host`` that most functions take. ``run_view.py`` holds a node's knowledge of the
other nodes.

* Joining: ``run_lookup.py`` finds a run, ``run_creation.py`` creates it, and ``run_opening.py`` checks that the node
  fits.
* Liveness: ``presence.py`` writes heartbeats, ``membership.py`` interprets them, and ``pulse.py`` notices crashes
  early.
* Restarts: ``remote_checkpoint_storage.py`` and ``optimizer_handover.py`` keep a node's state in the mailbox, both as
  ``state_parts.py`` stores it.
"""
