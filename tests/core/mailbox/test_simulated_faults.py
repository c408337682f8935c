import asyncio
import random
from collections.abc import Awaitable
from typing import TypeVar

import pytest

from gradientmail_core.errors import MailboxUnavailable
from gradientmail_core.mailbox import CreateOutcome, Entry, Mailbox, MemoryMailbox
from tests.core.mailbox.simulated_faults import Faults, FaultyMailbox
from tests.simulator.virtual_time import VirtualClock, VirtualLoop
from tests.virtual import in_virtual_time

T = TypeVar("T")


@pytest.fixture
def inner() -> MemoryMailbox:
    """A mailbox with an object ``a``, which contains ``old``."""
    mailbox = MemoryMailbox()
    asyncio.run(mailbox.put("a", b"old"))
    return mailbox


def faulty(inner: MemoryMailbox, clock: VirtualClock, faults: Faults) -> FaultyMailbox:
    return FaultyMailbox(inner, clock, random.Random(7), faults)


async def refused(call: Awaitable[object]) -> None:
    with pytest.raises(MailboxUnavailable):
        await call


async def listed(mailbox: Mailbox) -> list[Entry]:
    return [entry async for entry in mailbox.list("")]


async def test_unavailable(inner: MemoryMailbox, clock: VirtualClock) -> None:
    mailbox = faulty(inner, clock, Faults(unavailable=1))
    for call in (mailbox.get("a"), mailbox.put("a", b"new"), mailbox.create("b", b""), mailbox.delete("a")):
        await refused(call)
    await refused(listed(mailbox))
    assert await listed(inner) == [Entry("a", 3)]
    assert await inner.get("a") == b"old"
    assert clock.now() == 0


async def test_time_out(inner: MemoryMailbox, clock: VirtualClock) -> None:
    mailbox = faulty(inner, clock, Faults(time_out=1, time_out_seconds=30))
    await refused(mailbox.put("a", b"new"))
    assert clock.now() == 30
    assert await inner.get("a") == b"old"


async def test_lost_answer(inner: MemoryMailbox, clock: VirtualClock) -> None:
    mailbox = faulty(inner, clock, Faults(lost_answer=1))
    await refused(mailbox.put("a", b"new"))
    await refused(mailbox.create("b", b"mine"))
    assert await inner.get("a") == b"new"
    assert await inner.get("b") == b"mine"
    await refused(mailbox.delete("a"))
    assert await inner.get("a") is None


async def test_late_write(inner: MemoryMailbox, clock: VirtualClock) -> None:
    mailbox = faulty(inner, clock, Faults(late_write=1, late_write_seconds=60))
    buffer = bytearray(b"late")
    await refused(mailbox.create("b", buffer))
    buffer[:] = b"junk"
    assert await inner.get("b") is None
    await clock.sleep(60)
    assert await inner.get("b") == b"late"


async def test_late_create_does_not_overwrite(inner: MemoryMailbox, clock: VirtualClock) -> None:
    mailbox = faulty(inner, clock, Faults(late_write=1))
    await refused(mailbox.create("b", b"late"))
    assert await inner.create("b", b"first") is CreateOutcome.CREATED
    await clock.sleep(60)
    assert await inner.get("b") == b"first"


async def test_undecided_creates(inner: MemoryMailbox, clock: VirtualClock) -> None:
    mailbox = faulty(inner, clock, Faults(undecided=1))
    await refused(mailbox.create("b", b"x"))
    assert await inner.get("b") is None
    await mailbox.put("a", b"new")
    assert await mailbox.get("a") == b"new"


async def test_broken_read(inner: MemoryMailbox, clock: VirtualClock) -> None:
    mailbox = faulty(inner, clock, Faults(broken_read=1))
    await refused(mailbox.get("a"))
    await refused(listed(mailbox))
    await mailbox.put("a", b"new")


async def test_missing_read(inner: MemoryMailbox, clock: VirtualClock) -> None:
    mailbox = faulty(inner, clock, Faults(missing_read=1))
    assert await mailbox.get("a") is None


async def test_slow_call(inner: MemoryMailbox, clock: VirtualClock) -> None:
    mailbox = faulty(inner, clock, Faults(slow=1, slow_seconds=5))
    assert await mailbox.get("a") == b"old"
    assert 0 < clock.now() <= 5


async def test_faulty_listings(inner: MemoryMailbox, clock: VirtualClock) -> None:
    for n in range(20):
        await inner.put(f"k/{n:02d}", b"")
    plain = [entry.key for entry in await listed(faulty(inner, clock, Faults()))]
    assert sorted(plain) != plain and len(set(plain)) == 21
    assert len(await listed(faulty(inner, clock, Faults(repeated=1)))) == 42
    assert 0 < len(await listed(faulty(inner, clock, Faults(unlisted=0.5)))) < 21
    assert await listed(faulty(inner, clock, Faults(unlisted=1))) == []


async def test_outages_and_partitions(inner: MemoryMailbox, clock: VirtualClock) -> None:
    mailbox = faulty(inner, clock, Faults(outages=((10, 20),)))
    assert await mailbox.get("a") == b"old"
    await clock.sleep(10)
    await refused(mailbox.get("a"))
    await refused(listed(mailbox))
    await clock.sleep(10)
    assert await mailbox.get("a") == b"old"
    mailbox.partitioned = True
    await refused(mailbox.put("a", b"new"))
    mailbox.partitioned = False
    assert await mailbox.get("a") == b"old"


async def test_close_cancels_late_writes(inner: MemoryMailbox, clock: VirtualClock) -> None:
    mailbox = faulty(inner, clock, Faults(late_write=1))
    await refused(mailbox.put("a", b"late"))
    await mailbox.close()
    await clock.sleep(100)
    assert await inner.get("a") == b"old"


@in_virtual_time
async def history(loop: VirtualLoop, seed: int) -> list[str]:
    """The results of a fixed program with all faults enabled."""
    faults = Faults(
        unavailable=0.1,
        time_out=0.05,
        undecided=0.1,
        lost_answer=0.1,
        late_write=0.1,
        broken_read=0.1,
        missing_read=0.1,
        slow=0.1,
        repeated=0.1,
        unlisted=0.1,
        outages=((100, 150),),
    )
    clock = VirtualClock(loop)
    inner, seen = MemoryMailbox(now=clock.now), list[str]()
    mailbox = FaultyMailbox(inner, clock, random.Random(seed), faults)
    for turn in range(200):
        key = f"k/{turn % 17}"
        calls = (
            mailbox.put(key, b"%d" % turn),
            mailbox.create(f"c/{turn}", b""),
            mailbox.get(key),
            listed(mailbox),
        )
        for answer in await asyncio.gather(*calls, return_exceptions=True):
            seen.append(f"{clock.now():.6f} {answer!r}")
    await clock.sleep(100)
    return [*seen, repr(await listed(inner))]


def test_same_seed_gives_the_same_faults() -> None:
    assert history(1) == history(1)
    assert history(1) != history(2)


async def test_fault_rates(inner: MemoryMailbox, clock: VirtualClock) -> None:
    mailbox = faulty(inner, clock, Faults(unavailable=0.2, broken_read=0.1))
    failures = 0
    for _ in range(1000):
        try:
            await mailbox.get("a")
        except MailboxUnavailable:
            failures += 1
    assert 230 < failures < 370
