"""A node from joining to leaving, and how the others see it."""

import asyncio
import weakref
from collections import Counter
from dataclasses import replace
from functools import partial
from itertools import pairwise
from typing import Any

import numpy as np
import pytest

from gradientmail_core.algorithms.diloco import DiLoCo
from gradientmail_core.errors import MailboxDenied, RunMismatch, SchemaMismatch
from gradientmail_core.events import (
    BatchShareChanged,
    FragmentAligned,
    NodeGone,
    NodeWaiting,
    ObjectIgnored,
    RoundTakenOver,
    RunJoined,
    SessionEnded,
    SnapshotPublished,
    SnapshotRefused,
)
from gradientmail_core.mailbox import MemoryMailbox
from gradientmail_core.mailbox.base import Body
from gradientmail_core.membership.membership import LEASE_RETENTION_TIMEOUTS
from gradientmail_core.node.learner.learner import Learner
from gradientmail_core.node.learner.messages import LoadedCommit
from gradientmail_core.node.node import Node
from gradientmail_core.node.node_base import LEASE_RELEASE_SECONDS
from gradientmail_core.protocol.heartbeats_and_node_timeouts import Timeouts
from gradientmail_core.protocol.keys import HeartbeatKey, SnapshotKey, parse_live_key
from gradientmail_core.tensors.schema import Schema, TensorSpec
from tests.core.membership.parts import SETTINGS, TIMEOUTS, Place, make_snapshot
from tests.simulator.node import SimulatedNode, ToyModel, wait_until_done
from tests.simulator.store import NetworkConditions, SimulatedStore
from tests.simulator.stored_run import find_broken_links, read_commit_log
from tests.simulator.tests.committed_parameters import read_committed_parameters
from tests.simulator.virtual_time import VirtualClock

QUICK = replace(SETTINGS, grace_seconds=0.3)


class RecordingMailbox(MemoryMailbox):
    """Records every key that was written, in order."""

    def __init__(self) -> None:
        super().__init__("run")
        self.written: list[str] = []

    async def put(self, key: str, body: Body) -> None:
        self.written.append(key)
        await super().put(key, body)

    def heartbeats(self, node: str) -> list[HeartbeatKey]:
        keys = [parse_live_key(key) for key in self.written]
        return [key for key in keys if isinstance(key, HeartbeatKey) and key.node == node]


async def join_run(
    place: Place, name: str = "a", *, start: bool = True, **options: Any
) -> tuple[Node, Learner, list[LoadedCommit]]:
    """Return a node that has joined, with a learner for a toy model. Its tasks run if ``start`` is set."""
    host = options.pop("host", None) or place.host(name)
    node, model = Node(host, QUICK, **options), ToyModel()
    layouts = QUICK.partition.layouts(model.schema, QUICK.fragments)
    parameters = [np.zeros(layout.size, np.float32) for layout in layouts]
    commits = await node.join(await node.find_run(), model.schema, None, layouts, parameters)
    await node.wait_for_nodes()
    learner = Learner(
        model, node.layouts, commits, in_flight=2, overlap_steps=None, publish=node.publish,
        on_aligned=lambda commit: None, now=host.clock.now,
    )  # fmt: skip
    if start:
        node.start(learner, commits, lambda failure: None)
    return node, learner, commits


# -- heartbeats --------------------------------------------------------------------------------------------


async def test_heartbeats_show_state_and_step(place: Place) -> None:
    place.mailbox = mailbox = RecordingMailbox()
    await wait_until_done([place.launch("a", settings=QUICK, steps=100, min_nodes=1)])
    heartbeats = mailbox.heartbeats("a")
    states = [key.state for key in heartbeats]
    assert states[0] == "j" and states[-2:] == ["d", "x"] and set(states[1:-2]) == {"t"}
    assert [key.number for key in heartbeats] == list(range(len(heartbeats)))
    assert [key.step for key in heartbeats] == sorted(key.step for key in heartbeats) and heartbeats[-1].step == 100
    assert len({key.incarnation for key in heartbeats}) == 1


