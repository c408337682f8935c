import asyncio

import pytest

from gradientmail_core import DiLoCo
from gradientmail_core.events import NodeUnneeded, TooManyNodes
from gradientmail_core.protocol.job_records import Job
from gradientmail_core.protocol.update_checks import Rate
from gradientmail_core.protocol.upload_compression import PayloadUploader
from tests.core.node.jobs import Cluster
from tests.simulator.node import ToyModel, wait_until_done
from tests.simulator.store import NetworkConditions


def start(cluster, step_seconds, latency=1.0):
    """Start nodes whose merges take about six times the latency."""
    nodes = {
        name: cluster.start(name, seconds, min_nodes=len(step_seconds), rest_seconds=0.5)
        for name, seconds in zip("abcdefgh", step_seconds, strict=False)
    }
    for store in cluster.stores.values():
        store.network = NetworkConditions(latency=latency)
    return nodes


def find_verdict(node):
    return next((at, event) for at, event in node.events if isinstance(event, TooManyNodes))


async def test_nodes_that_the_job_cannot_carry_rest_and_are_named_early(loop):
    cluster = Cluster(loop, 200)
    nodes = start(cluster, [1.0] * 4)
    await wait_until_done(nodes.values())

    assert cluster.steps == list(range(200))
    resting = tuple(name for name in nodes if cluster.count(name) <= 4)
    assert len(resting) == 2
    for node in nodes.values():
        at, verdict = find_verdict(node)
        assert verdict.spare == resting and at - node.started_at < 45
        assert f"can stop {' and '.join(resting)}" in str(verdict)
    assert max(step.scaling.nodes for _, step in cluster.trained) == pytest.approx(2)
    assert {step.position for step in dict(cluster.trained).values()} == {200}


async def test_only_a_node_that_stays_spare_may_leave(loop):
    cluster = Cluster(loop, 200)
    nodes = start(cluster, [4.0, 4.0, 4.0, 3.0], latency=4.0)
    await wait_until_done(nodes.values())

    unneeded = [name for name, node in nodes.items() for _, event in node.events if isinstance(event, NodeUnneeded)]
    assert unneeded and "d" not in unneeded and len(unneeded) == len({*unneeded})
    assert max(map(cluster.count, unneeded)) <= 4


async def test_all_train_if_speed_is_preferred(loop):
    cluster = Cluster(loop, 200, DiLoCo(prefer="speed"))
    nodes = start(cluster, [1.0] * 4)
    await wait_until_done(nodes.values())

    assert min(map(cluster.count, nodes)) > 20
    assert "may be worse" in str(find_verdict(nodes["a"])[1])


async def test_resting_node_trains_when_the_others_have_crashed(loop):
    cluster = Cluster(loop, 120)
    nodes = start(cluster, [1.0] * 3)
    while len(cluster.trained) < 15:
        await asyncio.sleep(1)
    resting, *others = sorted(nodes, key=cluster.count)
    assert cluster.count(resting) == 0
    for name in others:
        await nodes[name].kill()
    await nodes[resting].task

    assert set(cluster.steps) == set(range(120))


async def test_faster_node_takes_the_place_of_a_slower_one(loop):
    cluster = Cluster(loop, 50)
    slow = start(cluster, [4.0, 4.0], latency=0.03)
    await asyncio.sleep(10)
    await wait_until_done([*slow.values(), cluster.start("fast", 1.0)])

    assert set(cluster.steps) == set(range(50)) and cluster.count("fast") > 20
    assert len(cluster.steps) <= 54  # it may train the last two steps of each slower node too


async def test_resting_node_makes_a_step_in_each_epoch(loop):
    cluster = Cluster(loop, 200)
    cluster.job = Job(200, 40, 40)
    nodes = start(cluster, [1.0] * 3)
    await wait_until_done(nodes.values())

    resting = min(nodes, key=cluster.count)
    assert cluster.count(resting) < 10
    assert {step.position for name, step in cluster.trained if name == resting} >= {40, 80, 120, 160, 200}


async def test_node_alone_is_never_scaled(loop):
    cluster = Cluster(loop, 30)
    await cluster.start("a").task

    assert not any(step.scaling.is_active for _, step in cluster.trained)


async def test_nodes_count_each_other_between_their_claims(loop):
    cluster = Cluster(loop, 100)
    await wait_until_done(start(cluster, [4.0, 4.0], latency=0.03).values())

    assert {(step.scaling.stride, round(step.scaling.nodes, 3)) for _, step in cluster.trained[6:-6]} == {(2, 2.0)}


