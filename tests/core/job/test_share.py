import asyncio
from functools import partial

import pytest

from gradientmail_core import DiLoCo
from tests.core.node.jobs import Cluster
from tests.simulator.node import wait_until_done
from tests.simulator.virtual_time import run_virtually


@pytest.mark.sweep(first=2)
@pytest.mark.parametrize(("step_seconds", "networks"), [((1.0, 1.0), 1), ((1.0, 2.0, 10.0), 12), ((1.0,) * 8, 1)])
def test_time_is_that_of_all_speeds_together(step_seconds, networks):
    """After a slow node's last step, the end varies by three seconds with the network's seed, so the mean counts."""

    async def finish(network, loop):
        cluster = Cluster(loop, 400, DiLoCo(overlap_steps=None, prefer="speed"), network)
        await wait_until_done([cluster.start(f"n{number}", seconds) for number, seconds in enumerate(step_seconds)])
        assert set(cluster.steps) == set(range(400))
        assert len(cluster.steps) <= 400 + 2 * (10.0 in step_seconds)  # a much slower node's last steps are taken over
        return loop.time()

    mean = sum(run_virtually(partial(finish, network)) for network in range(networks)) / networks
    assert mean < 400 / sum(1 / seconds for seconds in step_seconds) + max(step_seconds) + 4


async def test_position_follows_the_steps_of_all_nodes(loop):
    cluster = Cluster(loop, 1000)
    await wait_until_done([cluster.start("a", 0.5), cluster.start("b", 1.0), cluster.start("c", 2.0)])

    assert max(abs(trained.position - count) for count, (_, trained) in enumerate(cluster.trained, 1)) <= 15
    assert cluster.trained[-1][1].position == 1000


async def test_steps_that_diverged_are_trained_again(loop):
    cluster = Cluster(loop, 100)
    nodes = [cluster.start("a"), cluster.start("b")]
    await asyncio.sleep(22)
    nodes[1].model.poison(float("nan"))
    await wait_until_done(nodes)

    assert set(cluster.steps) == set(range(100))
    assert 100 < len(cluster.steps) <= 110


async def test_job_ends_although_merges_overwrite_steps(loop):
    cluster = Cluster(loop, 200, DiLoCo.decoupled(sync_every=12))
    await wait_until_done([cluster.start("a", 0.05), cluster.start("b", 0.05)])

    assert set(cluster.steps) == set(range(200))


async def test_position_stays_while_all_nodes_pause(loop):
    cluster = Cluster(loop, 200)
    first = cluster.start("a", 0.1)
    await asyncio.sleep(2)
    first.step_seconds = 9.0
    second = cluster.start("b", 8.0)
    await asyncio.sleep(5)
    first.step_seconds = second.step_seconds = 0.1
    await wait_until_done([first, second])

    assert max(step.position - count for count, (_, step) in enumerate(cluster.trained, 1)) <= 15
