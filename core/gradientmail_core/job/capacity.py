"""How many nodes a job can carry without harm to its model, and which ones train if there are more.

A node trains each step without knowing the last ones of the others: ``delay`` steps of each. The model stays close to
one machine's while these unknown steps are a small share of the job, and the nodes' deltas overlap little. So further
nodes *rest*, and a node *waits* if its merges take far longer than that share allows.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from gradientmail_core.algorithms.agreement import Agreement
from gradientmail_core.algorithms.job_rules import RULES, JobRules
from gradientmail_core.protocol.job_records import Holder
from gradientmail_core.protocol.records import JobMeasures

MIN_TRAINING: Final = 2
"""Only merges of several nodes measure the delay. If two are too many, the second one waits for a part of the time."""
LATER_GROWTH: Final = 2.0
"""The overlap falls to about half after a job's first third, so nodes that rest because of it may train again."""
CLEARLY_FASTER: Final = 1.5
"""A node that is so much faster takes another one's place. Less isn't worth a start with a cold optimizer."""


def count_carried_nodes(
    steps: int, delay: float, progress: float = 1.0, measured: float = math.inf, rules: JobRules = RULES
) -> float:
    """Return how many nodes a job carries: the ``measured`` number, within the range that its ``delay`` leaves."""
    ramp = rules.find_ramp(progress)
    least, most = (1 + ramp * share * steps / max(delay, 1.0) for share in (rules.safe_share, rules.unknown_share))
    return min(max(measured, least), most if rules.limits_unknown else steps)


def count_paying_nodes(carried: float, rules: JobRules = RULES) -> int:
    """Return how many machines are worth having. A second one that waits for most of the time is not."""
    return max(int(carried), MIN_TRAINING) if carried >= 1 + rules.unknown_share / rules.unmerged_share else 1


def count_most_unmerged(steps: int, others: int, rules: JobRules = RULES) -> float:
    """Return at how many unmerged steps a node waits, if so many ``others`` train."""
    return max(rules.unmerged_share * steps / max(others, 1), rules.min_unmerged)


def count_busy_nodes(steps: int, nodes: int, unmerged: float, rules: JobRules = RULES) -> float:
    """Return how many of the ``nodes`` don't wait, on average, if the first one has so many ``unmerged`` steps."""
    return 1 + (nodes - 1) * min(count_most_unmerged(steps, nodes - 1, rules) / max(unmerged, 1.0), 1.0)


def is_ahead(one: Holder, other: Holder) -> bool:
    """Return whether ``one`` has the better claim to train: it is clearly faster, or else has trained for longer."""
    faster, slower = sorted((one.step_seconds, other.step_seconds))
    if 0 < CLEARLY_FASTER * faster < slower:
        return one.step_seconds == faster
    return (one.is_resting, one.since or 0, one.node) < (other.is_resting, other.since or 0, other.node)


@dataclass(frozen=True, slots=True)
class Capacity:
    """A job of so many ``steps``, of which so many are ``free``, as the holder ``own`` sees it among the ``others``."""

    steps: int
    free: int
    measures: JobMeasures
    own: Holder
    others: Sequence[Holder]
    rules: JobRules = RULES

    @property
    def progress(self) -> float:
        """The share of the job that is known to be trained."""
        held = sum(min(one.untrained, len(one.steps)) for one in (self.own, *self.others))
        return max(1 - (self.free + held) / max(self.steps, 1), 0.0)

    @property
    def delay(self) -> float:
        """The measured delay. Before that, it is at least the steps that wait for their merge."""
        waiting = (len(one.steps) - one.untrained for one in (self.own, *self.others))
        return self.measures.delay or max(self.rules.assumed_delay, *waiting)

    def find_trusted_trend(self) -> float | None:
        """Return the trend as far as it may raise the rates."""
        if (trend := self.measures.trend) is None:
            return None
        doubt = min(max(self.rules.find_early_doubt(self.progress), self.delay - 1), 1.0)
        return min(trend, max(trend - doubt * self.rules.ignored_trend, 0.0))

    @property
    def training(self) -> list[Holder]:
        """The other nodes that don't rest."""
        return [one for one in self.others if not one.is_resting]

    @property
    def has_place(self) -> bool:
        """Whether this node belongs to those that train."""
        carried = self._count_carried()
        rivals = self.others if self.own.is_resting else self.training
        places = max(carried * (1 if self.own.is_resting else self.rules.tolerance), MIN_TRAINING)
        return len(self.training) < MIN_TRAINING or sum(is_ahead(one, self.own) for one in rivals) + 1 <= places

    @property
    def is_ending(self) -> bool:
        """Whether the others train all free steps during one of this node. It then trains what it holds."""
        seconds = self.own.step_seconds
        return self.free <= sum(seconds / one.step_seconds for one in self.training if one.step_seconds > 0)

    @property
    def calls_for_change(self) -> bool:
        """Whether this node should begin to rest, or to train."""
        return self.has_place == self.own.is_resting and not self.is_ending

    @property
    def must_wait(self) -> bool:
        """Whether this node and one ahead of it both have too many unmerged steps. The first node never waits."""
        most = count_most_unmerged(self.steps, len(self.training), self.rules)
        has_too_many = len(self.own.steps) - self.own.untrained >= most
        ahead = (one for one in self.training if is_ahead(one, self.own))
        return has_too_many and any(len(one.steps) - one.prefetched >= most for one in ahead)

    def _count_carried(self) -> float:
        agreement = Agreement(self.measures.trend or 0.0, self.measures.overlap or 0.0)
        lag = round(2 * self.measures.delay - self.measures.interval)  # the delay is the mean of both
        if lag >= self.rules.slow_lag:
            measured = agreement.count_slow_nodes(self.delay, self.progress, self.rules)
        else:
            measured = agreement.count_nodes(self.delay, self.rules)
        return count_carried_nodes(self.steps, self.delay, self.progress, measured, self.rules)

    def needs_trial(self, trained: int) -> bool:
        """Return whether a resting node that has ``trained`` so many steps makes another one, to learn its speed."""
        rules = self.rules
        spare = self.find_spare_nodes() if trained < rules.trial_steps and self.measures.delay else ()
        spacing = max(rules.trial_spacing, rules.trial_steps / (rules.unknown_share * self.steps))
        return self.own.node in spare and self.progress >= rules.trial_spacing + spare.index(self.own.node) * spacing

    def find_spare_nodes(self) -> tuple[str, ...]:
        """Return the nodes that the job won't need."""
        holders = [self.own, *self.others]
        ranked = sorted(holders, key=lambda holder: sum(is_ahead(one, holder) for one in holders))
        later = LATER_GROWTH * self._count_carried() if self.progress > 2 * self.rules.warm_up_share else math.inf
        carried = count_carried_nodes(self.steps, self.delay, 1.0, later, self.rules)
        tolerated = min(sum(not one.is_resting for one in holders), int(self.rules.tolerance * carried))
        paying = max(count_paying_nodes(carried, self.rules), tolerated)
        return tuple(sorted(one.node for one in ranked[paying:]))