@pytest.mark.parametrize(("is_adapter", "training"), [(True, 3), (False, 2)])
async def test_length_and_kind_of_a_job_decide_how_many_train_and_each_node_says_so_once(loop, is_adapter, training):
    cluster = Cluster(loop, 900)
    models = {name: ToyModel() for name in "abcd"}
    for model in models.values():
        model.frozen_fingerprint = "0" * 64 if is_adapter else None
    nodes = [cluster.start(name, model=model, min_nodes=4, rest_seconds=0.5) for name, model in models.items()]
    await wait_until_done(nodes)

    counts = sorted(map(cluster.count, models), reverse=True)
    assert min(counts[:training]) > 0.9 * 900 / training and max(counts[training:]) <= 4
    for node in nodes:
        (verdict,) = (event for _, event in node.events if isinstance(event, TooManyNodes))
        assert f"long enough for {training} of your 4 machines" in str(verdict)


async def test_two_nodes_train_the_first_steps_of_a_whole_model(loop):
    cluster = Cluster(loop, 3000)
    nodes = start(cluster, [1.0] * 3, latency=0.03)
    await wait_until_done(nodes.values())

    assert len({name for name, _ in cluster.trained[:150]}) == 2
    assert len({name for name, _ in cluster.trained[:200]}) == 3
    assert not [event for node in nodes.values() for _, event in node.events if isinstance(event, TooManyNodes)]


async def test_two_nodes_play_a_game_at_twice_the_rate_however_long_it_is(loop):
    cluster = Cluster(loop, 900)
    models = {name: ToyModel() for name in "abc"}
    for model in models.values():
        model.frozen_fingerprint = "0" * 64
        model.rate = Rate(9.0, True, is_game=True)
    await wait_until_done(nodes := [cluster.start(name, model=model, min_nodes=3) for name, model in models.items()])

    assert "safe on only 2 of your 3 machines" in str(find_verdict(nodes[0])[1])
    assert min(map(cluster.count, models)) < 20
    assert {step.scaling.choose_rate_factor() for _, step in cluster.trained[100:-10]} == {2}


async def test_every_spare_node_may_leave_a_job_that_is_too_short_to_time_them_all(loop):
    cluster = Cluster(loop, 250)
    nodes = start(cluster, [4.0] * 5)
    await wait_until_done(nodes.values())

    unneeded = [name for name, node in nodes.items() for _, event in node.events if isinstance(event, NodeUnneeded)]
    assert sorted(map(cluster.count, unneeded)) == [1, 1, 3]  # with min_nodes, each trains a last step


async def test_replacements_of_dead_nodes_are_not_spare(loop):
    cluster = Cluster(loop, 120)
    old = start(cluster, [1.0] * 2)
    while len(cluster.trained) < 40:
        await asyncio.sleep(1)
    for node in old.values():
        await node.kill()
    await wait_until_done(new := [cluster.start(name, 1.0) for name in "xy"])

    assert not [event for node in new for _, event in node.events if isinstance(event, TooManyNodes)]


async def test_advice_is_withdrawn_after_a_crash(loop):
    cluster = Cluster(loop, 200)
    nodes = start(cluster, [1.0] * 3)
    while not all(
        node.task.done() or any(isinstance(one, TooManyNodes) for _, one in node.events) for node in nodes.values()
    ):
        await asyncio.sleep(1)
    (spare,) = find_verdict(nodes["a"])[1].spare
    await nodes.pop(max(nodes, key=cluster.count)).kill()
    await wait_until_done(nodes.values())

    for node in nodes.values():
        last = [event for _, event in node.events if isinstance(event, TooManyNodes)][-1]
        assert str(last) == f"keep {spare}, which the job needs after all"


def start_pair(cluster, limit, step_seconds=1.0):
    """Start two nodes with 60 million parameters, which their processors or links let merge about every 10 s."""
    scale = 60e6 / ToyModel().schema.elements
    options = {"min_nodes": 2, "rest_seconds": 0.5, "scale": scale, "trains_on_cpu": limit == "processor"}
    speed = 3e6 if limit == "link" else 1e9
    uploaders = {name: PayloadUploader(speed, is_measured=True) for name in "ab"}
    return [cluster.start(name, step_seconds, uploader=uploader, **options) for name, uploader in uploaders.items()]


