"""A job for sources of batches, in which the test decides which steps a node gets."""

import json

from gradientmail_core.adapters.data.batch_source import Progress
from gradientmail_core.protocol.step_sets import NO_STEPS


class Steps:
    """The steps of one node. Nodes with the same ``orders`` share a run."""

    def __init__(self, steps, orders):
        self.steps, self.orders, self.current = list(steps), orders, 0
        self.compares_data = self.has_jumped = True
        self.edition = ""
        self.progress = Progress(NO_STEPS, NO_STEPS, 0, has_company=True)
        self.warnings = []

    def upcoming(self):
        return iter(self.steps[self.current :])

    def agree(self, name, proposal):
        return json.loads(self.orders.setdefault(name, json.dumps(proposal)))

    def agree_on_bytes(self, name, proposal):
        return self.orders.setdefault(name, proposal)

    def find_progress(self):
        return self.progress

    def rest(self):
        return True

    def warn(self, text):
        self.warnings.append(text)

    def read(self, source):
        """Return the batches of each step."""
        batches = []
        for current, step in enumerate(self.steps):
            self.current = current
            batches.append(list(source.read(step, self).batches))
        return batches
