"""How far an update exceeds what the updates of other nodes explain.

More steps and a higher learning rate excuse a larger update. A lower rate never counts against one, because rounding
and the script itself change weights too.
"""

import math
from collections.abc import Sequence
from dataclasses import replace
from statistics import median_high
from typing import Final

from gradientmail_core.protocol.update_checks import UpdateSize

ADAPTIVE_FACTOR: Final = 2.5
"""Adam evens out the gradients, so nodes of a fine-tune differ little."""
PLAIN_FACTOR: Final = 10.0
"""SGD follows the size of each gradient."""
REACHED_FACTOR: Final = 2.0
"""A pace near one that the job has had is healthy, even if a newcomer without momentum moves far less."""
UNKNOWN_FACTOR: Final = 100.0
"""Without the rate, this has to cover a schedule and a fresh optimizer too."""
FREE_RATES, FREE_EXPONENT = 1.5, 0.75
"""A fresh Adam moves each weight by its whole rate, which may be 100 times what the other nodes still do. Such steps
add up like their number if they agree, and like its root if they are noise."""
MAX_RATE_GROWTH: Final = 100.0
"""No warm-up raises a rate further between two merges, so more is no excuse."""


def is_bounded(size: UpdateSize) -> bool:
    """Return whether the rate alone says how far the optimizer can have moved the weights."""
    return size.rate is not None and (size.rate.is_adaptive or size.rate.value == 0)


def limit_rate(size: UpdateSize, highest_rate: float) -> UpdateSize:
    """Return the size with a rate that fits to the highest one that the run has seen otherwise, if any."""
    if size.rate is None or not 0 < MAX_RATE_GROWTH * highest_rate < size.rate.value:
        return size
    return replace(size, rate=replace(size.rate, value=MAX_RATE_GROWTH * highest_rate))


def compute_excess(size: UpdateSize, groups: Sequence[Sequence[UpdateSize]], highest_pace: float) -> float:
    """Return the update's distance as a multiple of the most that its rate, or one of the ``groups``, explains.

    Above 1, it is unusual. The result is 0 if there is nothing to compare with.
    """
    limits = [_find_limit(size, moved) for group in groups if (moved := [one for one in group if one.distance > 0])]
    free = math.inf if size.rate is None else FREE_RATES * size.rate.value * size.steps**FREE_EXPONENT
    if is_bounded(size):
        limits.append(free)
    elif limits and size.pace:
        # A model that fits most batches has tiny gradients, and now and then one as large as at the start.
        reached = highest_pace / size.pace * size.distance
        limits += min(PLAIN_FACTOR * reached, free), REACHED_FACTOR * reached
    limit = max(limits, default=math.inf)
    return size.distance / limit if limit else math.inf if size.distance else 0.0


def _find_limit(size: UpdateSize, group: Sequence[UpdateSize]) -> float:
    factor = UNKNOWN_FACTOR if size.rate is None else ADAPTIVE_FACTOR if size.rate.is_adaptive else PLAIN_FACTOR
    return factor * median_high(_predict_distance(size, other) for other in group)


def _predict_distance(size: UpdateSize, other: UpdateSize) -> float:
    """Return at most how far the ``other`` update would have gone with the steps and the rate of this one."""
    steps = size.steps / other.steps
    rates = size.rate.value / other.rate.value if size.rate and other.rate and other.rate.value else 1.0
    return other.distance * max(steps, math.sqrt(steps)) * max(rates, 1.0)
