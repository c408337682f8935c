"""Decides when a job's evaluations are due, and which node should make them."""

from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, replace
from statistics import median
from typing import Final

from gradientmail_core.protocol.heartbeats_and_node_timeouts import Timeouts
from gradientmail_core.protocol.job_records import Holder

BEFORE_START: Final = -1
"""A step number that precedes every evaluation. 0 doesn't, because a script may evaluate before it trains."""
MAX_BACKLOG: Final = 3
"""How many due evaluations may each wait for a newer merge. Equal models would look like a plateau.

With more, the training waits if the script decides by them. Otherwise several are made on one model.
"""
SLOW_FACTOR: Final = 2.0
"""A node that is slower than another by this factor would delay the results, and at the job's end all nodes."""
HEAD_START_SECONDS = 2.0
"""For this time, enough for a few requests, only the best-suited nodes claim an evaluation that is due."""
HEAD_START_SHARE = 0.25
"""The head start ends sooner if the job has gone this fraction of the way to its next evaluation."""
OVERDUE_FACTOR: Final = 4.0
"""An evaluation that takes longer than usual by this factor probably hangs. A wrong guess costs one more."""
MAX_PATIENCE_INCREASES: Final = 8
"""Each further attempt at an evaluation gets ``OVERDUE_FACTOR`` times as long, up to this number of times."""
KEPT_FOR_OTHERS: Final = 8
"""If every node evaluates, the models of this many last evaluations stay in the store for slower nodes."""
QUIET_STEPS: Final = 3
"""If no step is merged for this many step times, the other nodes probably wait for the same evaluation."""


@dataclass(frozen=True, slots=True)
class EvaluationPlan:
    """The steps after which a script evaluates. A job may be endless, so a function gives them instead of a list.

    Attributes:
        find_last: Returns the step of the last regular evaluation up to a given step, or 0.
        added: The steps of further evaluations.
        dropped: The steps of evaluations that don't take place.
        keeps_best: Whether the script needs the best evaluated models again later.
        saves_best: Whether the script writes each new best model to disk.
        decides: Whether the results choose the script's best model, its rates or its end.
    """

    find_last: Callable[[int], int] = lambda step: 0
    added: frozenset[int] = frozenset()
    dropped: frozenset[int] = frozenset()
    keeps_best: bool = False
    saves_best: bool = False
    decides: bool = False

    def between(self, after: int, until: int) -> Sequence[int]:
        """Return the sorted steps of the evaluations with ``after < step <= until``."""
        steps = {step for step in self.added if after < step <= until}
        while until > 0 and (step := self.find_last(until)) > max(after, 0):
            steps.add(step)
            until = step - 1
        return sorted(steps - self.dropped)

    def with_step(self, step: int) -> "EvaluationPlan":
        if self.between(step - 1, step):
            return self
        return replace(self, added=self.added | {step}, dropped=self.dropped - {step})

    def without_step(self, step: int) -> "EvaluationPlan":
        return replace(self, dropped=self.dropped | {step}) if self.between(step - 1, step) else self


def is_slow(holder: Holder, holders: Sequence[Holder]) -> bool:
    """Return whether any of the ``holders`` trains more than ``SLOW_FACTOR`` times as fast as ``holder``."""
    return any(0 < SLOW_FACTOR * other.step_seconds < holder.step_seconds for other in holders)


def has_idle_node(holders: Sequence[Holder], evaluating: Collection[str]) -> bool:
    """Return whether a resting node could evaluate now: it isn't slow, and isn't named in ``evaluating``."""
    return any(
        holder.is_resting and holder.node not in evaluating and not is_slow(holder, holders) for holder in holders
    )


def choose_patience(seconds: Sequence[float], attempts: int, timeouts: Timeouts) -> float:
    """Return after how many seconds an evaluation counts as hung, so that another node takes it over.

    Args:
        seconds: The durations of the earlier evaluations.
        attempts: How many processes have begun this evaluation. Each further attempt gets longer.
    """
    first_patience = max(OVERDUE_FACTOR * median(seconds), timeouts.lease) if seconds else timeouts.progress
    return first_patience * OVERDUE_FACTOR ** min(attempts - 1, MAX_PATIENCE_INCREASES)
