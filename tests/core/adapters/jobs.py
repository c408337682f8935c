"""A job for sources of batches, in which the test decides which steps a node gets."""

import json


class Steps:
    """The steps of one node. Nodes with the same ``orders`` share a run."""

    def __init__(self, steps, orders):
        self.steps, self.orders, self.current = list(steps), orders, 0

    def upcoming(self):
        return iter(self.steps[self.current :])

    def agree(self, name, proposal):
        return json.loads(self.orders.setdefault(name, json.dumps(proposal)))

    def read(self, source):
        """Return the batches of each step."""
        batches = []
        for current, step in enumerate(self.steps):
            self.current = current
            batches.append(list(source.read(step, self).batches))
        return batches
