"""DiLoCo: nodes train on their own and merge their deltas, one fragment (a part of the model) at a time.

Read ``node.py`` first. It adds three parts to the life cycle in ``node_base.py``:

* ``learner/`` runs on the training thread. It copies a fragment when that is due (a *snapshot*), and later adds the
  merged result (a *commit*) to the model.
* ``syncer/`` runs on the engine thread, with one task per fragment. It uploads snapshots and downloads commits.
* ``aggregator/`` merges all nodes' snapshots into a commit. The syncer calls it when it is this node's turn.

They build on ``rounds/`` (the state, timing and payloads of a fragment's merges) and ``ledger/`` (bookkeeping).
``job_worker.py`` connects a node to a shared job. ``docs/protocol.md`` explains the mechanisms.
"""
