import asyncio
import itertools
import random
from collections.abc import AsyncIterator, Awaitable, Callable

import pytest

from gradientmail_core.errors import MailboxDenied, MailboxUnavailable, PayloadTooLarge
from gradientmail_core.events import StoreStalled
from gradientmail_core.mailbox import CreateOutcome, Entry, Mailbox, MemoryMailbox, RetryingMailbox, RetryPolicy
from gradientmail_core.mailbox.base import Body, MailboxThrottled
from tests.simulator.virtual_time import VirtualClock, VirtualLoop
from tests.virtual import in_virtual_time

Fault = Callable[[int], Awaitable[None]]


class Failing(MemoryMailbox):
    """Calls ``fault`` with the number of earlier requests before each request."""

    def __init__(self, fault: Fault) -> None:
        super().__init__()
        self._fault = fault
        self.attempts = 0

    async def _call_fault(self) -> None:
        self.attempts += 1
        await self._fault(self.attempts - 1)

    async def get(self, key: str, *, limit: int | None = None) -> bytes | None:
        await self._call_fault()
        return await super().get(key, limit=limit)

    async def put(self, key: str, body: Body) -> None:
        await self._call_fault()
        await super().put(key, body)

    async def create(self, key: str, body: Body) -> CreateOutcome:
        await self._call_fault()
        return await super().create(key, body)

    async def list(self, prefix: str, *, after: str = "") -> AsyncIterator[Entry]:
        await self._call_fault()
        async for entry in super().list(prefix, after=after):
            yield entry

    async def delete(self, key: str) -> None:
        await self._call_fault()
        await super().delete(key)


def fails(times: int, error: type[Exception] = MailboxUnavailable) -> Fault:
    async def fault(attempt: int) -> None:
        if attempt < times:
            raise error("down")

    return fault


async def use_every_operation(mailbox: Mailbox) -> None:
    await mailbox.put("a", b"1")
    assert await mailbox.create("b", b"2") is CreateOutcome.CREATED
    assert await mailbox.create("b", b"3") is CreateOutcome.TAKEN
    assert await mailbox.get("b") == b"2"
    assert [entry.key async for entry in mailbox.list("")] == ["a", "b"]
    await mailbox.delete("a")
    assert [entry.key async for entry in mailbox.list("")] == ["b"]


async def test_every_operation_is_retried(clock: VirtualClock) -> None:
    async def odd(attempt: int) -> None:
        if attempt % 3:
            raise MailboxUnavailable("down")

    inner = Failing(odd)
    await use_every_operation(RetryingMailbox(inner, clock, random.Random(0)))
    assert inner.attempts == 7 + 2 * 6


@pytest.mark.parametrize("error", [MailboxDenied, PayloadTooLarge])
async def test_permanent_errors_are_not_retried(clock: VirtualClock, error: type[Exception]) -> None:
    inner = Failing(fails(1, error))
    with pytest.raises(error):
        await RetryingMailbox(inner, clock, random.Random(0)).get("a")
    assert inner.attempts == 1


async def test_requests_share_one_retry_budget(clock: VirtualClock) -> None:
    """40 requests during 60 s of errors: their first attempts, the burst, and then one retry per second."""
    policy = RetryPolicy()

    async def storm(attempt: int) -> None:
        if clock.now() < 60:
            raise MailboxUnavailable("503")

    inner = Failing(storm)
    mailbox = RetryingMailbox(inner, clock, random.Random(1), policy=policy)
    await asyncio.gather(*(mailbox.put(f"k/{n}", b"x") for n in range(40)))
    during = inner.attempts - 40
    assert during <= 40 + policy.retry_burst + 60 * policy.retries_per_second
    assert clock.now() < 60 + 40 / policy.retries_per_second + policy.max_wait
    assert len([entry async for entry in mailbox.list("k/")]) == 40


async def test_waits_grow_randomly(clock: VirtualClock) -> None:
    times: list[float] = []

    async def fault(attempt: int) -> None:
        times.append(clock.now())
        if attempt < 8:
            raise MailboxUnavailable("down")

    await RetryingMailbox(Failing(fault), clock, random.Random(3)).get("a")
    waits, policy = [later - earlier for earlier, later in itertools.pairwise(times)], RetryPolicy()
    for attempt, wait in enumerate(waits):
        whole = min(policy.max_wait, policy.first_wait * 2**attempt)
        assert whole / 2 <= wait <= whole
    assert len({wait / (policy.first_wait * 2**n) for n, wait in enumerate(waits[:5])}) == 5


async def test_requested_wait_is_respected(clock: VirtualClock) -> None:
    async def fault(attempt: int) -> None:
        if attempt == 0:
            raise MailboxThrottled("429", 42.0)

    await RetryingMailbox(Failing(fault), clock, random.Random(0)).get("a")
    assert clock.now() >= 42


async def test_request_without_response_is_repeated(clock: VirtualClock) -> None:
    started: list[float] = []

    async def black_hole(attempt: int) -> None:
        started.append(clock.now())
        if attempt < 3:
            await clock.sleep(1e9)

    mailbox = RetryingMailbox(Failing(black_hole), clock, random.Random(0))
    await mailbox.put("a", b"x" * 10)
    assert await mailbox.get("a") == b"x" * 10
    waits = [later - earlier for earlier, later in itertools.pairwise(started)][:3]
    assert [round(wait / 30) for wait in waits] == [1, 2, 4]


