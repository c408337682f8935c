import asyncio
from dataclasses import replace
from typing import Any

import numpy as np
import pytest

from gradientmail_core.errors import MailboxUnavailable, RunMismatch
from gradientmail_core.inspect.gc_rules import CHECKPOINT_RETENTION_SECONDS, Garbage
from gradientmail_core.mailbox.base import Mailbox
from gradientmail_core.mailbox.store_workarounds import SingleWriterMailbox
from gradientmail_core.protocol.gossip_records import MeanKey, ShareKey, parse_gossip_key
from gradientmail_core.protocol.keys import (
    BLOBS,
    ClaimKey,
    CommitHintKey,
    HeartbeatKey,
    SnapshotKey,
    blob_key,
    creation_key,
)
from gradientmail_core.protocol.pattern_records import UnitKey
from tests.core.inspect.simulated_runs import SETTINGS, InspectedStore, wait_until_ended
from tests.simulator.node import SimulatedNode, wait_until_done
from tests.simulator.stored_run import find_broken_links, read_commit_log
from tests.simulator.tests.committed_parameters import read_committed_parameters

SHA = "ab" * 32
DAY = 86_400.0


def keys_by_kind(garbage: Garbage) -> dict[str, set[str]]:
    return {kind: {entry.key for entry in entries} for kind, entries in garbage.by_kind.items() if entries}


async def train(store: InspectedStore, names: str = "ab", steps: int = 100) -> list[SimulatedNode]:
    """A run whose nodes have all ended."""
    nodes = [store.node(name, steps=steps, min_nodes=len(names)) for name in names]
    await wait_until_done(nodes)
    return nodes


async def check_run(store: InspectedStore, nodes: list[SimulatedNode]) -> None:
    """Check that the run has no fork, that its newest versions can be read, and that a new node can join."""
    assert await find_broken_links(store.shared) == []
    committed = await read_committed_parameters(store.shared)
    for node in nodes:
        for name, values in node.model.values.items():
            assert np.array_equal(values, committed[name])
    before = len(await read_commit_log(store.shared))
    await wait_until_done([store.node("newcomer", steps=60)])
    assert len(await read_commit_log(store.shared)) > before


FOREIGN_KEYS = {"blobs/notes.txt", "live/heartbeats/readme", "live/gossip/x", "units/data/mine"}


async def add_garbage(store: InspectedStore) -> dict[str, set[str]]:
    """Write every kind of object that a crash can leave, and return the keys by kind."""
    left = {
        "payloads": {blob_key(6, "dead", SHA), blob_key(1, "loser", SHA), blob_key(5, "dead", SHA, compressed=True)},
        "snapshots": {SnapshotKey(5, "dead").path},
        "claims": {ClaimKey(5, 0).path, creation_key(0)},
        "hints": {CommitHintKey(1, 3).path},
        "unit claims": {UnitKey("data", 0, "claim").path, UnitKey("data", 0, "release").path},
        "test objects": {"probe/dead-race", "doctor/1234/large/0"},
        "heartbeats": {HeartbeatKey("dead", heartbeat, "t", 5, "0" * 16).path for heartbeat in range(2)},
    }
    for key in {key for keys in left.values() for key in keys} | FOREIGN_KEYS:
        await store.shared.put(key, b"{}")
    for unit in (UnitKey("data", 0, "done"), UnitKey("data", 1, "claim"), UnitKey("data", 1, "release")):
        await store.shared.put(unit.path, b"{}")
    return left


async def test_garbage_of_crashes_is_deleted(store: InspectedStore) -> None:
    nodes = await train(store)
    await store.collect_garbage()  # the nodes' last heartbeats
    before = set(store.list_keys())
    left = await add_garbage(store)
    await asyncio.sleep(DAY)
    garbage = await store.find_garbage(3600.0)
    left["hints"] &= keys_by_kind(garbage)["hints"]  # the run itself may have left an older one
    assert {kind: keys & left[kind] for kind, keys in keys_by_kind(garbage).items()} == left
    assert {key for keys in keys_by_kind(garbage).values() for key in keys} <= {
        k for keys in left.values() for k in keys
    } | before
    assert {entry.key for entry in garbage.unrecognized} == FOREIGN_KEYS
    deleted = await store.collect_garbage(3600.0)
    assert deleted["snapshots"] == {"objects": 1, "bytes": 2}
    assert keys_by_kind(await store.find_garbage(3600.0)) == {}
    kept = set(store.list_keys())
    assert kept >= FOREIGN_KEYS and not kept & left["payloads"]
    assert {UnitKey("data", 1, "claim").path, UnitKey("data", 1, "release").path} <= kept
    await check_run(store, nodes)


async def test_recent_objects_stay(store: InspectedStore) -> None:
    await train(store)
    await asyncio.sleep(DAY)
    await store.collect_garbage()
    left = await add_garbage(store)
    garbage = await store.find_garbage(3600.0)
    assert keys_by_kind(garbage) == {}
    assert {entry.key for entry in garbage.too_recent} >= left["payloads"] | left["snapshots"]
    store.shared._now = lambda: store.loop.time()
    store.shared._sorted_entries = [replace(entry, modified=None) for entry in store.shared._sorted_entries]
    assert keys_by_kind(await store.find_garbage(0.0)) == {}