async def test_old_heartbeats_are_deleted(place: Place) -> None:
    node = place.launch("a", settings=replace(QUICK, sync_every=1000), steps=600)
    for _ in range(10):
        await asyncio.sleep(5.0)
        assert len(place.listed("live/heartbeats/a/")) <= 3
    await wait_until_done([node])
    left = place.listed("live/heartbeats/a/")
    assert len(left) <= 3 and left[-1].split("-")[1][0] == "x"


async def test_late_heartbeat_is_deleted(place: Place) -> None:
    node = place.launch("a", settings=replace(QUICK, sync_every=1000), steps=600)
    await asyncio.sleep(20.0)
    late = place.listed("live/heartbeats/a/")[-1]
    await asyncio.sleep(10.0)
    assert late not in place.listed("live/heartbeats/a/")
    await place.mailbox.put(late, b"{}")
    await asyncio.sleep(2 * TIMEOUTS.heartbeat_interval)
    assert late not in place.listed("live/heartbeats/a/")
    await wait_until_done([node])


async def test_snapshots_replace_heartbeats(place: Place) -> None:
    place.mailbox = mailbox = RecordingMailbox()
    busy = [place.launch(name, settings=QUICK, steps=600, min_nodes=2) for name in ("a", "b")]
    await asyncio.sleep(55.0)
    assert len(mailbox.heartbeats("a")) < 8, "it publishes every second, which shows that it is alive"
    await wait_until_done(busy)
    assert not [event for event in place.events(NodeGone) if not event.left]


class TruncatingMailbox(RecordingMailbox):
    """Loses the last byte of every snapshot of ``b``."""

    async def put(self, key: str, body: Body) -> None:
        cut = key.startswith("live/deltas/") and key.endswith("/b")
        await super().put(key, body[:-1] if cut else body)


async def test_node_with_refused_snapshots_counts_as_alive(place: Place) -> None:
    """A refused snapshot is no sign of life for the other nodes, so its node must send heartbeats."""
    place.mailbox = mailbox = TruncatingMailbox()
    roles = {"a": "both", "b": "learner"}
    busy = [place.launch(n, settings=QUICK, steps=600, min_nodes=2, role=role) for n, role in roles.items()]
    await wait_until_done(busy)
    assert not [event for event in place.events(NodeGone) if not event.left]
    assert len(mailbox.heartbeats("b")) > 60.0 / TIMEOUTS.lease * 2, "it sends heartbeats"
    refusals = [refusal.node for record in await read_commit_log(place.mailbox) for refusal in record.refusals]
    assert refusals.count("b") > 40, "and its snapshots are refused"


async def test_restarted_node_continues_heartbeats(place: Place) -> None:
    place.mailbox = mailbox = RecordingMailbox()
    first = place.launch("a", settings=replace(QUICK, sync_every=1000), steps=10_000)
    await asyncio.sleep(20.0)
    await first.kill()
    before = [key.number for key in mailbox.heartbeats("a")]
    second = place.launch("a", settings=replace(QUICK, sync_every=1000), steps=10_000)
    await asyncio.sleep(20.0)
    after = [key.number for key in mailbox.heartbeats("a")][len(before) :]
    assert after == list(range(max(before) + 1, max(before) + 1 + len(after))) and len(after) > 3
    left = [parse_live_key(key) for key in place.listed("live/heartbeats/a/")]
    assert len({key.incarnation for key in left if isinstance(key, HeartbeatKey)}) == 1
    await second.kill()


async def test_node_can_return_after_leaving(place: Place) -> None:
    stays = place.launch("a", settings=QUICK, steps=1200, min_nodes=2)
    leaves = place.launch("b", settings=QUICK, steps=400)
    await leaves.task  # type: ignore[misc]  # it was begun
    await asyncio.sleep(2 * TIMEOUTS.lease)
    assert not place.listed("live/heartbeats/b/")
    returned = place.launch("b", settings=QUICK, steps=200)
    await asyncio.sleep(TIMEOUTS.lease)
    assert stays.engine is not None and stays.engine.run_view.nodes.live_learners() == ("a", "b")
    before = len(await read_commit_log(place.mailbox))
    await wait_until_done([returned])
    newer = (await read_commit_log(place.mailbox))[before:]
    assert any("b" in {participant.node for participant in record.participants} for record in newer)
    await wait_until_done([stays])


