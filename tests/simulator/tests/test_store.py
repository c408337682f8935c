"""The simulated store."""

import asyncio
from typing import Any

import pytest

from gradientmail_core.errors import MailboxUnavailable, PayloadTooLarge
from gradientmail_core.mailbox.base import CreateOutcome
from gradientmail_core.mailbox.memory import MemoryMailbox
from tests.simulator.store import MAX_WRITE_DELAY_SECONDS, PAGE_KEYS, NetworkConditions, SimulatedStore
from tests.simulator.virtual_time import VirtualClock, VirtualLoop
from tests.virtual import in_virtual_time


@pytest.fixture
def shared() -> MemoryMailbox:
    """The mailbox behind a simulated store."""
    return MemoryMailbox("run")


async def listed(store: Any, prefix: str = "") -> list[str]:
    return [entry.key async for entry in store.list(prefix)]


async def test_without_faults_it_is_a_mailbox(shared: MemoryMailbox, clock: VirtualClock) -> None:
    store = SimulatedStore(shared, clock, 0, NetworkConditions())
    assert await store.create("a/1", b"one") is CreateOutcome.CREATED
    assert await store.create("a/1", b"two") is CreateOutcome.TAKEN
    await store.put("a/2", bytearray(b"two"))
    assert await store.get("a/1") == b"one" and await store.get("a/3") is None
    assert sorted(await listed(store, "a/")) == ["a/1", "a/2"]
    assert [entry.key async for entry in store.list("a/", after="a/1")] == ["a/2"]
    await store.delete("a/1")
    assert await shared.get("a/1") is None
    with pytest.raises(PayloadTooLarge):
        await store.get("a/2", limit=2)
    assert store.url == shared.url
    await store.close()


async def test_listing_costs_a_request_per_page(shared: MemoryMailbox, clock: VirtualClock) -> None:
    store = SimulatedStore(shared, clock, 0, NetworkConditions(ordered=True))
    keys = [f"a/{number:04d}" for number in range(PAGE_KEYS + 1)]
    for key in keys:
        await shared.put(key, b"")
    assert await listed(store, "a/") == keys and store.traffic.lists == 2
    assert await listed(store, "a/0") == keys[:-1] and store.traffic.lists == 3
    assert [entry.key for entry in await store.list_all("b/")] == [] and store.traffic.lists == 4


async def test_requests_take_virtual_time(shared: MemoryMailbox, clock: VirtualClock) -> None:
    store = SimulatedStore(shared, clock, 0, NetworkConditions(latency=0.1, bandwidth=1000.0))
    for number in range(200):
        await store.put(f"a/{number}", b"")
    assert clock.now() / 200 == pytest.approx(0.1, rel=0.2)
    before = clock.now()
    await store.put("big", bytes(10_000))
    assert clock.now() - before >= 10.0
    before = clock.now()
    await store.get("big")
    assert clock.now() - before >= 10.0


@in_virtual_time
async def put_fifty_objects(loop: VirtualLoop, seed: int) -> list[tuple[float, bool]]:
    """The time at which each request ended, and whether it succeeded."""
    network = NetworkConditions(latency=0.1, request_lost=0.3, response_lost=0.3, listing_stale=0.5)
    store = SimulatedStore(MemoryMailbox("run"), VirtualClock(loop), seed, network)
    results = []
    for number in range(50):
        try:
            await store.put(f"a/{number}", b"x")
            results.append((loop.time(), True))
        except MailboxUnavailable:
            results.append((loop.time(), False))
    return results


def test_faults_are_reproducible() -> None:
    assert put_fifty_objects(1) == put_fifty_objects(1) != put_fifty_objects(2)


@pytest.mark.parametrize(
    ("network", "takes_effect"),
    [(NetworkConditions(request_lost=1.0), False), (NetworkConditions(response_lost=1.0), True)],
)
async def test_lost_request_and_lost_response_look_alike(
    shared: MemoryMailbox, clock: VirtualClock, network: NetworkConditions, takes_effect: bool
) -> None:
    store = SimulatedStore(shared, clock, 0, network)
    with pytest.raises(MailboxUnavailable):
        await store.create("a", b"one")
    assert (await shared.get("a") is not None) == takes_effect
    for request in (store.get("a"), store.put("a", b""), store.delete("b"), listed(store)):
        with pytest.raises(MailboxUnavailable):
            await request


async def test_delayed_write_takes_effect_later(shared: MemoryMailbox, clock: VirtualClock) -> None:
    store = SimulatedStore(shared, clock, 0, NetworkConditions(write_delayed=1.0))
    with pytest.raises(MailboxUnavailable):
        await store.create("a", b"one")
    assert await shared.get("a") is None
    await shared.create("a", b"two")
    with pytest.raises(MailboxUnavailable):
        await store.put("b", b"one")
    await asyncio.sleep(MAX_WRITE_DELAY_SECONDS)
    assert await shared.get("a") == b"two", "a late create wins no key that is taken"
    assert await shared.get("b") == b"one"


async def test_stale_listing_misses_entries(shared: MemoryMailbox, clock: VirtualClock) -> None:
    store = SimulatedStore(shared, clock, 0, NetworkConditions(listing_stale=1.0))
    keys = [f"a/{number:03d}" for number in range(200)]
    for key in keys:
        await shared.put(key, b"")
    seen = await listed(store)
    assert set(seen) < set(keys) and len(seen) > 100
    assert seen != sorted(seen), "no order is promised"


async def test_outage_fails_pending_requests(shared: MemoryMailbox, clock: VirtualClock) -> None:
    store = SimulatedStore(shared, clock, 0, NetworkConditions(bandwidth=1000.0))
    under_way = asyncio.ensure_future(store.put("a", bytes(1000)))
    await asyncio.sleep(0.5)
    store.is_online = False
    with pytest.raises(MailboxUnavailable):
        await under_way
    with pytest.raises(MailboxUnavailable):
        await store.get("a")
    store.is_online = True
    await store.put("a", b"")
    assert await store.get("a") == b""


async def test_body_is_copied_when_the_request_starts(shared: MemoryMailbox, clock: VirtualClock) -> None:
    store = SimulatedStore(shared, clock, 0, NetworkConditions())
    body = bytearray(b"before")
    putting = asyncio.ensure_future(store.put("a", body))
    await asyncio.sleep(0)
    body[:] = b"after!"
    await putting
    assert await shared.get("a") == b"before"
