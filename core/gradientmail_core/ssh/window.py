"""How many bytes of large messages may be on their way, so that a small one never queues long behind them. Portable.

ssh and TCP together buffer megabytes, which take a slow connection minutes. So the window follows the delay of its
chunks: it grows while they arrive promptly, and shrinks when they queue.
"""

from __future__ import annotations

from dataclasses import dataclass, replace

QUEUE_SECONDS = 0.2
"""The delay that large messages may add. Less would leave the connection idle whenever a busy machine pauses."""
LEAST_BYTES = 1 << 15
"""Half a second at 60 KB/s, the slowest upload that was reported of a rented machine."""
FIRST_BYTES = 1 << 18
MOST_BYTES = 1 << 22
"""ssh itself keeps only half as much on the way."""
CHUNKS = 4
"""With several chunks in a window, the next ones are under way while the first is confirmed."""


@dataclass(frozen=True)
class Window:
    """Of ``size`` bytes, ``used`` aren't confirmed. ``least_delay`` is that of a chunk that didn't queue."""

    size: int = FIRST_BYTES
    used: int = 0
    least_delay: float = float("inf")

    @property
    def chunk(self) -> int:
        """The bytes to send now; 0 if the window is full."""
        return self.size // CHUNKS if self.used < self.size else 0

    def send(self, count: int) -> Window:
        """Return the window after so many bytes were sent."""
        return replace(self, used=self.used + count)

    def confirm(self, count: int, delay: float) -> Window:
        """Return the window after so many bytes have arrived. ``delay`` includes the offset between the two clocks."""
        least = min(self.least_delay, delay)
        size = self.size
        if delay - least > QUEUE_SECONDS:
            size = max(size - count // 2, LEAST_BYTES)
        elif self.used > size // 2:  # a window that isn't filled says nothing about the connection
            size = min(size + count // 2, MOST_BYTES)
        if self.used == count:  # the clocks drift apart, so each transfer measures again
            return Window(size)
        return Window(size, self.used - count, least)
