"""Problems that users of distributed training have reported elsewhere, each as a simulated run."""

import asyncio
import gc
import types
from collections import Counter
from collections.abc import Callable
from dataclasses import replace
from itertools import pairwise
from typing import Any

import numpy as np

from gradientmail_core.algorithms.diloco import DiLoCo
from gradientmail_core.errors import MailboxUnavailable
from gradientmail_core.mailbox import MemoryMailbox
from gradientmail_core.mailbox.base import Body, CreateOutcome
from gradientmail_core.protocol.commit_log import commit_round
from gradientmail_core.protocol.keys import parse_blob_round
from tests.core.membership.parts import SETTINGS, TIMEOUTS, Place, create_test_run, make_latest_commit, make_next_record
from tests.simulator.node import SimulatedNode, ToyModel, wait_until_done
from tests.simulator.store import NetworkConditions, SimulatedStore
from tests.simulator.stored_run import find_broken_links, read_commit_log
from tests.simulator.tests.committed_parameters import read_committed_parameters
from tests.simulator.virtual_time import VirtualClock, VirtualLoop
from tests.virtual import in_virtual_time

FAST = replace(SETTINGS, grace_seconds=0.3)
TOGETHER = replace(SETTINGS, overlap_steps=0, quorum_size=3, sync_every=10, follow=False)


async def test_nodes_started_at_different_times_merge_together(place: Place) -> None:
    """Four nodes start a quarter of a cycle apart. After five cycles, nearly all of them take part in every round."""
    nodes = []
    for name in "abcd":
        nodes.append(place.launch(name, settings=DiLoCo(sync_every=40, fragments=2), steps=10**6))
        await asyncio.sleep(1.0)
    await asyncio.sleep(5 * 4.0)
    known = len(await read_commit_log(place.mailbox))
    await asyncio.sleep(10 * 4.0)
    records = (await read_commit_log(place.mailbox))[known:]
    assert len(records) >= 15
    assert sum(len(record.participants) for record in records) / len(records) >= 3.5
    for node in nodes:
        await node.kill()


@in_virtual_time
async def commits_with_clocks(
    loop: VirtualLoop, clocks: dict[str, tuple[float, float]]
) -> list[tuple[int, list[str], list[str]]]:
    """Return what nodes commit whose clocks have these offsets in seconds and these rates."""
    place = Place(loop)
    nodes = []
    for number, (name, (offset, rate)) in enumerate(clocks.items()):
        clock = VirtualClock(place.loop, offset=offset, rate=rate)
        store = SimulatedStore(place.mailbox, clock, number, NetworkConditions())
        node = SimulatedNode(name, store, TOGETHER, clock, number, 100, min_nodes=3, timeouts=TIMEOUTS)
        nodes.append(node.launch())
    await wait_until_done(nodes)
    assert not await find_broken_links(place.mailbox)
    return [
        (record.round, [one.node for one in record.participants], [section.sha256 for section in record.sections])
        for record in await read_commit_log(place.mailbox)
    ]


def test_wrong_clocks_change_no_commit() -> None:
    exact = commits_with_clocks({"a": (0.0, 1.0), "b": (0.0, 1.0), "c": (0.0, 1.0)})
    skewed = commits_with_clocks({"a": (3600.0, 1.05), "b": (0.0, 0.95), "c": (7200.0, 1.0)})
    assert len(exact) >= 20 and skewed == exact


async def test_node_count_does_not_change_step_size(place: Place) -> None:
    """With four nodes, then one, then eight, no commit is more than six times as large as the last few."""

    async def change_node_count() -> None:
        settings = replace(SETTINGS, fragments=1, grace_seconds=0.5)
        nodes = [place.launch(f"a{n}", settings=settings, steps=10**6, min_nodes=4) for n in range(4)]
        await asyncio.sleep(18.0)
        for node in nodes[1:]:
            await node.kill()
        await asyncio.sleep(18.0)
        nodes += [place.launch(f"b{n}", settings=settings, steps=10**6) for n in range(7)]
        await asyncio.sleep(18.0)
        for node in nodes:
            await node.kill()
        counts = {len(record.participants) for record in await read_commit_log(place.mailbox)}
        assert counts >= {1, 4, 8}

    steps: list[float] = []
    before = None
    task = asyncio.ensure_future(change_node_count())
    while not task.done():
        await asyncio.sleep(0.25)
        if not place.listed("commits/"):
            continue
        values = np.concatenate([part.ravel() for part in (await read_committed_parameters(place.mailbox)).values()])
        if before is not None and not np.array_equal(values, before):
            steps.append(float(np.linalg.norm(values - before)))
        before = values
    await task
    trend = [float(np.median(steps[max(n - 4, 0) : n])) for n in range(4, len(steps))]
    assert len(trend) > 15
    # New nodes may miss two rounds, and then contribute the steps of three at once. The outer learning rate of eight
    # nodes is 1.7 times that of one.
    assert all(step <= 6 * usual for step, usual in zip(steps[4:], trend, strict=True)), " ".join(
        f"{step:.2f}" for step in steps
    )


