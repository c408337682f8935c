from dataclasses import FrozenInstanceError

import pytest

from gradientmail_core.errors import MailboxUnavailable
from gradientmail_core.mailbox import Entry, MemoryMailbox, MeteredMailbox, Usage
from gradientmail_core.mailbox.request_counter import LIST_PAGE_SIZE


async def test_requests_and_bytes() -> None:
    mailbox = MeteredMailbox(MemoryMailbox())
    await mailbox.put("a", b"12345")
    await mailbox.create("b", bytearray(3))
    await mailbox.create("b", memoryview(b"1234"))
    await mailbox.get("a")
    before = mailbox.usage
    await mailbox.get("missing")
    await mailbox.delete("a")
    assert [entry async for entry in mailbox.list("")] == [Entry("b", 3)]
    assert before == Usage(gets=1, puts=1, creates=2, bytes_up=12, bytes_down=5)
    assert mailbox.usage.since(before) == Usage(gets=1, deletes=1, lists=1)
    assert mailbox.usage.requests == 7


def test_price() -> None:
    million = 1_000_000
    assert (
        Usage(puts=million).dollars
        == Usage(creates=million).dollars
        == Usage(lists=million).dollars
        == pytest.approx(5)
    )
    assert Usage(gets=million).dollars == pytest.approx(0.4)
    assert Usage(deletes=million, bytes_up=10**12, bytes_down=10**12).dollars == 0


@pytest.mark.parametrize(
    ("entries", "requests"), [(0, 1), (LIST_PAGE_SIZE, 1), (LIST_PAGE_SIZE + 1, 2), (2 * LIST_PAGE_SIZE + 1, 3)]
)
async def test_long_listing_is_several_requests(entries: int, requests: int) -> None:
    inner = MemoryMailbox()
    for n in range(entries):
        await inner.put(f"{n:06d}", b"")
    mailbox = MeteredMailbox(inner)
    assert len([entry async for entry in mailbox.list("")]) == entries
    assert mailbox.usage.lists == requests


async def test_failed_requests_count() -> None:
    class Down(MemoryMailbox):
        async def get(self, key: str, *, limit: int | None = None) -> bytes | None:
            raise MailboxUnavailable("down")

    mailbox = MeteredMailbox(Down())
    with pytest.raises(MailboxUnavailable):
        await mailbox.get("a")
    assert mailbox.usage == Usage(gets=1)


def test_usage_is_a_snapshot() -> None:
    with pytest.raises(FrozenInstanceError):
        Usage().gets = 1  # type: ignore[misc]  # frozen, on purpose
