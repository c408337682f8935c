"""When a job's evaluations are due, and which node should make them."""

from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, replace
from statistics import median
from typing import Final

from gradientmail_core.protocol.heartbeats_and_node_timeouts import Timeouts
from gradientmail_core.protocol.job_records import Holder

MAX_BACKLOG: Final = 3
"""Each evaluation needs a newer merge than the one before, or early stopping would see a plateau. After a late merge,
so many catch up one by one. Earlier ones are left out, because their model would be far from their step."""
SLOW_FACTOR: Final = 2.0
"""A node that is so much slower than another one would delay the decisions, and at the end all nodes."""
HEAD_START_SECONDS, HEAD_START_SHARE = 2.0, 0.25
"""The nodes that suit best get the time for a few requests, unless the job gets so far towards its next evaluation."""
OVERDUE_FACTOR: Final = 4.0
"""An evaluation that takes so many times as long as usual probably hangs. A wrong guess costs one more."""
KEPT_FOR_OTHERS: Final = 8
"""If every node evaluates, the models of the last evaluations stay in the store for slower nodes."""
QUIET_STEPS: Final = 3
"""If no step is merged for this many step times, the other nodes probably wait for the same evaluation."""


@dataclass(frozen=True, slots=True)
class EvaluationPlan:
    """When a script evaluates. A job may be endless, so the steps aren't listed.

    ``find_last(step)`` returns the last regular evaluation up to ``step``, or 0. Others are ``added`` or ``dropped``.
    The script ``keeps_best`` if it needs the scored models again, and ``saves_best`` if it writes each new best one.
    """

    find_last: Callable[[int], int] = lambda step: 0
    added: frozenset[int] = frozenset()
    dropped: frozenset[int] = frozenset()
    keeps_best: bool = False
    saves_best: bool = False

    def between(self, after: int, until: int) -> Sequence[int]:
        """Return the steps that follow ``after``, up to ``until``."""
        steps = {step for step in self.added if after < step <= until}
        while until > 0 and (step := self.find_last(until)) > max(after, 0):
            steps.add(step)
            until = step - 1
        return sorted(steps - self.dropped)

    def with_step(self, step: int) -> "EvaluationPlan":
        """Return the plan with an evaluation after this step."""
        if self.between(step - 1, step):
            return self
        return replace(self, added=self.added | {step}, dropped=self.dropped - {step})

    def without_step(self, step: int) -> "EvaluationPlan":
        """Return the plan without an evaluation after this step."""
        return replace(self, dropped=self.dropped | {step}) if self.between(step - 1, step) else self


def is_slow(one: Holder, holders: Sequence[Holder]) -> bool:
    """Return whether one of the ``holders`` is much faster."""
    return any(0 < SLOW_FACTOR * other.step_seconds < one.step_seconds for other in holders)


def has_idle_node(holders: Sequence[Holder], evaluating: Collection[str]) -> bool:
    """Return whether a node rests that could evaluate now, and isn't slow."""
    return any(one.is_resting and one.node not in evaluating and not is_slow(one, holders) for one in holders)


def choose_patience(seconds: Sequence[float], attempts: int, timeouts: Timeouts) -> float:
    """Return when an evaluation is overdue that so many nodes have begun, if earlier ones took these ``seconds``."""
    usual = max(OVERDUE_FACTOR * median(seconds), timeouts.lease) if seconds else timeouts.progress
    return usual * OVERDUE_FACTOR ** min(attempts - 1, 8)
