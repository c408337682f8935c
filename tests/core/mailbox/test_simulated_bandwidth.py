import asyncio
from collections.abc import Awaitable, Callable

import pytest

from gradientmail_core.errors import ConfigurationError
from gradientmail_core.mailbox import Mailbox, MemoryMailbox
from gradientmail_core.mailbox.request_counter import LIST_PAGE_SIZE
from tests.core.mailbox.simulated_bandwidth import LIST_ENTRY_BYTES, ThrottledMailbox
from tests.simulator.virtual_time import VirtualClock, VirtualLoop
from tests.virtual import in_virtual_time


@in_virtual_time
async def seconds(loop: VirtualLoop, work: Callable[[Mailbox], Awaitable[object]], objects: int = 0) -> float:
    """The duration of ``work`` with 100 bytes/s up, 50 bytes/s down and 2 s latency."""
    clock = VirtualClock(loop)
    inner = MemoryMailbox()
    await inner.put("a", b"x" * 100)
    for n in range(objects):
        await inner.put(f"k/{n:06d}", b"")
    await work(ThrottledMailbox(inner, clock, up=100, down=50, latency=2))
    return clock.now()


def test_duration_of_each_operation() -> None:
    assert seconds(lambda mailbox: mailbox.put("b", b"x" * 300)) == pytest.approx(2 + 3)
    assert seconds(lambda mailbox: mailbox.create("b", b"x" * 50)) == pytest.approx(2 + 0.5)
    assert seconds(lambda mailbox: mailbox.get("a")) == pytest.approx(2 + 2)
    assert seconds(lambda mailbox: mailbox.get("missing")) == pytest.approx(2)
    assert seconds(lambda mailbox: mailbox.delete("a")) == pytest.approx(2)


def test_transfers_share_the_bandwidth() -> None:
    def three(mailbox: Mailbox) -> Awaitable[object]:
        return asyncio.gather(*(mailbox.put(f"b/{n}", b"x" * 100) for n in range(3)), mailbox.get("a"))

    assert seconds(three) == pytest.approx(2 + 3)


def test_each_page_of_a_listing_is_a_round_trip() -> None:
    async def read(mailbox: Mailbox) -> None:
        assert len([entry async for entry in mailbox.list("k/")]) == LIST_PAGE_SIZE + 1

    assert seconds(read, LIST_PAGE_SIZE + 1) == pytest.approx(2 * 2 + (LIST_PAGE_SIZE + 1) * LIST_ENTRY_BYTES / 50)


@pytest.mark.parametrize("rate", [0, -1, float("nan")])
def test_invalid_bandwidth(clock: VirtualClock, rate: float) -> None:
    with pytest.raises(ConfigurationError):
        ThrottledMailbox(MemoryMailbox(), clock, up=rate)
