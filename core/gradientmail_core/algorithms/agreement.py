"""How much of their work the nodes of a shared job waste, because they learn the same at the same time.

If two deltas have the share ``overlap`` in common, ``n`` of them are worth ``n / (1 + (n - 1) overlap)``. That is the
gain of AdaScale (arXiv 2007.05105), for deltas instead of gradients, so it also falls if merges are rare. The rest is
redundant. Longer steps win a part of it back, but only while the merges lead on in one direction.
"""

import math
from dataclasses import dataclass, replace

from gradientmail_core.algorithms.job_rules import JobRules


@dataclass(frozen=True, slots=True)
class Agreement:
    """A merge agrees with the earlier ones by its ``trend``, and its deltas with each other by their ``overlap``."""

    trend: float
    overlap: float

    def find_redundant_share(self, nodes: float) -> float:
        """Return the share of the steps of ``nodes`` that only repeat what another one learns."""
        return 1 - 1 / (1 + (nodes - 1) * self.overlap)

    def count_within(self, overlap: float) -> float:
        """Return with how many nodes a delta has this ``overlap`` with all others together."""
        return 1 + overlap / self.overlap if self.overlap else math.inf

    def count_nodes(self, delay: float, rules: JobRules) -> float:
        """Return how many nodes can train without harm, if each lacks ``delay`` steps of each other one."""
        further = rules.trend_steps / max(delay, 1.0) * min(max(self.trend / rules.full_trend, 0.0), 1.0)
        return self.count_within(rules.max_overlap) + further

    def count_slow_nodes(self, delay: float, progress: float, rules: JobRules) -> float:
        """Return the same for slow merges. Their overlap, and not their trend, decides whether longer steps help."""
        most = replace(self, trend=rules.full_trend).count_nodes(delay, rules)
        return min(most, self.count_within(rules.find_ramp(progress) * rules.slow_overlap))
