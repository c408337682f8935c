"""Notices that a connection is slow, also in one direction only and from payloads that are too small to measure it."""

import math
from dataclasses import dataclass
from typing import Final, Self

MIN_BYTES: Final = 2**14
"""A smaller payload is about as large as a round's records, so a coarser format would save little."""
SLOW_SECONDS: Final = 0.5
"""A transfer that takes less may only have waited for a busy processor."""
SLOW_LATENCIES: Final = 4
"""A transfer that takes fewer round trips may only have waited for a distant store."""
NEEDED_TRANSFERS: Final = 2
"""The slow transfers in a row that prove a slow connection. A single one may be a hiccup."""


@dataclass(frozen=True, slots=True)
class SlowLink:
    """What a node's slow uploads and downloads have shown about its connection.

    Attributes:
        speeds: The bytes per second of the last few transfers that count.
    """

    speeds: tuple[float, ...] = ()

    @property
    def bytes_per_second(self) -> float:
        """The speed of the connection if it has proved slow; otherwise infinity."""
        return max(self.speeds) if len(self.speeds) == NEEDED_TRANSFERS else math.inf

    def after_transfer(self, size: int, seconds: float, latency: float) -> Self:
        """Return what is known after a payload of ``size`` bytes took these ``seconds``.

        A quick transfer only shows the least speed. So it raises a known speed to its own, and no further.

        Args:
            latency: The usual seconds of a small request.
        """
        if size < MIN_BYTES or seconds <= 0:
            return self
        is_slow = seconds >= max(SLOW_SECONDS, SLOW_LATENCIES * latency)
        if is_slow or size / seconds > self.bytes_per_second:
            return type(self)((*self.speeds, size / seconds)[-NEEDED_TRANSFERS:])
        return self if math.isfinite(self.bytes_per_second) else type(self)()