async def test_large_bodies_have_a_longer_deadline(clock: VirtualClock) -> None:
    policy, size = RetryPolicy(deadline=1, min_bytes_per_second=1000), 10_000

    async def slow(attempt: int) -> None:
        await clock.sleep(size / policy.min_bytes_per_second)

    inner = Failing(slow)
    await RetryingMailbox(inner, clock, random.Random(0), policy=policy).put("a", b"x" * size)
    assert inner.attempts == 1


async def test_long_listing_has_no_total_deadline(clock: VirtualClock) -> None:
    class Pages(MemoryMailbox):
        """Returns a page every 20 s, and stops once."""

        silent = True

        def __init__(self, clock: VirtualClock) -> None:
            super().__init__()
            self._clock = clock

        async def list(self, prefix: str, *, after: str = "") -> AsyncIterator[Entry]:
            for n in range(10):
                await self._clock.sleep(1e9 if self.silent and n == 5 else 20)
                yield Entry(f"k/{n}", n)

    inner = Pages(clock)
    mailbox = RetryingMailbox(inner, clock, random.Random(0))
    listing = asyncio.ensure_future(_listed(mailbox))
    while clock.now() < 140:
        await clock.sleep(1)
    inner.silent = False
    assert [entry.size for entry in await listing] == list(range(10))
    assert clock.now() > 140 + 200


async def _listed(mailbox: Mailbox) -> list[Entry]:
    return [entry async for entry in mailbox.list("")]


async def test_long_outage_is_reported(clock: VirtualClock) -> None:
    events: list[StoreStalled] = []

    async def storm(attempt: int) -> None:
        if clock.now() < 300:
            raise MailboxUnavailable("503 Slow Down")

    mailbox = RetryingMailbox(Failing(storm), clock, random.Random(0), events.append)
    await asyncio.gather(mailbox.get("a"), mailbox.get("b"))
    assert 4 <= len(events) <= 8
    assert events[0].seconds < 30
    assert [event.seconds for event in events] == sorted(event.seconds for event in events)
    assert {event.reason for event in events} == {"503 Slow Down"}


async def test_short_outage_is_not_reported(clock: VirtualClock) -> None:
    events: list[StoreStalled] = []
    await RetryingMailbox(Failing(fails(4)), clock, random.Random(0), events.append).get("a")
    assert events == []


@in_virtual_time
async def waited(loop: VirtualLoop, seed: int) -> float:
    """How long a request with six faults takes."""
    clock = VirtualClock(loop)
    await RetryingMailbox(Failing(fails(6)), clock, random.Random(seed)).get("a")
    return clock.now()


def test_same_seed_gives_the_same_waits() -> None:
    assert waited(5) == waited(5) != waited(6)


async def test_cancelled_request_ends(clock: VirtualClock) -> None:
    async def black_hole(attempt: int) -> None:
        await clock.sleep(1e9)

    inner = Failing(black_hole)
    call = asyncio.ensure_future(RetryingMailbox(inner, clock, random.Random(0)).get("a"))
    await clock.sleep(1)
    call.cancel()
    with pytest.raises(asyncio.CancelledError):
        await call
    await clock.sleep(1000)
    assert inner.attempts == 1


async def test_store_that_never_responded_is_a_wrong_address(clock: VirtualClock) -> None:
    policy = RetryPolicy(connect_timeout=30.0)
    mailbox = RetryingMailbox(Failing(fails(10**6)), clock, random.Random(0), policy=policy)
    with pytest.raises(
        MailboxUnavailable, match=r"Could not connect to memory://.* for \d+ s: down\. Check the address"
    ):
        await mailbox.get("a")
    assert 30 <= clock.now() < 60


async def test_store_that_has_responded_is_waited_for(clock: VirtualClock) -> None:
    async def fault(attempt: int) -> None:
        if attempt >= 1 and clock.now() < 500:
            raise MailboxUnavailable("down")

    policy = RetryPolicy(connect_timeout=30.0)
    mailbox = RetryingMailbox(Failing(fault), clock, random.Random(0), policy=policy)
    assert await mailbox.get("a") is None
    assert await mailbox.get("a") is None
    assert clock.now() >= 500


async def test_many_large_downloads_meet_their_deadlines_on_one_connection(clock: VirtualClock) -> None:
    size, running = 32 * 2**20, set[int]()

    async def share_50_megabits(attempt: int) -> None:
        running.add(attempt)
        try:
            left = float(size)
            while left > 0:
                await clock.sleep(1.0)
                left -= 50e6 / 8 / len(running)
        finally:
            running.remove(attempt)

    store = Failing(share_50_megabits)
    mailbox = RetryingMailbox(store, clock, random.Random(0), lambda event: None)
    await asyncio.gather(*(mailbox.get(f"key-{number}", limit=size) for number in range(15)))
    assert store.attempts == 15
