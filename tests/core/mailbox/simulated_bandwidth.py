"""A mailbox that simulates a slow network connection on the injected clock.

Transfers in one direction share its bandwidth, first come, first served. Requests and responses without a body don't
wait for them.
"""

from collections.abc import AsyncIterator

from gradientmail_core.errors import ConfigurationError
from gradientmail_core.mailbox.base import Body, CreateOutcome, Entry, Mailbox, MailboxWrapper, Page
from gradientmail_core.mailbox.request_counter import LIST_PAGE_SIZE
from gradientmail_core.utils.clock import Clock

LIST_ENTRY_BYTES = 300  # approximate size in a listing's XML


class NetworkLink:
    """Simulates one direction of a connection. ``rate`` is in bytes per second, and None is unlimited."""

    def __init__(self, clock: Clock, rate: float | None) -> None:
        if rate is not None and not rate > 0:
            raise ConfigurationError(f"The bandwidth is {rate} bytes per second.", "Use a bandwidth above 0.")
        self._clock = clock
        self._rate = rate
        self._free_at = clock.now()

    async def transfer(self, size: int, latency: float) -> None:
        """Wait until earlier transfers and then ``size`` bytes have been sent, plus ``latency`` seconds.

        A transfer of 0 bytes waits only for the latency.
        """
        if self._rate is not None and size:
            self._free_at = max(self._free_at, self._clock.now()) + size / self._rate
            latency += self._free_at - self._clock.now()
        await self._clock.sleep(latency)


class ThrottledMailbox(MailboxWrapper):
    """Delays the requests to ``inner`` as a slow network connection would.

    Args:
        inner: The mailbox that gets the requests.
        clock: The clock on which the delays pass.
        up: Upload bandwidth in bytes per second. None is unlimited.
        down: Download bandwidth in bytes per second. None is unlimited.
        latency: Seconds per round trip.
    """

    def __init__(
        self, inner: Mailbox, clock: Clock, *, up: float | None = None, down: float | None = None, latency: float = 0.0
    ) -> None:
        super().__init__(inner)
        self._up = NetworkLink(clock, up)
        self._down = NetworkLink(clock, down)
        self._one_way_latency = latency / 2

    async def get(self, key: str, *, limit: int | None = None) -> bytes | None:
        """Read an object from the inner mailbox, delayed by a round trip and the download."""
        await self._up.transfer(0, self._one_way_latency)
        body = await self._inner.get(key, limit=limit)
        await self._down.transfer(len(body or b""), self._one_way_latency)
        return body

    async def put(self, key: str, body: Body) -> None:
        """Write an object to the inner mailbox, delayed by a round trip and the upload."""
        await self._up.transfer(memoryview(body).nbytes, self._one_way_latency)
        await self._inner.put(key, body)
        await self._down.transfer(0, self._one_way_latency)

    async def create(self, key: str, body: Body) -> CreateOutcome:
        """Create an object in the inner mailbox unless it exists, delayed by a round trip and the upload."""
        await self._up.transfer(memoryview(body).nbytes, self._one_way_latency)
        outcome = await self._inner.create(key, body)
        await self._down.transfer(0, self._one_way_latency)
        return outcome

    async def list(self, prefix: str, *, after: str = "") -> AsyncIterator[Entry]:
        """Yield the inner mailbox's listing. Each page is delayed by a round trip and its download."""
        page: Page = []
        async for entry in self._inner.list(prefix, after=after):
            page.append(entry)
            if len(page) == LIST_PAGE_SIZE:
                await self._transfer_page(page)
                for arrived in page:
                    yield arrived
                page = []
        await self._transfer_page(page)
        for arrived in page:
            yield arrived

    async def delete(self, key: str) -> None:
        """Delete an object from the inner mailbox, delayed by a round trip."""
        await self._up.transfer(0, self._one_way_latency)
        await self._inner.delete(key)
        await self._down.transfer(0, self._one_way_latency)

    async def _transfer_page(self, page: Page) -> None:
        """Wait as long as requesting and downloading one page of a listing would take."""
        await self._up.transfer(0, self._one_way_latency)
        await self._down.transfer(len(page) * LIST_ENTRY_BYTES, self._one_way_latency)