async def test_last_checkpoint_stays_for_a_month(store: InspectedStore) -> None:
    """After a node has gone, its newest checkpoint stays. While it runs, all do."""

    def part(node: str, number: int, name: str) -> str:
        return f"checkpoints/{node}/{number:010d}-{'0' * 16}/{name}"

    newest = {part("gone", 7, name) for name in ("000000", "000001", "record")}
    left = {part("gone", 6, "0000"), part("gone", 6, "record"), part("gone", 8, "0000"), part("never", 0, "0000")}
    lives = {part("a", 1, name) for name in ("0000", "record")} | {part("a", 0, "record")}
    foreign = {"checkpoints/readme", "checkpoints/gone/x/record"}
    await train(store, "b")
    for key in newest | left | lives | foreign:
        await store.shared.put(key, b"{}")
    await asyncio.sleep(DAY)
    node = store.node("a", steps=10**6)
    await asyncio.sleep(5.0)
    assert keys_by_kind(await store.find_garbage(3600.0))["checkpoints"] == left
    await store.collect_garbage(3600.0)
    assert set(store.list_keys("checkpoints/")) == newest | lives | foreign
    await node.kill()
    await asyncio.sleep(CHECKPOINT_RETENTION_SECONDS)
    deleted, delete = list[str](), store.shared.delete

    async def record_delete(key: str) -> None:
        deleted.append(key)
        await delete(key)

    store.shared.delete = record_delete  # type: ignore[method-assign]  # to see the order
    await store.collect_garbage(3600.0)
    assert set(store.list_keys("checkpoints/")) == foreign
    gone = [key.rsplit("/", 1)[1] for key in deleted if key in newest]
    assert gone[0] == "record"


async def test_open_rounds_stay_while_a_node_runs(store: InspectedStore) -> None:
    nodes = await train(store)
    await store.collect_garbage()
    latest = (await read_commit_log(store.shared))[-1].round
    payload, claim, snapshot = (
        blob_key(latest + 2, "a", SHA),
        ClaimKey(latest + 2, 0).path,
        SnapshotKey(latest + 2, "a").path,
    )
    for key in (payload, claim, snapshot):
        await store.shared.put(key, b"{}")
    heartbeat = HeartbeatKey("a", 99, "t", 100, "0" * 16).path
    await store.shared.put(heartbeat, b"{}")
    assert keys_by_kind(await store.find_garbage()) == {}
    await asyncio.sleep(DAY)
    garbage = await store.find_garbage(3600.0)
    assert keys_by_kind(garbage) == {"payloads": {payload}, "claims": {claim}, "heartbeats": {heartbeat}}
    await store.shared.put(HeartbeatKey("b", 99, "j", 0, "0" * 16).path, b"{}")  # a node starts
    await store.collect_garbage(3600.0)
    assert payload in store.list_keys()
    await store.shared.delete(snapshot)
    await check_run(store, nodes)


async def test_node_starts_during_garbage_collection(store: InspectedStore) -> None:
    await train(store)
    latest = (await read_commit_log(store.shared))[-1].round
    payload = blob_key(latest + 2, "a", SHA)
    await store.shared.put(payload, b"{}")
    await asyncio.sleep(DAY)

    class NodeStartsMailbox(SingleWriterMailbox):
        async def delete(self, key: str) -> None:
            assert key != payload
            await super().delete(key)

        def list(self, prefix: str, *, after: str = "") -> Any:
            if prefix == "live/heartbeats/":
                store.shared._store(HeartbeatKey("b", 99, "t", 0, "0" * 16).path, b"{}", replace=True)
            return super().list(prefix, after=after)

    await store.collect_garbage(3600.0, NodeStartsMailbox(store.shared))
    assert payload in store.list_keys()


async def test_payloads_stay_while_a_node_joins(store: InspectedStore) -> None:
    await train(store)
    await store.collect_garbage()  # the nodes' last snapshots, if a round is open
    left = await add_garbage(store)
    await store.shared.put(HeartbeatKey("late", 0, "j", 0, "0" * 16).path, b"{}")
    found = keys_by_kind(await store.find_garbage())
    assert "payloads" not in found and found["snapshots"] == left["snapshots"]


async def test_missing_record_keeps_the_fragments_payloads(store: InspectedStore) -> None:
    await train(store)
    await store.collect_garbage()
    await add_garbage(store)
    records = [record for record in await read_commit_log(store.shared) if record.round % 2 == 0]

    class MissingRecordMailbox(SingleWriterMailbox):
        async def get(self, key: str, *, limit: int | None = None) -> bytes | None:
            lost = f"{records[-2].round:010d}-0"
            return None if key.endswith(lost) else await super().get(key, limit=limit)

    garbage = await store.find_garbage(0.0, MissingRecordMailbox(store.shared))
    assert keys_by_kind(garbage)["payloads"] == {blob_key(1, "loser", SHA), blob_key(5, "dead", SHA, compressed=True)}