async def test_racing_aggregators_agree_on_commits(place: Place) -> None:
    """With failing requests and lost responses, each round still has one record, and all nodes read the same."""
    rounds, network = 100, NetworkConditions(latency=0.01, create_conflict=0.05, response_lost=0.02)
    host = place.host("a")
    run = await create_test_run(host)
    clocks = [VirtualClock(place.loop) for _ in range(8)]
    stores = [SimulatedStore(place.mailbox, clock, n, network) for n, clock in enumerate(clocks)]
    latest = [make_latest_commit(run)] * 8

    async def commit(n: int) -> Any:
        record = make_next_record(latest[n], run, node=f"n{n}", nonce=f"{place.loop.time():.6f}{n}".encode().hex())
        while True:
            try:
                return await commit_round(stores[n], clocks[n], record)
            except MailboxUnavailable:
                await asyncio.sleep(0.05)

    writers: Counter[str] = Counter()
    for _ in range(rounds):
        commits = await asyncio.gather(*(commit(n) for n in range(8)))
        assert len({commit.digest for commit in commits}) == 1
        writers[commits[0].record.node] += 1
        latest = [one.advance(commit, 0.0) for one, commit in zip(latest, commits, strict=True)]
    assert len(place.listed("commits/")) == rounds
    assert len(writers) == 8, "each node wins some races"


WRITES = range(2, 9)  # of payloads, the record, deletions and the next snapshot; heartbeats come before


class FatalMailbox:
    """Kills the process ``victim`` before or after the write number ``at``, counted from when it is set."""

    def __init__(self, store: SimulatedStore, at: int, before: bool) -> None:
        self._store, self._at, self._before = store, at, before
        self.victim: SimulatedNode | None = None
        self.died_at = ""
        self._writes = 0

    def __getattr__(self, name: str) -> Any:
        return getattr(self._store, name)

    async def _write(self, key: str, write: Callable[[], Any]) -> Any:
        if self.victim is None:
            return await write()
        number, self._writes = self._writes, self._writes + 1
        if number < self._at:
            return await write()
        if number == self._at and not self._before:
            await write()
        self.died_at = self.died_at or key
        killing = asyncio.ensure_future(self.victim.kill())
        await asyncio.Event().wait()
        await killing

    async def put(self, key: str, body: Body) -> None:
        await self._write(key, lambda: self._store.put(key, body))

    async def create(self, key: str, body: Body) -> CreateOutcome:
        outcome: CreateOutcome = await self._write(key, lambda: self._store.create(key, body))
        return outcome

    async def delete(self, key: str) -> None:
        await self._write(key, lambda: self._store.delete(key))


@in_virtual_time
async def kill_at_write(loop: VirtualLoop, write: int, before: bool) -> str:
    """Kill the only aggregator at a write, and check how the run continues; return the prefix of the written key."""
    place = Place(loop)
    settings = replace(FAST, fragments=1)
    victim = place.launch("a", settings=settings, steps=10**6, min_nodes=2)
    fatal = FatalMailbox(victim.mailbox, write, before)  # type: ignore[arg-type]  # a mailbox with one write more
    victim.mailbox = fatal
    other = place.launch("b", settings=settings, steps=10**6, role="learner", min_nodes=2)
    await asyncio.sleep(6.5)
    fatal.victim = victim
    await asyncio.sleep(6.0)
    assert fatal.died_at and victim.task is not None and victim.task.done()
    third = place.launch("c", settings=settings, steps=10**6)
    known = len(await read_commit_log(place.mailbox))
    await asyncio.sleep(TIMEOUTS.lease + 10.0)
    records = await read_commit_log(place.mailbox)
    assert len(records) >= known + 4 and not await find_broken_links(place.mailbox)
    for record in records[-2:]:
        assert {section.key for section in record.sections} <= set(place.listed("blobs/"))
    named = {section.key for record in records[-3:] for section in record.sections}
    unused = [key for key in place.listed("blobs/") if (parse_blob_round(key) or 0) > 1 and key not in named]
    assert len(unused) <= 2, unused
    assert not [key for key in place.listed("live/deltas/") if int(key.split("/")[2]) < records[-2].round]
    for node in (other, third):
        await node.kill()
    return fatal.died_at.split("/0")[0]


def test_aggregator_may_die_at_any_write() -> None:
    """The run continues, each record names existing payloads, and at most those of the dead node remain unused."""
    kinds = {kill_at_write(write, before) for write in WRITES for before in (True, False)}
    assert kinds >= {"live/deltas", "blobs", "commits"}, kinds


