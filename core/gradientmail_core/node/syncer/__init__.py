"""The syncer: the part of a node that keeps its model in sync with the run, on the engine thread.

For each fragment, it uploads the learner's snapshots, waits for the round's commit, and hands that to the learner. When
it is this node's turn, it calls the aggregator. Read ``fragment.py`` first, and then ``follower.py``.

Every node has this part. A node with ``role="syncer"`` has no learner beside it.
"""