@pytest.mark.parametrize("limit", ["link", "processor"])
async def test_second_node_rests_and_says_so_if_the_job_has_few_merges(loop, limit):
    cluster = Cluster(loop, 120)
    nodes = start_pair(cluster, limit)
    await wait_until_done(nodes)

    resting = min("ab", key=cluster.count)
    assert cluster.steps == list(range(120)) and cluster.count(resting) == 1
    assert {step.scaling.choose_rate_factor() for _, step in cluster.trained} == {1}
    for node in nodes:
        text = str(find_verdict(node)[1])
        assert "long enough for 1 of your 2 machines" in text and f"can stop {resting}" in text


@pytest.mark.parametrize(("steps", "prefer"), [(400, "quality"), (120, "speed")])
async def test_both_train_if_the_job_is_longer_or_speed_is_preferred(loop, steps, prefer):
    cluster = Cluster(loop, steps, DiLoCo(prefer=prefer))
    await wait_until_done(start_pair(cluster, "processor"))

    assert min(map(cluster.count, "ab")) > 0.4 * steps


async def test_second_node_waits_for_one_step_to_learn_that_a_job_is_long_enough(loop):
    cluster = Cluster(loop, 150)
    await wait_until_done(start_pair(cluster, "processor", step_seconds=10.0))

    assert len({name for name, _ in cluster.trained[:3]}) == 2


async def test_resting_node_finishes_a_job_with_few_merges_after_a_crash(loop):
    cluster = Cluster(loop, 120)
    nodes = dict(zip("ab", start_pair(cluster, "processor"), strict=True))
    while len(cluster.trained) < 30:
        await asyncio.sleep(1)
    await nodes.pop(max(nodes, key=cluster.count)).kill()
    await wait_until_done(nodes.values())

    assert set(cluster.steps) == set(range(120))


async def test_second_node_may_leave_a_job_with_few_merges(loop):
    cluster = Cluster(loop, 150)
    nodes = dict(zip("ab", start_pair(cluster, "link"), strict=True))
    await wait_until_done(nodes.values())

    unneeded = [name for name, node in nodes.items() for _, event in node.events if isinstance(event, NodeUnneeded)]
    assert unneeded == [min("ab", key=cluster.count)]


def count_bytes(key, body):
    """Let each update and each merge weigh 60 MB."""
    return 60_000_000 if key.startswith(("live/deltas/", "blobs/")) else len(body)


@pytest.mark.parametrize("prefetched", [0, 2])
async def test_resting_node_on_a_slow_link_keeps_up_with_the_only_one_that_trains(loop, prefetched):
    seconds = 10.0  # of one transfer
    cluster = Cluster(loop, 400)
    options = {"rest_seconds": 0.5, "scale": 60e6 / ToyModel().schema.elements, "prefetched": prefetched}
    near = cluster.start("near", uploader=PayloadUploader(1e9, is_measured=True), **options)
    await asyncio.sleep(40)
    far = cluster.start("far", uploader=PayloadUploader(1e6, is_measured=True), **options)
    await asyncio.sleep(3)
    cluster.stores["far"].network = NetworkConditions(latency=0.03, bandwidth=60e6 / seconds)
    cluster.stores["far"]._simulated_size = count_bytes
    while cluster.count("near") < 400:
        await asyncio.sleep(0.1)
    trained_at = loop.time()
    await near.task
    waited = loop.time() - trained_at
    await far.task

    assert waited < 4 * seconds
    assert cluster.steps == list(range(400))
    assert cluster.count("far") == 0


async def test_rate_of_a_whole_model_warms_up_in_the_first_tenth(loop):
    cluster = Cluster(loop, 400)
    await wait_until_done(start(cluster, [4.0, 4.0], latency=0.03).values())

    shares = [2 * step.scaling.exponent for _, step in cluster.trained if step.scaling.is_active]
    assert shares[0] < 0.1 and 0.3 < shares[20] < 0.7 and set(shares[55:]) == {1}


@pytest.mark.parametrize("slowness", [10, 100])
async def test_much_slower_node_does_not_delay_the_end(loop, slowness):
    cluster = Cluster(loop, 60)
    fast = cluster.start("fast", rest_seconds=0.5)
    await asyncio.sleep(2)
    slow = cluster.start("slow", slowness, rest_seconds=0.5)
    await fast.task
    seconds = loop.time() - fast.started_at
    await slow.kill()

    assert set(cluster.steps) == set(range(60))
    assert seconds <= 1.03 * 60 + 2
