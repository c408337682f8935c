"""Chooses the value of a trainer's step counter, the *position*, when several nodes share its job.

The counter follows the steps of all nodes together, so it jumps. Trainers evaluate and save when it is a multiple of
some interval. So it stops at these multiples instead of jumping over them.
"""

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

_ROUNDING_ALLOWANCE = 1e-9
"""Covers the rounding error of a fractional interval, such as 10 batches with 3 in a step."""


@dataclass(frozen=True, slots=True)
class Interval:
    """The steps after which a script repeats an action, such as logging, evaluating or saving.

    Attributes:
        every: The steps between two actions. It may be a fraction; each multiple is then rounded up.
        period: If not 0, the count restarts after this number of steps, as it does with each epoch.
    """

    every: float
    period: int = 0

    def last_until(self, step: int) -> int:
        """Return the latest step, at most ``step``, at which this interval or its period ends; 0 if there is none."""
        start = step - step % self.period if self.period else 0
        completed = math.floor((step - start) / self.every + _ROUNDING_ALLOWANCE)
        return start + math.ceil(completed * self.every - _ROUNDING_ALLOWANCE)


@dataclass(frozen=True, slots=True)
class AwaitedSteps(Interval):
    """An interval whose ends are given by a predicate, for a script that acts after irregular steps.

    Attributes:
        every: How many steps :meth:`last_until` searches backwards.
        is_awaited: Returns whether the script does something after a step.
    """

    every: float = 64  # more than the counter of a node that trains jumps
    is_awaited: Callable[[int], bool] = field(kw_only=True)

    def last_until(self, step: int) -> int:
        """Return the latest awaited step among the last ``every`` steps up to ``step``; 0 if there is none."""
        return next(filter(self.is_awaited, range(step, max(step - int(self.every), 0), -1)), 0)


def choose_position(previous: int, estimate: int, steps: int, intervals: Sequence[Interval]) -> int:
    """Return the value of a trainer's step counter after a step that isn't the node's last one.

    The counter moves to the estimate, but stops at the end of an interval that it would cross. It never goes back, and
    stays below the job's end. If it is ahead of the estimate, as after a crash, it stands still.

    Args:
        previous: The counter before the step.
        estimate: How many steps all nodes together will have trained after it.
        steps: The length of the job.
        intervals: When the script logs, evaluates or saves.
    """
    position = min(estimate, steps - 1)
    if position == previous + 1:
        return position
    intervals = [interval for interval in intervals if interval.every > 1]
    if position <= previous:
        # Standing still at the end of an interval would repeat what the script does there.
        must_move = previous == 0 or any(interval.last_until(previous) == previous for interval in intervals)
        return min(previous + 1 if must_move else previous, steps - 1)
    ends = (interval.last_until(position) for interval in intervals)
    return min((end for end in ends if end > previous), default=position)
