"""What a trainer's step counter shows if several nodes share its job.

The counter follows the steps of all nodes together, so it jumps. Trainers evaluate and save if it is a multiple of
some interval. So it stops at these multiples instead of jumping over them.
"""

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field


@dataclass(frozen=True, slots=True)
class Interval:
    """Something happens after ``every`` steps, rounded up. With a ``period``, the count starts again after it."""

    every: float
    period: int = 0

    def last_until(self, step: int) -> int:
        """Return the last step up to ``step`` after which it happens; 0 if there is none."""
        start = step - step % self.period if self.period else 0
        # The allowance covers the rounding of a fraction such as 10 batches / 3 in a step.
        return start + math.ceil(math.floor((step - start) / self.every + 1e-9) * self.every - 1e-9)


@dataclass(frozen=True, slots=True)
class AwaitedSteps(Interval):
    """The script does something after each step that ``is_awaited``. They are found up to ``every`` steps back."""

    every: float = 64  # more than the counter of a node that trains jumps
    is_awaited: Callable[[int], bool] = field(kw_only=True)

    def last_until(self, step: int) -> int:
        return next(filter(self.is_awaited, range(step, max(step - int(self.every), 0), -1)), 0)


def choose_position(previous: int, estimate: int, steps: int, intervals: Sequence[Interval]) -> int:
    """Return the counter after a step that isn't the node's last one, if all nodes have then trained ``estimate``.

    It never goes back, and stays below the job's ``steps``. If it is ahead, as after a crash, it stands still. It
    doesn't do so at the end of an interval, because that would repeat what happens there.
    """
    ends = [interval for interval in intervals if interval.every > 1]
    position = min(estimate, steps - 1)
    if position <= previous:
        must_move = previous == 0 or any(interval.last_until(previous) == previous for interval in ends)
        return min(previous + must_move, steps - 1)
    crossed = [end for interval in ends if (end := interval.last_until(position)) > previous]
    return min(crossed, default=position)
