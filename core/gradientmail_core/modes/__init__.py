"""The ways to train together other than a shared job.

* ``gossip/``: each node keeps its own model, and averages it with its peers'.
* ``patterns/``: shared queues, ranks and barriers, for nodes that each train their own steps.
"""
