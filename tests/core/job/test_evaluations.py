import asyncio

import pytest

from gradientmail_core import DiLoCo
from gradientmail_core.events import EvaluationTakenOver
from gradientmail_core.protocol.decision_log import read_decisions
from tests.core.node.jobs import Cluster
from tests.simulator.evaluating_script import Script, check_scripts
from tests.simulator.node import wait_until_done


async def finish(nodes):
    await wait_until_done(nodes)
    assert not list(check_scripts([node.evaluating for node in nodes]))
    return nodes[0].evaluating.results


def count_events(nodes, kind):
    return sum(isinstance(event, kind) for node in nodes for _, event in node.events)


async def test_resting_nodes_evaluate(loop):
    cluster = Cluster(loop, 80)
    nodes = [cluster.start(name, script=Script(20, 3.0, 80)) for name in "abcde"]
    results = await finish(nodes)

    assert sorted(step for node in nodes for step in node.evaluating.evaluated) == [20, 40, 60, 80]
    assert all(cluster.count(result.node) < 10 for result in results[:-1])


async def test_result_is_pending_from_its_own_step_on(loop):
    node = Cluster(loop, 8).start("a", script=Script(4, 5.0, 8))
    while not (node.evaluating and node.evaluating.evaluated):
        await asyncio.sleep(0.5)

    assert [node.evaluating._evaluations.is_pending(step) for step in (3, 4, 5)] == [False, True, True]
    await finish([node])
    assert not node.evaluating._evaluations.is_pending(8)


async def test_every_node_evaluates_a_script_with_hooks_near_each_step(loop):
    # A node that rests from the start evaluates only after its first step, like one that joins then.
    cluster = Cluster(loop, 200, DiLoCo(overlap_steps=None, prefer="speed"))
    script = Script(25, 3.0, 80, follows=True, has_hooks=True)
    nodes = [cluster.start(name, seconds, script=script) for name, seconds in zip("abc", (0.5, 0.5, 1.0), strict=True)]
    await finish(nodes)

    assert [node.evaluating.evaluated[:7] for node in nodes] == [list(range(25, 200, 25))] * 3
    claims = (await read_decisions(cluster.shared, nodes[0].engine.run_id)).claims
    assert max(abs(claim.merged - step) for step, claim in claims.items()) <= 2 * len(nodes)
    assert len(cluster.steps) == 200


async def test_slow_node_leaves_the_evaluations_to_others(loop):
    cluster, script = Cluster(loop, 120), Script(40, 3.0, 80)
    nodes = [cluster.start(name, seconds, script=script) for name, seconds in (("a", 0.5), ("slow", 2.0))]

    assert [result.node for result in await finish(nodes)] == ["a"] * 3


@pytest.mark.parametrize("hangs", [False, True])
async def test_abandoned_evaluation_is_repeated_on_the_same_model(loop, hangs):
    cluster = Cluster(loop, 80)
    nodes = {name: cluster.start(name, script=Script(20, 5.0, 20)) for name in "ab"}
    while not any(node.evaluating and node.evaluating.evaluated for node in nodes.values()):
        await asyncio.sleep(0.5)
    [claim] = (await read_decisions(cluster.shared, nodes["a"].engine.run_id)).open_claims
    failed = nodes.pop(claim.node)
    failed.paused = True
    if not hangs:
        await failed.kill()
    results = await finish(list(nodes.values()))
    await failed.kill()

    assert [result.step for result in results] == [20, 40, 60, 80]
    assert (results[0].model, count_events(nodes.values(), EvaluationTakenOver)) == (claim.model, 1)
    assert loop.time() < (160 if hangs else 110)


@pytest.mark.parametrize("patience", [None, 1000])
async def test_rare_merges_cost_no_evaluation_and_show_no_false_plateau(loop, patience):
    cluster = Cluster(loop, 100, DiLoCo(sync_every=20, overlap_steps=None))
    nodes = [cluster.start(name, script=Script(5, 0.1, 100, patience=patience)) for name in "ab"]
    results = await finish(nodes)

    assert [result.step for result in results] == list(range(5, 101, 5))
    models = [result.metrics["digest"] for result in results]
    before_end = [model for model in models if model != models[-1]]
    assert (len(set(before_end)) == len(before_end) >= 16) == (patience is not None)


async def test_crash_of_the_aggregator_costs_no_evaluation(loop):
    cluster = Cluster(loop, 160, DiLoCo(overlap_steps=None, prefer="speed"))
    nodes = {name: cluster.start(name, 0.2, script=Script(10, 0.1, 160), min_nodes=2) for name in "ab"}
    while len(cluster.trained) < 45:
        await asyncio.sleep(0.1)
    await nodes.pop(nodes["a"].engine.run_view.aggregators[0]).kill()

    assert [result.step for result in await finish(list(nodes.values()))] == list(range(10, 161, 10))


async def test_stop_ends_the_job_soon_and_a_late_node_trains_nothing(loop):
    cluster, script = Cluster(loop, 1000), Script(20, 2.0, 20, patience=2)
    results = await finish([cluster.start(name, script=script) for name in "abc"])

    assert await finish([cluster.start("late", script=script)]) == results
    assert (results[-1].step, cluster.count("late")) == (60, 0)
    assert len(cluster.steps) < 85


@pytest.mark.parametrize("crashes", [False, True])
async def test_last_node_evaluates_each_step_on_time(loop, crashes):
    """By itself, it would merge less often than it evaluates."""
    cluster = Cluster(loop, 200)
    survivor, other = (cluster.start(name, script=Script(10, 0.1, 200)) for name in "ab")
    await asyncio.sleep(8.0)
    if crashes:
        await other.kill()
    else:
        other.notice_preemption(10.0)
    results = await finish([survivor])

    claims = (await read_decisions(cluster.shared, survivor.engine.run_id)).claims
    assert [result.step for result in results][-12:] == list(range(90, 201, 10))
    assert max(claims[step].merged - step for step in range(90, 201, 10)) <= 2
