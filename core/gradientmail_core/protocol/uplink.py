"""A node's connection to the store: measures how fast it uploads, and decides which upload goes first.

Uploads that share a connection all arrive late. If they take turns, the first one can be downloaded and merged while
the others are on their way, and the last one arrives no later. The exception is a connection that limits each single
upload: there, a few of them take longer in turn than together.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from statistics import median_low
from typing import Final

from gradientmail_core.mailbox.base import Body, Mailbox
from gradientmail_core.protocol.slow_link import SlowLink
from gradientmail_core.utils.clock import Clock, smooth

MIN_MEASURED_BYTES: Final = 2**18
"""The time of a smaller upload is mostly latency."""
LATENCIES_KEPT: Final = 9
"""Their median ignores the requests that open a connection, or are repeated."""
MAX_LATENCY_SHARE: Final = 0.6
"""Small requests also wait behind large ones. So at most this part of an upload's time counts as latency."""
TURN_SHARE: Final = 0.8
"""The next upload begins after this part of the expected time. The overlap shows if parallel uploads are faster."""


class Uplink:
    """Uploads a node's payloads, lets urgent uploads take turns, and measures the connection's speed.

    Each node has one uplink, and uploads through it on the engine thread.

    Args:
        bytes_per_second: The speed to expect until one is measured; None if unknown.
        is_measured: Whether to treat that speed as a measurement.
        simulated_size: Returns the size in bytes that an upload counts as. A simulation passes this, so that its tiny
            payloads take turns as long as those of a real model.

    Attributes:
        measured_speed: Bytes per second; None until a large upload has been timed.
        slow_uploads: What slow uploads have shown, also small ones.
        slow_downloads: The same for the downloads of merges.
    """

    def __init__(
        self,
        bytes_per_second: float | None = None,
        *,
        is_measured: bool = False,
        simulated_size: Callable[[str, Body], int] = lambda key, body: memoryview(body).nbytes,
    ) -> None:
        self._count_bytes = simulated_size
        self._is_speed_given = is_measured
        self._expected_speed = bytes_per_second
        self.measured_speed = bytes_per_second if is_measured else None
        self.slow_uploads = SlowLink()
        self.slow_downloads = SlowLink()
        self._latencies: deque[float] = deque(maxlen=LATENCIES_KEPT)
        self._busy_share: float | None = None
        self._running_uploads = 0
        self._shared_seconds = 0.0
        self._counted_at = 0.0
        self._turn = asyncio.Lock()

    @property
    def bytes_per_second(self) -> float | None:
        """The measured upload speed, or the expected one until there is a measurement; None if both are unknown."""
        return self.measured_speed or self._expected_speed

    @property
    def slow_speed(self) -> float:
        """The bytes per second in the slower direction, if one has proved slow; otherwise infinity."""
        return min(self.slow_uploads.bytes_per_second, self.slow_downloads.bytes_per_second)

    @property
    def busy_share(self) -> float:
        """The fraction of an upload's time in which the connection is busy; 1 until that is measured.

        The rest is latency, during which other uploads can use the connection.
        """
        return self._busy_share or 1.0

    @property
    def latency(self) -> float:
        """The median seconds that the last few small writes took; 0 before the first."""
        return median_low(self._latencies) if self._latencies else 0.0

    async def upload(self, mailbox: Mailbox, clock: Clock, key: str, body: Body) -> None:
        """Put ``body`` into the mailbox without waiting for other uploads, and update the measured speed."""
        size = memoryview(body).nbytes if self._is_speed_given else self._count_bytes(key, body)
        started_at = clock.now()
        shared_start = self._count_upload(started_at, 1)
        try:
            await mailbox.put(key, body)
        finally:
            shared_end = self._count_upload(clock.now(), -1)
        self.record_speed(size, shared_end - shared_start)
        self.slow_uploads = self.slow_uploads.after_transfer(size, shared_end - shared_start, self.latency)

        if size < MIN_MEASURED_BYTES or not self._latencies:
            return
        seconds = clock.now() - started_at
        if seconds > 0:
            latency_share = min(self.latency / seconds, MAX_LATENCY_SHARE)
            self._busy_share = smooth(self._busy_share, 1 - latency_share)

    async def upload_in_turn(self, mailbox: Mailbox, clock: Clock, key: str, body: Body) -> None:
        """Put ``body`` into the mailbox after the earlier calls of this method have had their turn.

        Use this for the payloads that a round waits for. A turn ends when its upload finishes, or after most of its
        expected time, so an upload that hangs doesn't hold up the others.
        """
        size = self._count_bytes(key, body)
        await self._turn.acquire()
        expected_seconds = self.busy_share * size / self.measured_speed if self.measured_speed else 0.0
        turn_timer = asyncio.ensure_future(clock.sleep(TURN_SHARE * expected_seconds))
        # The lock is released when the timer expires, or when the end of the upload cancels it.
        turn_timer.add_done_callback(lambda _: self._turn.release())
        try:
            await self.upload(mailbox, clock, key, body)
        finally:
            turn_timer.cancel()

    def record_speed(self, size: int, seconds: float) -> None:
        """Update the moving average of the upload speed with an upload of ``size`` bytes. Small ones are ignored."""
        if size < MIN_MEASURED_BYTES or seconds <= 0:
            return
        # An average of speeds would hardly notice that a fast connection has become slow.
        seconds_per_byte = 1 / self.measured_speed if self.measured_speed else None
        self.measured_speed = 1 / smooth(seconds_per_byte, seconds / size)

    def record_download(self, size: int, seconds: float) -> None:
        """Record how long it took to get a merge of ``size`` bytes, as a sample for :attr:`slow_speed`."""
        self.slow_downloads = self.slow_downloads.after_transfer(size, seconds, self.latency)

    def record_latency(self, seconds: float) -> None:
        """Record how long writing a small object took, as a sample for :attr:`latency`."""
        self._latencies.append(seconds)

    def _count_upload(self, now: float, change: int) -> float:
        """Record that an upload starts (``change`` is 1) or ends (-1), and return the reading of a shared clock.

        That clock runs n times slower while n uploads share the connection. So the difference between an upload's two
        readings is the time that it would have taken alone.
        """
        if self._running_uploads:
            self._shared_seconds += (now - self._counted_at) / self._running_uploads
        self._running_uploads += change
        self._counted_at = now
        return self._shared_seconds
