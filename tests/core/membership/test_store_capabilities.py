import asyncio
from collections.abc import Sequence
from dataclasses import replace

import pytest

from gradientmail_core.errors import MailboxUnavailable, MailboxUnsupported, RunMismatch
from gradientmail_core.events import NodeWaiting, RoundTakenOver
from gradientmail_core.mailbox import MemoryMailbox
from gradientmail_core.mailbox.store_workarounds import SETTLE_SECONDS
from gradientmail_core.membership.run_lookup import find_run
from gradientmail_core.membership.store_capabilities import (
    StoreCapabilities,
    adapt_mailbox,
    check_conditional_create_on,
    probe_capabilities,
)
from gradientmail_core.node.node import Node
from gradientmail_core.protocol.keys import commit_key
from gradientmail_core.protocol.records import Manifest
from tests.core.mailbox.defective import (
    LateListingStore,
    NegativeCacheStore,
    OverwritingStore,
    RacyStore,
    UnconditionalStore,
)
from tests.core.membership.parts import SETTINGS, TIMEOUTS, Place, create_test_run
from tests.simulator.node import SimulatedNode, ToyModel
from tests.simulator.stored_run import find_broken_links, read_commit_log, read_manifest

QUICK = replace(SETTINGS, overlap_steps=10, quorum_size=2)


async def wait_for_end(nodes: Sequence[SimulatedNode]) -> None:
    await asyncio.gather(*(node.task for node in nodes if node.task is not None))


async def read_test_manifest(place: Place) -> Manifest:
    return (await read_manifest(place.mailbox))[0]


async def test_atomic_store_needs_no_adapter(place: Place) -> None:
    host = place.host()
    assert await probe_capabilities(host) == StoreCapabilities("atomic", needs_listing=False)
    assert adapt_mailbox(host, StoreCapabilities("atomic", needs_listing=False)) is host.mailbox
    assert place.listed() == []


@pytest.mark.parametrize("store", [OverwritingStore, UnconditionalStore])
async def test_store_without_conditional_writes_is_refused(place: Place, store: type[MemoryMailbox]) -> None:
    place.mailbox = store("run")
    with pytest.raises(MailboxUnsupported):
        await create_test_run(place.host())
    assert place.listed() == []


async def test_refusal_names_the_reason_and_a_remedy(place: Place) -> None:
    place.mailbox = OverwritingStore("run")
    with pytest.raises(MailboxUnsupported) as caught:
        await create_test_run(place.host())
    assert "overwrote" in caught.value.cause
    assert "gradientmail doctor" in caught.value.remedy and "syncer=" in caught.value.remedy


async def test_failed_probe_is_repeated(place: Place) -> None:
    class FailingMailbox(MemoryMailbox):
        failures = 2

        async def get(self, key: str, *, limit: int | None = None) -> bytes | None:
            if key.startswith("probe/") and self.failures:
                self.failures -= 1
                raise MailboxUnavailable("503")
            return await super().get(key, limit=limit)

    place.mailbox = FailingMailbox("run")
    assert (await probe_capabilities(place.host())).create_guarantee == "atomic"


async def test_gateway_without_conditional_writes_is_refused(place: Place) -> None:
    run = await create_test_run(place.host("a"))
    gateway = OverwritingStore("run")
    for part in ("_objects", "_sorted_keys", "_sorted_entries"):
        setattr(gateway, part, getattr(place.mailbox, part))
    node, model = Node(place.host("b", gateway), SETTINGS), ToyModel()
    found = await node.find_run()
    with pytest.raises(MailboxUnsupported, match="overwrites the existing one"):
        await node.join(found, model.schema, None, (), ())
    unchanged = await find_run(place.host())
    assert unchanged is not None and unchanged.digest == run.digest


async def test_deleted_object_is_no_proof_against_a_store(place: Place) -> None:
    await check_conditional_create_on(place.host(), "live/heartbeats/a/0000000000-j0-0")
    assert place.listed() == []