async def test_new_node_never_replaces_trained_parameters(place: Place) -> None:
    """All nodes die. A new node with other parameters continues from their last commit."""
    old = [place.launch(name, settings=FAST, steps=10**6, min_nodes=2) for name in "ab"]
    await asyncio.sleep(12.0)
    for node in old:
        await node.kill()
    before = await read_committed_parameters(place.mailbox)
    new = place.launch("n", settings=FAST, steps=40, model=ToyModel(fill=100.0))
    await wait_until_done([new])
    after = await read_committed_parameters(place.mailbox)
    assert not await find_broken_links(place.mailbox)
    for name, values in after.items():
        assert np.abs(values - before[name]).max() < 1.0, "it is not near 100"
        assert not np.array_equal(values, before[name]), "the new node has trained"


async def test_dead_learner_delays_one_round(place: Place) -> None:
    """With a quorum of all three nodes, one round waits until the lease of the dead one expires; later ones don't."""
    settings = replace(FAST, quorum_size=3, fragments=1)
    nodes = [place.launch(name, settings=settings, steps=10**6, min_nodes=3) for name in "abc"]
    await asyncio.sleep(20.0)
    record = (await read_commit_log(place.mailbox))[-1]
    victim = next(node for node in nodes if node.name != record.aggregator)
    await victim.kill()
    times = [place.loop.time()]
    known = len(await read_commit_log(place.mailbox))
    while len(times) < 8:
        await asyncio.sleep(0.1)
        if len(await read_commit_log(place.mailbox)) > known:
            known += 1
            times.append(place.loop.time())
    gaps = [later - earlier for earlier, later in pairwise(times)]
    slowest = max(range(len(gaps)), key=gaps.__getitem__)
    assert gaps[slowest] <= TIMEOUTS.lease + TIMEOUTS.heartbeat_interval + 2.3 + 0.3
    after = gaps[slowest + 1 :]
    assert sum(after) / len(after) <= 2.3, "a cycle takes 2 s, and the grace period 0.3 s"
    assert max(after) <= 3.0, "the others ask for the commit as soon as they notice the crash"
    for node in nodes:
        await node.kill()


class CountingMailbox(MemoryMailbox):
    """Counts how often each key was written."""

    def __init__(self) -> None:
        super().__init__("run")
        self.writes: Counter[str] = Counter()

    async def put(self, key: str, body: Body) -> None:
        self.writes[key] += 1
        await super().put(key, body)


async def test_no_key_is_written_twice(place: Place) -> None:
    """Some stores allow only one write per second to a key."""
    place.mailbox = counting = CountingMailbox()
    nodes = [place.launch(name, settings=DiLoCo(sync_every=20, fragments=4), steps=300) for name in "abc"]
    await wait_until_done(nodes)
    assert len(counting.writes) > 150
    assert {key: count for key, count in counting.writes.items() if count > 1} == {}


async def test_joining_takes_little_longer_than_download(place: Place) -> None:
    """Ten fragments are downloaded in parallel over a slow connection."""
    elements, bandwidth = 20_000, 1e5
    settings = DiLoCo(sync_every=40, fragments=10, compression=None)
    model = ToyModel(10, elements)
    first = place.launch("a", settings=settings, steps=80, model=model)
    await wait_until_done([first])
    clock = VirtualClock(place.loop)
    store = SimulatedStore(place.mailbox, clock, 9, NetworkConditions(latency=0.02, bandwidth=bandwidth))
    late = SimulatedNode("b", store, settings, clock, 9, 10**6, timeouts=TIMEOUTS, model=ToyModel(10, elements))
    started_at = place.loop.time()
    late.launch()
    while late.started_at is None:
        await asyncio.sleep(0.05)
    transfer = 4 * 10 * elements / bandwidth
    assert 0.9 * transfer <= place.loop.time() - started_at <= 1.2 * transfer
    await late.kill()


def count_reachable(root: object, ignoring: tuple[type, ...]) -> int:
    """Count the objects that ``root`` keeps alive."""
    seen: dict[int, object] = {}
    waiting = [root]
    skipped = (type, types.ModuleType, types.FunctionType, *ignoring)
    while waiting:
        one = waiting.pop()
        if id(one) in seen or isinstance(one, skipped):
            continue
        seen[id(one)] = one
        waiting += gc.get_referents(one)
    return len(seen)


async def test_memory_does_not_grow_with_run(place: Place) -> None:
    """After 40 and after 160 rounds, each node holds about the same number of objects."""
    settings = replace(FAST, sync_every=6)
    nodes = [place.launch(name, settings=settings, steps=10**6, records_events=False) for name in "ab"]
    for node in nodes:
        node.on_event = lambda event: None
    held = []
    for rounds in (40, 160):
        while len(place.listed("commits/")) < rounds:
            await asyncio.sleep(1.0)
        ignoring = (VirtualLoop, SimulatedStore, MemoryMailbox)
        counts = []
        for _ in range(5):  # a node holds more while it merges
            counts.append([count_reachable((node.engine, node.learner), ignoring) for node in nodes])
            await asyncio.sleep(0.13)
        held.append([min(each) for each in zip(*counts, strict=True)])
    for early, late in zip(*held, strict=True):
        assert 500 < late <= 1.05 * early + 100, held
    for node in nodes:
        await node.kill()
