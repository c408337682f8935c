import asyncio
from functools import partial

import pytest

from gradientmail_core.errors import RunMismatch
from gradientmail_core.events import JobStepsFreed
from gradientmail_core.job.other_holders import LATE_COMMIT_SECONDS
from gradientmail_core.protocol.job_records import Job
from tests.core.node.jobs import Cluster
from tests.simulator.node import wait_until_done


async def test_node_that_joins_shortens_the_rest(loop):
    cluster = Cluster(loop, 300)
    first = cluster.start("a")
    await asyncio.sleep(100)
    await wait_until_done([first, cluster.start("b")])

    assert cluster.steps == list(range(300))
    assert loop.time() < 210


@pytest.mark.sweep
@pytest.mark.parametrize("steps", [60, 120, 400])
@pytest.mark.parametrize("slow_steps", [1, 2, 3])
@pytest.mark.parametrize("lead", [0.5, 2.0, 5.0])
async def test_slow_first_steps_do_not_move_the_schedule_to_its_end(loop, steps, slow_steps, lead):
    """Both nodes compile the model in their first steps, and one is done a little sooner."""
    cluster, nodes, schedule = Cluster(loop, steps), {}, []

    def note(name, step):
        cluster.trained.append((name, step))
        schedule.append((name, step.position - len(cluster.trained)))
        if cluster.count(name) == slow_steps:
            nodes[name].step_seconds = 0.2

    for name, seconds in (("a", 60.0), ("b", 60.0 - lead / slow_steps)):
        nodes[name] = cluster.start(name, seconds, on_job_step=partial(note, name))
    await wait_until_done(nodes.values())

    assert cluster.steps == list(range(steps))
    for name in nodes:  # up to a claim ahead; a node's last step is always at the end
        assert max([ahead for node, ahead in schedule if node == name][:-1]) <= max(6, steps / 50)
    assert slow_steps > 1 or cluster.count("a") > (steps - lead / 0.2) / 3


async def test_steps_of_a_crashed_node_are_freed_after_its_lease(loop):
    cluster = Cluster(loop, 220)
    survivor, crashed = cluster.start("a"), cluster.start("b")
    await asyncio.sleep(23)
    await crashed.kill()
    await survivor.task

    [(freed_at, freed)] = [(at, event) for at, event in survivor.events if isinstance(event, JobStepsFreed)]
    assert freed.node == "b"
    assert 120 < freed_at < 170
    assert set(cluster.steps) == set(range(220))
    assert len(cluster.steps) - 220 < freed.steps < 10


async def test_restarted_node_does_not_wait_for_its_own_lease(loop):
    cluster = Cluster(loop, 60)
    crashed = cluster.start("a")
    await asyncio.sleep(23)
    await crashed.kill()
    await cluster.start("a").task

    assert set(cluster.steps) == set(range(60))
    assert loop.time() < 70 + LATE_COMMIT_SECONDS


async def test_preempted_node_repeats_nothing(loop):
    cluster = Cluster(loop, 100)
    survivor, preempted = cluster.start("a"), cluster.start("b")
    await asyncio.sleep(23)
    preempted.notice_preemption(25)
    await wait_until_done([survivor, preempted])

    assert cluster.steps == list(range(100))
    assert loop.time() < 85


async def test_outage_of_the_store_takes_no_steps_away(loop):
    cluster = Cluster(loop, 400)
    nodes = [cluster.start("a"), cluster.start("b")]
    for seconds, is_online in ((50, False), (300, True)):
        await asyncio.sleep(seconds)
        for store in cluster.stores.values():
            store.is_online = is_online
    await wait_until_done(nodes)

    assert cluster.steps == list(range(400))


async def test_longer_job_is_refused_while_nodes_train(loop):
    cluster = Cluster(loop, 100)
    first = cluster.start("a")
    await asyncio.sleep(10)

    with pytest.raises(RunMismatch, match=r"trains 200 steps, but the run at .* shares 100 steps"):
        await cluster.start("b", job=Job(200)).task
    await first.task
    assert cluster.steps == list(range(100))
