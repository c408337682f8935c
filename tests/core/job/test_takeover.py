import asyncio
from collections import Counter

import numpy as np
import pytest

from gradientmail_core import SGD, DiLoCo, WeightedMean
from gradientmail_core.events import JobStepsFreed, NodeSilent, RoundCommitted
from tests.core.node.jobs import Cluster
from tests.simulator.node import wait_until_done
from tests.simulator.random_jobs import MarkedModel

FAST = DiLoCo(overlap_steps=None, prefer="speed")


def start(cluster, names, step_seconds=2.0, **options):
    return [cluster.start(name, step_seconds, min_nodes=len(names), rest_seconds=0.25, **options) for name in names]


async def train_until(cluster, steps):
    while len(cluster.trained) < steps:
        await asyncio.sleep(0.1)


def find_events(nodes, kind):
    return sorted((pair for node in nodes for pair in node.events if isinstance(pair[1], kind)), key=lambda one: one[0])


def count_merged(node):
    """Return an array that adds up the merged deltas of a node with a :class:`MarkedModel`, by fragment and step."""
    total, sent = np.zeros((2, 30)), {}

    def add(commit):
        if commit.merged:
            total[commit.latest.fragment] += sent[commit.latest.fragment]

    node.on_snapshot, node.on_commit = lambda one: sent.update({one.fragment: one.base - one.values}), add
    return total


async def cause(trouble, node):
    node.paused = trouble in ("hang", "evaluation")
    if trouble == "evaluation":
        node.engine.pause_training()
    if trouble == "slow":
        node.step_seconds *= 50
    if trouble == "crash":
        await node.kill()


@pytest.mark.sweep
@pytest.mark.parametrize("trouble", ["crash", "hang", "evaluation", "slow"])
@pytest.mark.parametrize(("done", "prefetched"), [(12, 8), (39, 0)])
async def test_aggregator_in_trouble_holds_up_neither_the_job_nor_its_merges(loop, trouble, done, prefetched):
    cluster = Cluster(loop, 48, FAST)
    nodes = start(cluster, "abc", prefetched=prefetched)
    await train_until(cluster, done)
    victim, began = nodes["abc".index(nodes[0].engine.run_view.aggregators[0])], loop.time()
    await cause(trouble, victim)
    await wait_until_done([node for node in nodes if node is not victim])
    await victim.kill()

    assert set(cluster.steps) == set(range(48)) and len(cluster.steps) <= 51
    assert loop.time() - began < 48 - done + 15
    assert {event.node for _, event in find_events(nodes, JobStepsFreed)} == {victim.name}
    assert np.diff([at for at, _ in find_events(nodes, RoundCommitted)]).max() < 20


async def test_crashed_node_is_not_counted_as_live(loop):
    cluster = Cluster(loop, 96, FAST)
    victim, survivor = start(cluster, "ab")
    await train_until(cluster, 12)
    await victim.kill()
    await train_until(cluster, 48)

    assert survivor.engine.live_trainers == 1
    await wait_until_done([survivor])


async def test_each_survivor_reports_a_crash_once_and_soon(loop):
    cluster = Cluster(loop, 96, FAST)
    victim, *others = start(cluster, "abc")
    await train_until(cluster, 12)
    await victim.kill()
    killed_at = loop.time()
    await wait_until_done(others)

    for node in others:
        [(reported_at, event)] = find_events([node], NodeSilent)
        assert event.node == victim.name and reported_at - killed_at < 15


@pytest.mark.parametrize("trouble", ["crash", "hang"])
async def test_resting_node_gets_the_place_of_one_in_trouble(loop, trouble):
    cluster = Cluster(loop, 50, DiLoCo(overlap_steps=None))
    nodes = start(cluster, "abcd")
    await train_until(cluster, 3)
    victim = max(nodes, key=lambda node: cluster.count(node.name))
    assert victim.engine.run_view.resting_nodes
    await cause(trouble, victim)
    await wait_until_done([node for node in nodes if node is not victim])
    await victim.kill()

    assert sorted(map(cluster.count, "abcd"))[-2] >= 12


