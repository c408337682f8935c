"""Runs the algorithm ``FactoredGossip``: each node keeps its own model, and averages it with others in every round.

Read ``learner.py`` first: it holds the model, on the training thread. ``node.py`` starts a ``round.py`` on the engine
thread for each round, which does the uploads and downloads. The equations are in ``algorithms/gossip.py``.

The terms of this package:

* *start*: the parameters with which a node begins a round.
* *outer gradient*: the start minus the parameters at the end of the round.
* *Mix1*, *Mix2*: averaging the starts while the nodes train, and averaging the outer gradients afterwards.
* *share*: a start or an outer gradient of one fragment, as a node uploads it.
* *mean*: the average of a fragment's starts over all nodes. The node that computes it is the fragment's *averager*.
* *roster*: the record that says which nodes take part in a round.
"""
