"""Upload payloads, compressed with zstd where that saves time.

Whether it does depends on the node's upload speed: on a slow connection, sending fewer bytes saves more time than the
compression takes. Readers recognize compressed payloads, so each node decides for itself.
"""

from typing import Literal, TypeAlias

from gradientmail_core.clock import Clock, smooth
from gradientmail_core.mailbox.base import Body, Mailbox
from gradientmail_core.tensors.codec_base import Codec
from gradientmail_core.tensors.zstd_compression import CompressionSpeeds, compress, element_bytes, is_worth_compressing

Compression: TypeAlias = Literal["zstd", "auto"]
"""Compress always, or only if it is faster at the measured upload speed."""

MIN_COMPRESSED_BYTES = 2**16
"""``"auto"`` doesn't compress smaller payloads: their upload takes as long as the request's latency."""

MIN_MEASURED_BYTES = 2**18
OWN_STORE_SPEED = 1e9
"""The speed to expect of a directory or a server of one's own (bytes per second), until it was measured."""

SPEED_SMOOTHING = 0.3

SPEEDS_BY_WIDTH = {
    4: CompressionSpeeds(0.78, 0.8e9, 1.4e9),
    2: CompressionSpeeds(),
    1: CompressionSpeeds(0.93, 0.7e9, 1.0e9),
}
"""Measured gain and cost of compression for elements of 4 bytes (fp32), 2 bytes (bf16) and 1 byte (quantized)."""

DEFAULT_COMPRESSION: Compression = "auto"


class PayloadUploader:
    """Uploads a node's payloads and measures how fast. ``measured_speed`` is None before the first large upload."""

    def __init__(self, bytes_per_second: float | None = None, *, is_measured: bool = False) -> None:
        self._expected_speed = bytes_per_second
        self.measured_speed = bytes_per_second if is_measured else None
        self._running = 0
        self._shared_seconds = self._counted_at = 0.0

    @property
    def bytes_per_second(self) -> float | None:
        """The measured speed, or the expected one until then."""
        return self.measured_speed or self._expected_speed

    def compress_body(self, body: Body, codec: Codec, compression: Compression | None) -> Body:
        """Return ``body``, compressed if ``compression`` asks for it and the result is smaller."""
        if compression is None:
            return body
        width, size = element_bytes(codec), memoryview(body).nbytes
        if compression == "auto" and (
            size < MIN_COMPRESSED_BYTES or not is_worth_compressing(self.bytes_per_second, SPEEDS_BY_WIDTH[width])
        ):
            return body
        compressed = compress(body, width)
        return compressed if compressed.nbytes < size else body

    async def upload(self, mailbox: Mailbox, clock: Clock, key: str, body: Body) -> None:
        """Upload ``body`` as it is and measure the speed."""
        started = self._count_upload(clock.now(), 1)
        try:
            await mailbox.put(key, body)
        finally:
            ended = self._count_upload(clock.now(), -1)
        self.record_speed(memoryview(body).nbytes, ended - started)

    def _count_upload(self, now: float, change: int) -> float:
        """Note that an upload starts or ends. Return a time that passes n times slower while n share the connection."""
        if self._running:
            self._shared_seconds += (now - self._counted_at) / self._running
        self._running, self._counted_at = self._running + change, now
        return self._shared_seconds

    def record_speed(self, size: int, seconds: float) -> None:
        """Update the measured speed after an upload of ``size`` bytes."""
        if size < MIN_MEASURED_BYTES or seconds <= 0:
            return
        # An average of speeds would hardly notice that a fast connection has become slow.
        usual = 1 / self.measured_speed if self.measured_speed else None
        self.measured_speed = 1 / smooth(usual, seconds / size, SPEED_SMOOTHING)