@pytest.mark.parametrize("lead", [0.0, 1.5, 3.0, 7.0])
async def test_steps_count_once_if_their_node_comes_back(loop, lead):
    settings = DiLoCo(sync_every=6, fragments=2, outer=SGD(lr=1.0), merge=WeightedMean(), delta_codec="F32")
    cluster = Cluster(loop, 30, settings)
    nodes = [cluster.start(name, min_nodes=2, model=MarkedModel(2, 30)) for name in "ab"]
    counts = [count_merged(node) for node in nodes]
    await train_until(cluster, 22)
    nodes[1].paused = True
    while not find_events(nodes, JobStepsFreed):
        await asyncio.sleep(0.1)
    await asyncio.sleep(lead)
    nodes[1].paused = False
    await wait_until_done(nodes)

    first, second = (np.stack(list(node.model.values.values())) for node in nodes)
    assert len(cluster.steps) > 30 and (first == second).all()
    assert sum(counts) == pytest.approx(np.ones((2, 30)), abs=0.01)


async def test_long_pause_in_the_middle_repeats_nothing(loop):
    cluster = Cluster(loop, 70, FAST)
    nodes = start(cluster, "ab")
    await train_until(cluster, 10)
    nodes[1].paused = True
    await asyncio.sleep(60)
    nodes[1].paused = False
    await wait_until_done(nodes)

    assert cluster.steps == list(range(70)) and cluster.count("b") > 15
    assert not find_events(nodes, JobStepsFreed)


async def test_outage_leaves_the_shares_fair(loop):
    cluster = Cluster(loop, 120, FAST)
    nodes = start(cluster, "abc")
    await train_until(cluster, 45)
    for is_online, seconds in ((False, 100), (True, 15)):
        for store in cluster.stores.values():
            store.is_online = is_online
        await asyncio.sleep(seconds)
    before = len(cluster.trained)
    await wait_until_done(nodes)

    assert cluster.steps == list(range(120))
    assert max(Counter(name for name, _ in cluster.trained[before:]).values()) < 0.4 * (120 - before)


@pytest.mark.parametrize("slowdown", [1, 3, 8])
async def test_prefetching_changes_neither_time_nor_position(loop, slowdown):
    cluster = Cluster(loop, 100, FAST)
    speeds = {"a": 0.5, "b": 0.5 * slowdown}
    await wait_until_done([cluster.start(name, speeds[name], min_nodes=2, prefetched=32) for name in speeds])

    assert cluster.steps == list(range(100))
    assert loop.time() < 100 / (2 + 2 / slowdown) + 4 + speeds["b"]
    assert max(abs(step.position - count) for count, (name, step) in enumerate(cluster.trained, 1) if name == "a") <= 5


async def test_refused_steps_go_to_another_node(loop):
    cluster = Cluster(loop, 40, FAST)
    nodes = start(cluster, "ab")
    await train_until(cluster, 14)
    nodes[1].model.poison(float("nan"))
    await wait_until_done(nodes)

    trainers = {"".join(name for name, one in cluster.trained if one.step == step) for step in range(40)}
    assert trainers == {"a", "b", "ba"}


async def test_store_that_takes_no_writes_silences_nobody(loop):
    cluster, is_back = Cluster(loop, 30, FAST), asyncio.Event()
    nodes = start(cluster, "ab")
    await train_until(cluster, 24)
    stock = cluster.shared.put

    async def put(key, body):
        await is_back.wait()
        await stock(key, body)

    cluster.shared.put = put
    await asyncio.sleep(25)
    assert not any(node.engine.run_view.nodes.silent for node in nodes)
    is_back.set()
    await wait_until_done(nodes)

    assert cluster.steps == list(range(30))


@pytest.mark.parametrize("name", ["a", "b"], ids=["same name", "new name"])
async def test_replacement_of_the_only_node_resumes_at_the_merged_step(loop, name):
    cluster = Cluster(loop, 600, FAST)
    first = cluster.start("a", 0.1)
    await train_until(cluster, 300)
    await first.kill()
    cluster.trained.clear()
    await wait_until_done([cluster.start(name, 0.1)])

    lost = cluster.steps[0]
    assert lost < 299 and cluster.steps == list(range(lost, 600))
    assert [one.position for _, one in cluster.trained] == list(range(lost + 1, 601))
    assert name == "a" or [one.step for _, one in cluster.trained] == cluster.steps


async def test_late_node_waits_at_most_a_pulse_for_a_living_one(loop):
    cluster = Cluster(loop, 600, FAST)
    nodes = [cluster.start("a")]
    await train_until(cluster, 100)
    nodes.append(cluster.start("b"))
    await asyncio.sleep(6)
    assert cluster.count("b")
    await asyncio.gather(*(node.kill() for node in nodes))