async def test_racy_store_has_a_single_aggregator(place: Place) -> None:
    place.mailbox = RacyStore("run")
    place.mailbox.gap = 0.1
    nodes = [place.launch(name, settings=QUICK, steps=200, step_seconds=0.5, min_nodes=3) for name in "abc"]
    while not (place.listed("manifest") and len(await read_commit_log(place.mailbox)) >= 6):
        await asyncio.sleep(1.0)
    assert (await read_test_manifest(place)).create_guarantee == "racy"
    before = await read_commit_log(place.mailbox)
    (first,) = {record.node for record in before}
    await next(node for node in nodes if node.name == first).kill()
    await wait_for_end([node for node in nodes if node.name != first])
    records = await read_commit_log(place.mailbox)
    assert await find_broken_links(place.mailbox) == []
    reasons = {event.reason for event in place.events(RoundTakenOver)}
    assert reasons == {"no sign of life"}
    later = records[len(before) + 2 * QUICK.fragments :]  # each fragment may first be taken over by another node
    assert len({record.node for record in later if record.step < 150}) == 1
    assert {record.node for record in later} <= set("abc") - {first}


async def test_named_syncer_needs_no_conditional_writes(place: Place) -> None:
    place.mailbox = UnconditionalStore("run")
    b = place.launch("b", settings=QUICK, steps=100, syncer="a")
    await asyncio.sleep(5.0)
    assert not place.listed("manifest") and "waiting for a, the syncer" in str(place.events(NodeWaiting)[0])
    a = place.launch("a", settings=QUICK, steps=60, syncer="a")
    while not place.listed("manifest"):
        await asyncio.sleep(1.0)
    c = place.launch("c", settings=QUICK, steps=80)
    await wait_for_end([a, b, c])
    records = await read_commit_log(place.mailbox)
    assert (await read_test_manifest(place)).create_guarantee == "none"
    assert len(records) >= 6 and {record.node for record in records} == {"a"} == {r.aggregator for r in records}
    assert {part.node for record in records for part in record.participants} == {"a", "b", "c"}
    assert not place.events(RoundTakenOver) and await find_broken_links(place.mailbox) == []


@pytest.mark.parametrize(("creator", "joiner"), [("a", "b"), (None, "a")])
async def test_other_syncer_is_refused(place: Place, creator: str | None, joiner: str) -> None:
    first = place.launch("a", steps=20, syncer=creator)
    await wait_for_end([first])
    node = place.launch("b", steps=20, syncer=joiner)
    with pytest.raises(RunMismatch, match="syncer"):
        await wait_for_end([node])


async def test_store_that_caches_missing_objects_is_listed_first(place: Place) -> None:
    place.mailbox = NegativeCacheStore("run")
    nodes = [place.launch(name, settings=QUICK, steps=100, min_nodes=2) for name in "ab"]
    await wait_for_end(nodes)
    assert (await read_test_manifest(place)).list_before_get
    records = await read_commit_log(place.mailbox)
    assert len(records) >= 6 and {len(record.participants) for record in records if not record.final} == {2}


async def test_nodes_find_each_other_though_listings_are_later_than_the_lease(place: Place) -> None:
    place.mailbox = store = LateListingStore("run", place.loop.time, delay=2 * TIMEOUTS.lease)
    nodes = [place.launch(name, settings=QUICK, steps=700) for name in "ab"]
    await wait_for_end(nodes)
    store.delay = 0.0
    records = await read_commit_log(place.mailbox)
    assert [node.failure for node in nodes] == [None, None]
    assert {len(record.participants) for record in records if 450 < record.step < 650} == {2}
    assert await find_broken_links(place.mailbox) == []


async def test_replaced_commit_is_followed(place: Place) -> None:
    place.mailbox = RacyStore("run")
    place.mailbox.gap = 0.1
    nodes = [place.launch(name, settings=QUICK, steps=150, step_seconds=0.5, min_nodes=2) for name in "ab"]
    while not (place.listed("manifest") and len(await read_commit_log(place.mailbox)) >= 4):
        await asyncio.sleep(0.2)
    newest = (await read_commit_log(place.mailbox))[-1]
    await asyncio.sleep(SETTLE_SECONDS + 0.5)  # by now, its aggregator has read it back and relies on it
    other = replace(newest, nonce="0e" * 8)
    await place.mailbox.put(commit_key(newest.round, 0), other.encode())
    await wait_for_end(nodes)
    records = await read_commit_log(place.mailbox)
    assert other in records and records[-1].round > newest.round + 2
    assert await find_broken_links(place.mailbox) == []