async def test_heartbeats_of_dead_node_are_deleted(place: Place) -> None:
    slow = replace(QUICK, sync_every=10)
    stays = place.launch("a", settings=slow, steps=200, step_seconds=1.0, min_nodes=2)
    dies = place.launch("b", settings=slow, steps=200, step_seconds=1.0)
    await asyncio.sleep(30.0)
    await dies.kill()
    await asyncio.sleep((LEASE_RETENTION_TIMEOUTS - 1) * TIMEOUTS.lease)
    assert place.listed("live/heartbeats/b/")
    await asyncio.sleep(2 * TIMEOUTS.lease)
    assert not place.listed("live/heartbeats/b/")
    await wait_until_done([stays])


# -- joining -----------------------------------------------------------------------------------------------


async def test_training_waits_for_min_nodes(place: Place) -> None:
    first = place.launch("a", settings=QUICK, steps=40, min_nodes=3)
    second = place.launch("b", settings=QUICK, steps=40, min_nodes=3)
    await asyncio.sleep(100.0)
    assert first.learner is None and second.learner is None
    waits = [event.reason for name, event in place.log if name == "a" and isinstance(event, NodeWaiting)]
    assert waits[-1].startswith("waiting for 1 more machine, because min_nodes is 3; here: a and b. Start the same")
    assert 4 <= len(waits) <= 6, "at growing intervals"
    third = place.launch("c", settings=QUICK, steps=40, min_nodes=3)
    await wait_until_done([first, second, third])
    assert all(len(record.participants) == 3 for record in (await read_commit_log(place.mailbox))[:2])


async def test_started_run_does_not_wait(place: Place) -> None:
    await wait_until_done([place.launch("a", settings=QUICK, steps=40)])
    late = place.launch("b", settings=QUICK, steps=40, min_nodes=5)
    await wait_until_done([late])
    joined = [event for event in place.events(RunJoined) if event.node == "b"]
    assert joined[0].rounds >= 4 and joined[0].step >= 40
    assert late.learner is not None and late.learner.state.global_step >= 80


async def test_other_model_or_settings_are_refused(place: Place) -> None:
    await wait_until_done([place.launch("a", settings=QUICK, steps=20)])
    other = place.launch("b", settings=QUICK, model=ToyModel(tensors=3))
    with pytest.raises(SchemaMismatch):
        await wait_until_done([other])
    with pytest.raises(RunMismatch):
        await wait_until_done([place.launch("c", settings=replace(QUICK, sync_every=30))])
    schema = Schema.of([TensorSpec("w", (3,))])
    with pytest.raises(SchemaMismatch):
        node = Node(place.host("d"), QUICK)
        await node.join(await node.find_run(), schema, None, (), ())


# -- training ----------------------------------------------------------------------------------------------


async def test_snapshot_is_uploaded(place: Place) -> None:
    other = place.launch("b", settings=QUICK, steps=10**6)
    await asyncio.sleep(1.0)
    node, _, commits = await join_run(place)
    snapshot = make_snapshot(node._run, commits[0].latest, 1.0)  # type: ignore[arg-type]  # it has joined
    values = weakref.ref(snapshot.values)
    node.publish(snapshot)
    del snapshot
    await asyncio.sleep(0.5)
    (told,) = [event for name, event in place.log if name == "a" and isinstance(event, SnapshotPublished)]
    assert (told.fragment, told.steps, told.tokens) == (0, 20, 160)
    assert values() is None, "the next snapshot can use its memory"
    await node.stop()
    await other.kill()


async def test_stale_snapshot_is_not_uploaded(place: Place) -> None:
    node, _, commits = await join_run(place)
    node.publish(make_snapshot(node._run, commits[0].latest, 1.0, version=5))  # type: ignore[arg-type]  # it has joined
    assert [(event.round, event.reason) for event in place.events(SnapshotRefused)] == [(12, "stale")]
    await node.stop()  # as a node does that leaves at once
    assert not place.listed("live/deltas/")


