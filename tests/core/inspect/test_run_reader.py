import asyncio

from gradientmail_core.inspect.run_reader import NodeActivity, count_bytes_by_kind, find_node_activity, read_run
from gradientmail_core.mailbox import Entry, MeteredMailbox
from gradientmail_core.protocol.keys import HeartbeatKey, SnapshotKey
from tests.core.inspect.simulated_runs import LEASE, InspectedStore, wait_until_ended
from tests.simulator.node import wait_until_done
from tests.simulator.stored_run import read_commit_log

TAG = "0" * 16


def test_writes_are_signs_of_life() -> None:
    heartbeat, old = HeartbeatKey("a", 7, "t", 30, TAG), HeartbeatKey("a", 6, "t", 20, TAG)
    objects = [Entry(old.path, 2, 100.0), Entry(heartbeat.path, 2, 120.0), Entry("live/heartbeats/junk", 1, 199.0)]
    assert find_node_activity(objects, 200.0, ()) == {"a": NodeActivity(heartbeat, 80.0)}
    assert find_node_activity([*objects, Entry(SnapshotKey(4, "a").path, 9, 190.0)], 200.0, ())["a"].age == 10.0
    assert find_node_activity(objects, 200.0, [("a", 3.0), ("b", 1.0)]) == {"a": NodeActivity(heartbeat, 3.0)}


def test_nodes_that_are_alive() -> None:
    assert not NodeActivity(HeartbeatKey("a", 7, "x", 30, TAG), 1.0).is_alive(LEASE)
    assert not NodeActivity(HeartbeatKey("a", 7, "t", 30, TAG), LEASE).is_alive(LEASE)
    assert NodeActivity(HeartbeatKey("a", 7, "t", 30, TAG), None).is_alive(LEASE)


async def test_number_of_requests_does_not_grow(store: InspectedStore) -> None:
    costs = []
    for steps in (60, 600):
        await wait_until_done([store.node(name, steps=steps) for name in "ab"])
        meter = MeteredMailbox(store.shared)
        run = await read_run(store.host(meter), store.loop.time())
        assert run is not None
        newest = {record.round % 2: record for record in await read_commit_log(store.shared)}
        assert [chain.records[0] for chain in run.chains] == [newest[0], newest[1]]
        assert [chain.version for chain in run.chains] == [newest[p].round // 2 for p in (0, 1)]
        assert all(chain.age is not None and 0 <= chain.age < 60 for chain in run.chains)
        assert all(len(chain.records) == min(6, chain.version) for chain in run.chains)
        costs.append(meter.usage.requests)
    first, later = tuple(costs)
    assert later <= first + 8 and later <= 40


async def test_clock_is_not_behind_the_newest_object(store: InspectedStore) -> None:
    await wait_until_done([store.node("a")])
    run = await read_run(store.host(), 0.0)
    assert run is not None and run.now == max(entry.modified or 0 for entry in run.objects)
    sizes = count_bytes_by_kind(run)
    assert sizes["payloads"] == sum(entry.size for entry in run.objects if entry.key.startswith("blobs/"))
    assert sizes["commit log (estimated)"] > 0


async def test_gossip_run(store: InspectedStore) -> None:
    await wait_until_ended([store.gossip(name, min_nodes=2) for name in "ab"])
    run = await read_run(store.host(), store.loop.time())
    assert run is not None and run.chains == () and run.gossip is not None
    assert run.gossip.roster is not None and run.gossip.roster.round >= 8
    for mean, age in run.gossip.means:
        assert mean is not None and mean.round >= 8 and age is not None


async def test_no_run(store: InspectedStore) -> None:
    assert await read_run(store.host(), 0.0) is None
    await asyncio.sleep(0)


async def test_publishing_node_needs_no_heartbeat(store: InspectedStore) -> None:
    nodes = [store.node(name, steps=3000, min_nodes=2) for name in "ab"]
    for _ in range(20):
        await asyncio.sleep(7.3)
        run = await read_run(store.host(), store.loop.time())
        assert run is not None
        assert {node: activity.is_alive(LEASE) for node, activity in run.nodes.items()} == {
            "a": True,
            "b": True,
        }
    for node in nodes:
        await node.kill()
