"""The learning rates of a node's last steps, which explain the size of its updates."""

import math
from collections import deque
from itertools import islice
from typing import Final

from gradientmail_core.protocol.update_checks import LARGEST, Rate

STEPS_KEPT: Final = 4096  # more than a job makes between two merges
ROUNDED_SHARE: Final = 1 / 3
"""The share of a delta's length that two-bit rounding leaves over for the next delta.

A resting node may send that next delta at a far lower rate, which alone wouldn't explain its size.
"""


class RateHistory:
    """Records the learning rate of each step, to report one rate for each snapshot.

    The aggregator needs that rate to judge whether the snapshot's delta is unusually large.
    """

    def __init__(self) -> None:
        self._rates: deque[Rate] = deque(maxlen=STEPS_KEPT)
        self._left_over: dict[int, float] = {}

    def add(self, rate: Rate | None) -> None:
        """Record the learning rate of a step. If it is unknown or invalid, that of the step before counts again."""
        if rate is not None and 0 <= rate.value <= LARGEST:
            self._rates.append(rate)
        elif self._rates:
            self._rates.append(self._rates[-1])

    def take(self, fragment: int, steps: int) -> Rate | None:
        """Return the learning rate for a snapshot of the last ``steps``: their root mean square, or None if unknown.

        The result is raised if need be, to explain what rounding has left over from the fragment's previous snapshot.
        So call this once for each snapshot.
        """
        rates = list(islice(reversed(self._rates), steps))
        if not rates:
            return None
        length = max(math.hypot(*(rate.value for rate in rates)), self._left_over.get(fragment, 0.0))
        self._left_over[fragment] = ROUNDED_SHARE * length
        value = float(f"{length / math.sqrt(len(rates)):.3g}")  # three significant digits
        return Rate(value, all(rate.is_adaptive for rate in rates), rates[0].is_game)