async def test_unknown_object_is_reported_once(place: Place) -> None:
    await place.mailbox.put("live/unknown/object", b"...")
    node, _, _ = await join_run(place)
    await asyncio.sleep(5 * TIMEOUTS.heartbeat_interval)
    assert [event.key for event in place.events(ObjectIgnored)] == ["live/unknown/object"]
    await node.stop()


async def test_live_objects_stay_few(place: Place) -> None:
    nodes = [place.launch(name, settings=QUICK, steps=400, min_nodes=3) for name in ("a", "b", "c")]
    bound = (2 + QUICK.in_flight) * len(nodes) + 2 * QUICK.fragments + len(nodes)
    for _ in range(30):
        await asyncio.sleep(1.0)
        assert len(place.listed("live/")) <= bound, place.listed("live/")
    await wait_until_done(nodes)


async def test_run_continues_after_outage(place: Place) -> None:
    node = place.launch("a", settings=QUICK, steps=1000)
    await asyncio.sleep(10.0)
    store: Any = node.mailbox
    assert isinstance(store, SimulatedStore)
    store.is_online = False
    await asyncio.sleep(60.0)
    before = len(await read_commit_log(place.mailbox))
    store.is_online = True
    await asyncio.sleep(20.0)
    assert len(await read_commit_log(place.mailbox)) > before + 2
    await wait_until_done([node])
    assert node.engine is not None and node.engine.failure is None
    assert not await find_broken_links(place.mailbox)


async def test_permanent_failure_is_reported_once(place: Place) -> None:
    class ReadOnlyMailbox(MemoryMailbox):
        async def put(self, key: str, body: Body) -> None:
            if key.startswith("blobs/") and is_read_only:
                raise MailboxDenied("The bucket is read-only.")
            await super().put(key, body)

    place.mailbox, is_read_only = ReadOnlyMailbox("run"), False
    failures: list[BaseException] = []
    node, learner, commits = await join_run(place, start=False)
    is_read_only = True
    node.start(learner, commits, failures.append)
    for fragment in (0, 1):
        node.publish(make_snapshot(node._run, commits[fragment].latest, 1.0))  # type: ignore[arg-type]  # it has joined
    await asyncio.sleep(1.0)
    assert len(failures) == 1 and node.failure is failures[0] and isinstance(failures[0], MailboxDenied)
    await node.stop()


# -- shares of the batch -----------------------------------------------------------------------------------


async def test_equal_shares_follow_live_nodes(place: Place) -> None:
    settings = replace(QUICK, global_batch_size=64)
    nodes = {name: place.launch(name, settings=settings, steps=10**6, min_nodes=3) for name in "abc"}
    await asyncio.sleep(2 * TIMEOUTS.lease)

    def share(name: str) -> int | None:
        engine = nodes[name].engine
        return engine.batch_share if engine is not None else None

    assert [share(name) for name in "abc"] == [22, 22, 22]
    await nodes["b"].kill()
    await asyncio.sleep(TIMEOUTS.lease + TIMEOUTS.heartbeat_interval)
    assert [share(name) for name in "ac"] == [32, 32]
    nodes["d"] = place.launch("d", settings=settings, steps=10**6)
    nodes["e"] = place.launch("e", settings=settings, steps=10**6)
    await asyncio.sleep(TIMEOUTS.lease + TIMEOUTS.heartbeat_interval)  # to a new node the dead one looks alive
    assert [share(name) for name in "acde"] == [16] * 4
    told = [(event.samples, event.nodes) for event in place.events(BatchShareChanged) if event.node == "a"]
    assert told[-1] == (16, 4) and (32, 2) in told and (22, 3) in told
    for node in nodes.values():
        await node.kill()


@pytest.mark.parametrize("share", ["equal", "speed"])
async def test_parts_of_each_step_fill_the_batch(place, share):
    """The nodes start together without waiting, one is slower, and the other one ends long before it."""
    settings = replace(QUICK, global_batch_size=8, share=share)
    nodes = [
        place.launch(name, settings=settings, steps=400, step_seconds=seconds)
        for name, seconds in (("a", 0.1), ("b", 0.25))
    ]
    sizes: list[dict[int, int]] = [{}, {}]
    while not all(node.task.done() for node in nodes):
        await asyncio.sleep(0.02)
        for node, own in zip(nodes, sizes, strict=True):
            if node.learner is not None and not node.task.done():
                own.setdefault(node.learner.state.local_step, node.engine.find_batch_part().size)
    together = [sizes[0][step] + sizes[1][step] for step in range(400)]
    assert sum(max(8 - size, 0) for size in together) <= 8, "samples that no node trains on"
    assert together.count(8) > 380


