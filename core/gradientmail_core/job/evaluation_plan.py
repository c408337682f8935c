"""When a job's evaluations are due, and which node should make them."""

from bisect import bisect_right
from collections.abc import Collection, Sequence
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


@dataclass(frozen=True, slots=True)
class EvaluationPlan:
    """A script evaluates after these ``steps``, which ascend. It ``keeps_best`` if it needs the scored models again."""

    steps: Sequence[int] = ()
    keeps_best: bool = False

    def between(self, after: int, until: int) -> Sequence[int]:
        """Return the steps that follow ``after``, up to ``until``."""
        return self.steps[bisect_right(self.steps, after) : bisect_right(self.steps, until)]

    def with_step(self, step: int) -> "EvaluationPlan":
        """Return the plan with an evaluation after this step."""
        return self if self.between(step - 1, step) else replace(self, steps=sorted([*self.steps, step]))

    def without_step(self, step: int) -> "EvaluationPlan":
        """Return the plan without an evaluation after this step."""
        if not self.between(step - 1, step):
            return self
        return replace(self, steps=[one for one in self.steps if one != step])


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