class FailingMailbox(SingleWriterMailbox):
    """Fails after ``deletes`` deletions."""

    def __init__(self, inner: Mailbox, deletes: int) -> None:
        super().__init__(inner)
        self.remaining = deletes

    async def delete(self, key: str) -> None:
        self.remaining -= 1
        if self.remaining < 0:
            raise MailboxUnavailable("gone")
        await super().delete(key)


@pytest.mark.parametrize("deletes", [0, 1, 5])
async def test_interrupted_garbage_collection(store: InspectedStore, deletes: int) -> None:
    nodes = await train(store)
    await add_garbage(store)
    await asyncio.sleep(DAY)
    with pytest.raises(MailboxUnavailable):
        await store.collect_garbage(3600.0, FailingMailbox(store.shared, deletes))
    await check_run(store, nodes)
    await asyncio.sleep(DAY)
    await store.collect_garbage(3600.0)
    assert keys_by_kind(await store.find_garbage(3600.0)) == {}


@pytest.mark.parametrize(
    "settings", [SETTINGS, type(SETTINGS)(sync_every=20, fragments=2, commit_codec="BF16", full_every=3)]
)
async def test_constant_garbage_collection_is_harmless(store: InspectedStore, settings: Any) -> None:
    """With no minimum age, while nodes train, crash and join."""
    nodes = [store.node(name, steps=400, min_nodes=3, settings=settings) for name in "abc"]
    ends = asyncio.ensure_future(wait_until_done([nodes[0], nodes[2]]))
    for second in range(200):
        await asyncio.sleep(0.7)
        if second == 10:
            await nodes[1].kill()
        if second == 20:
            nodes.append(store.node("late", steps=100, settings=settings))
        if store.list_keys("manifest.json"):
            await store.collect_garbage()
    await ends
    await wait_until_done([nodes[3]])
    assert await find_broken_links(store.shared) == []
    committed = await read_committed_parameters(store.shared)
    for name, values in nodes[0].model.values.items():
        assert np.array_equal(values, committed[name])


async def test_half_created_run_is_deleted(store: InspectedStore) -> None:
    keys = [blob_key(0, "a", SHA), creation_key(0), "probe/a-race", HeartbeatKey("a", 0, "j", 0, "0" * 16).path]
    for key in keys:
        await store.shared.put(key, b"{}")
    found = keys_by_kind(await store.find_garbage())
    assert found == {}
    await asyncio.sleep(DAY)
    await store.collect_garbage(3600.0)
    assert store.list_keys() == []
    await train(store, "a")


async def test_prefix_with_other_files(store: InspectedStore) -> None:
    await store.shared.put("photos/1.jpg", b"x")
    with pytest.raises(RunMismatch, match="holds other objects"):
        await store.find_garbage()
    await store.shared.delete("photos/1.jpg")
    await store.shared.put("manifest.json", b"{}")
    await store.shared.put(blob_key(0, "a", SHA), b"x")
    with pytest.raises(RunMismatch, match="not a manifest that this version can read"):
        await store.find_garbage()


async def test_garbage_of_a_gossip_run(store: InspectedStore) -> None:
    nodes = [store.gossip(name, min_nodes=2) for name in "ab"]
    await wait_until_ended(nodes)
    await store.collect_garbage()
    before = set(store.list_keys())
    left = {
        "shares": {ShareKey(1, "start", 0, "dead").path, ShareKey(1, "mix2", 0, "dead").path, MeanKey(1, 0).path},
        "payloads": {blob_key(4, "dead", SHA), blob_key(0, "loser", SHA)},
    }
    for key in left["shares"] | left["payloads"]:
        await store.shared.put(key, b"{}")
    await asyncio.sleep(DAY)
    garbage = await store.find_garbage(3600.0)
    assert {
        kind: keys & left.get(kind, set()) for kind, keys in keys_by_kind(garbage).items() if kind != "heartbeats"
    } == left
    await store.collect_garbage(3600.0)
    gossip_keys = map(parse_gossip_key, store.list_keys("live/gossip/"))
    means = [key for key in gossip_keys if isinstance(key, MeanKey) and key.full]
    assert {key.fragment for key in means} == {0, 1}
    assert set(store.list_keys(BLOBS)) <= before
    newcomer = store.gossip("newcomer", steps=30)
    await wait_until_ended([newcomer])
    assert np.isfinite(newcomer.model._flat).all()


async def test_constant_garbage_collection_of_a_gossip_run(store: InspectedStore) -> None:
    nodes = [store.gossip(name, steps=300, min_nodes=2) for name in "abc"]
    ends = asyncio.ensure_future(wait_until_ended([nodes[0], nodes[2]]))
    for second in range(60):
        await asyncio.sleep(0.6)
        if second == 10:
            await nodes[1].kill()
        if store.list_keys("manifest.json"):
            await store.collect_garbage()
    await ends
    assert not [event for node in nodes for _, event in node.events if "Ignored" in type(event).__name__]