async def test_shares_by_speed_settle(place: Place) -> None:
    settings = replace(QUICK, quorum_size=3, global_batch_size=70, share="speed")
    costs = {"a": 0.004, "b": 0.004, "c": 0.016}
    nodes = {name: place.launch(name, settings=settings, steps=10**6, min_nodes=3) for name in costs}

    def heard(node: Any, event: Any) -> None:
        place.log.append((node.name, event))
        if isinstance(event, BatchShareChanged):
            node.tokens, node.step_seconds = event.samples, event.samples * costs[node.name]

    for node in nodes.values():
        node.on_event = partial(heard, node)
    await asyncio.sleep(60.0)

    def shares(names: str) -> list[int]:
        engines = [nodes[name].engine for name in names]
        return [engine.batch_share or 0 for engine in engines if engine is not None]

    a, _, c = shares("abc")
    assert sum(shares("abc")) == 70 and a >= 3 * c
    changes = len(place.events(BatchShareChanged))
    await asyncio.sleep(60.0)
    assert len(place.events(BatchShareChanged)) == changes <= 3 * 5, "they are stable"
    await nodes["a"].kill()
    await asyncio.sleep(TIMEOUTS.lease + 10.0)
    b, c = shares("bc")
    assert b + c == 70 and b >= 3 * c
    for node in nodes.values():
        await node.kill()


# -- leaving -----------------------------------------------------------------------------------------------


async def test_leaving_aggregator_delays_no_round(place: Place) -> None:
    commits: dict[str, list[float]] = {}
    leaves = place.launch("a", settings=QUICK, steps=200, min_nodes=2)
    stays = place.launch("b", settings=QUICK, steps=500, min_nodes=2)
    stays.on_commit = lambda commit: commits.setdefault("b", []).append(place.loop.time())
    await wait_until_done([leaves])
    left_at = place.loop.time()
    await wait_until_done([stays])
    after = [moment for moment in commits["b"] if moment > left_at - 3.0]
    assert max(later - earlier for earlier, later in pairwise(after)) < TIMEOUTS.lease / 2
    assert [event.node for event in place.events(NodeGone) if event.left] == ["a"]


async def test_crashed_node_gets_no_fragment_back_while_its_lease_lasts(place: Place) -> None:
    settings, place.timeouts = replace(QUICK, fragments=4), Timeouts(lease=120.0)
    nodes = [place.launch(name, settings=settings, steps=10**6, min_nodes=2) for name in "ab"]
    await asyncio.sleep(20.0)
    await nodes[1].kill()
    await asyncio.sleep(80.0)
    assert len(place.events(RoundTakenOver)) == 2
    assert not place.events(NodeGone)
    await nodes[0].kill()


async def test_leaving_aggregator_names_successor(place: Place) -> None:
    one = replace(QUICK, fragments=1)
    leaves = place.launch("a", settings=one, steps=100, min_nodes=2)
    stays = place.launch("b", settings=one, steps=150, min_nodes=2)
    await wait_until_done([leaves, stays])
    records = await read_commit_log(place.mailbox)
    aggregators = [record.aggregator for record in records]
    assert aggregators == sorted(aggregators) and set(aggregators) == {"a", "b"}
    assert not place.events(RoundTakenOver)


@pytest.mark.sweep
@pytest.mark.parametrize("seed", [10, 20, 25, 30, 40])
@pytest.mark.parametrize("steps", [(100, 100), (100, 140), (140, 100)])
async def test_slow_last_snapshots_are_merged(place: Place, seed: int, steps: tuple[int, int]) -> None:
    place.seeds, place.network = seed, NetworkConditions(bandwidth=1000.0)
    both = replace(QUICK, fragments=1, quorum_size=2)
    nodes = [
        place.launch(name, settings=both, steps=count, step_seconds=0.5, min_nodes=2)
        for name, count in zip("ab", steps, strict=True)
    ]
    await wait_until_done(nodes)
    merged = {
        (who.node, record.round) for record in await read_commit_log(place.mailbox) for who in record.participants
    }
    published = {
        (node.name, event.round) for node in nodes for _, event in node.events if isinstance(event, SnapshotPublished)
    }
    assert published <= merged and len(published) >= 8 and not place.events(SnapshotRefused)


async def test_last_steps_of_all_nodes_are_merged(place: Place) -> None:
    both = replace(QUICK, overlap_steps=0, quorum_size=2)
    nodes = [place.launch(name, settings=both, steps=95, min_nodes=2) for name in ("a", "b")]
    await wait_until_done(nodes)
    records = await read_commit_log(place.mailbox)
    assert sum(who.steps for record in records for who in record.participants) == 2 * 2 * 95
    assert any(record.final for record in records)


@pytest.mark.parametrize("delay", [0.0, 0.3, 1.0, 3.0])
@pytest.mark.parametrize("steps", [7, 95, 300])
async def test_nodes_that_finish_together_end_on_one_model(place: Place, steps: int, delay: float) -> None:
    settings = replace(QUICK, fragments=1)
    first = place.launch("a", settings=settings, steps=steps, step_seconds=0.05, min_nodes=2)
    second = place.launch("b", settings=settings, steps=steps, step_seconds=0.05 + delay / steps, min_nodes=2)
    await wait_until_done([first, second])
    parameters = await read_committed_parameters(place.mailbox)
    for node in (first, second):
        assert all(np.array_equal(values, parameters[name]) for name, values in node.model.values.items())
    merged: Counter[str] = Counter()
    for record in await read_commit_log(place.mailbox):
        merged.update({participant.node: participant.steps for participant in record.participants})
    assert merged == {"a": steps, "b": steps}
    assert place.loop.time() < 0.05 * steps + delay + 5.0


@pytest.mark.parametrize("fragments", [1, 4])
async def test_nodes_with_slow_connections_end_on_one_model(place: Place, fragments: int) -> None:
    place.timeouts, place.network = Timeouts(lease=120.0), NetworkConditions(bandwidth=80.0)
    settings = DiLoCo(sync_every=50, fragments=fragments, delta_codec="F32")
    nodes = [place.launch(name, settings=settings, steps=300, step_seconds=1.0, min_nodes=2) for name in "ab"]
    await wait_until_done(nodes)
    parameters = await read_committed_parameters(place.mailbox)
    for node in nodes:
        assert all(np.array_equal(values, parameters[name]) for name, values in node.model.values.items())


async def test_leaving_node_does_not_wait_for_due_steps(place: Place) -> None:
    grace = 1.5 * TIMEOUTS.heartbeat_interval  # each node notices the leaving one with its next listing
    settings = replace(QUICK, sync_every=10_000, fragments=2, grace_seconds=grace)
    nodes = [place.launch(name, settings=settings, steps=10**6, min_nodes=3) for name in ("a", "b")]
    leaves = place.launch("c", settings=settings, steps=100, min_nodes=3)
    await wait_until_done([leaves])
    assert place.loop.time() < 100 * 0.1 + 2 * TIMEOUTS.heartbeat_interval + 5.0
    for record in await read_commit_log(place.mailbox):
        assert {participant.node for participant in record.participants} == {"a", "b", "c"}
    for node in nodes:
        await node.kill()


@pytest.mark.parametrize(("sync_every", "fragments"), [(4, 1), (100, 4), (500, 2)])
@pytest.mark.parametrize("steps", [1, 7, 20, 100, 130, 300])
async def test_lone_node_ends_exactly_where_plain_training_ends(
    place: Place, steps: int, sync_every: int, fragments: int
) -> None:
    settings = replace(QUICK, sync_every=sync_every, fragments=fragments)
    node = place.launch("a", settings=settings, steps=steps, step_seconds=0.1)
    plain, noise = ToyModel(), np.random.default_rng(node.seed)
    for _ in range(steps):
        plain.train(noise)
    await wait_until_done([node])
    assert place.loop.time() < 0.1 * steps + 2.0, "it leaves at once"
    committed = await read_committed_parameters(place.mailbox)
    for name, values in plain.values.items():
        assert np.array_equal(node.model.values[name], values) and np.array_equal(committed[name], values)


async def test_nodes_of_varying_speeds_do_not_push_the_clock(place: Place) -> None:
    nodes = [place.launch(name, settings=replace(QUICK, fragments=1), steps=300, min_nodes=2) for name in "ab"]
    while not all(node.has_left for node in nodes):
        for turn, node in enumerate(nodes):
            node.step_seconds = 0.05 if int(place.loop.time() / 3) % 2 == turn else 0.15
        await asyncio.sleep(0.5)
    assert max(record.newest_step for record in await read_commit_log(place.mailbox)) == 300


async def test_clock_counts_only_trained_steps(place: Place) -> None:
    node = place.launch("a", settings=replace(QUICK, sync_every=100, fragments=4), steps=130)
    await wait_until_done([node])
    assert node.learner is not None and node.learner.state.global_step == 130
    assert max(record.newest_step for record in await read_commit_log(place.mailbox)) == 130


async def test_abort_releases_lease(place: Place) -> None:
    place.mailbox = mailbox = RecordingMailbox()
    node, _, commits = await join_run(place)
    node.publish(make_snapshot(node._run, commits[0].latest, 1.0))  # type: ignore[arg-type]  # it has joined
    await node.abort("out of memory")
    assert mailbox.heartbeats("a")[-1].state == "x"
    assert SnapshotKey(2, "a").path not in place.listed("live/deltas/")
    before = len(mailbox.written)
    await asyncio.sleep(60.0)
    assert len(mailbox.written) == before
    assert [event.reason for event in place.events(SessionEnded)] == ["out of memory"]


async def test_abort_does_not_wait_for_store(place: Place) -> None:
    class Silent(MemoryMailbox):
        silent = False

        async def put(self, key: str, body: Body) -> None:
            if self.silent:
                await asyncio.Event().wait()
            await super().put(key, body)

    place.mailbox = silent = Silent("run")
    node, _, _ = await join_run(place)
    silent.silent = True
    before = place.loop.time()
    await node.abort("power cut")
    assert place.loop.time() - before <= LEASE_RELEASE_SECONDS


async def test_counters_come_from_commits(place: Place) -> None:
    node = place.launch("a", settings=QUICK, steps=100)
    await wait_until_done([node])
    assert node.engine is not None
    records = await read_commit_log(place.mailbox)
    assert node.engine.rounds_seen == len(records) == 11
    assert node.engine.merged_tokens == sum(record.merged_tokens for record in records[-2:]) // 2
    assert node.engine.live_learners == 1
    assert not place.events(FragmentAligned), "only start_training() reports alignments"


async def test_late_heartbeat_is_no_second_process(place: Place) -> None:
    victim = place.launch("a", settings=QUICK, steps=1000)
    await asyncio.sleep(5)
    await victim.kill()
    again = place.launch("a", settings=QUICK, steps=200)
    await asyncio.sleep(3)
    assert again.engine is not None
    late = HeartbeatKey("a", again.engine._heartbeats.newest.number + 4, "t", 9, "0a" * 8)
    await place.mailbox.put(late.path, b"{}")
    await wait_until_done([again])


async def test_outage_while_joining_is_no_weak_store(place: Place) -> None:
    """The node sends heartbeats meanwhile, and deletes the one with which it checks the store as too old."""

    class DelayedStore(SimulatedStore):
        """Delays the first create of a heartbeat until a few more were sent."""

        async def create(self, key: str, body: Any) -> Any:
            if key.startswith("live/heartbeats/") and not held:
                held.append(key)
                await asyncio.sleep(10)
            return await super().create(key, body)

    held: list[str] = []
    clock = VirtualClock(place.loop)
    store = DelayedStore(place.mailbox, clock, 1, place.network)
    node = SimulatedNode("a", store, SETTINGS, clock, 1, 30, timeouts=TIMEOUTS).launch()
    assert node.task is not None
    await node.task
    assert held and held[0] not in place.listed("live/heartbeats/")
