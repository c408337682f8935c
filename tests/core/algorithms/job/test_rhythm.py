"""A shared job merges as often as its links, processors and budget allow."""

from dataclasses import replace

import pytest

from benchmarks.merge_rate import JOBS, count_possible_merges, make_job, simulate_in_full
from gradientmail_core import DiLoCo
from gradientmail_core.algorithms.job import rhythm
from gradientmail_core.algorithms.job.rhythm import choose_interval, find_wanted_interval
from gradientmail_core.job.evaluation_plan import EvaluationPlan
from gradientmail_core.node.ledger.keeping_in_step import Waits, end_wait, start_wait
from gradientmail_core.protocol.decision_log import read_decisions
from tests.simulator.evaluating_script import Script
from tests.simulator.job_timing import _JobRun, make_job_fleet
from tests.simulator.virtual_time import run_virtually


def simulate(job, **settings):
    async def train(loop):
        run = _JobRun(loop, make_job_fleet(job, DiLoCo(**settings)), job.steps, job.initial_bits)
        return await run.time(), await run._read_merges()

    return run_virtually(train)


@pytest.mark.parametrize(("steps", "nodes", "interval"), [(0, 0, 1), (1000, 8, 1), (1000, 2, 5), (10**9, 2, 500)])
def test_interval_is_a_hundredth_of_the_job(steps, nodes, interval):
    assert find_wanted_interval(steps, nodes) == interval


@pytest.mark.parametrize(("steps", "total", "interval"), [(400, 8000, 20), (4000, 8000, 40), (400, 10**12, 2)])
def test_known_length_spaces_merges_after_the_first_tenth(steps, total, interval):
    assert find_wanted_interval(steps, 2, total=total) == interval


@pytest.mark.parametrize(("busy", "affordable", "interval"), [(2.4, 0, 1), (0, 2.4, 2), (9.9, 2.4, 5), (1e9, 0, 500)])
def test_work_and_budget_stretch_the_interval(busy, affordable, interval):
    assert choose_interval(1, 2.0, busy, affordable) == interval


def test_eight_nodes_merge_adapters_at_every_step_and_share_the_first_round():
    timing, records = simulate(replace(JOBS["lora"], steps=128), prefer="speed")
    assert timing.interval < 1.05 and timing.merges >= 15
    assert len({record.node for record in records if record.round // 4 == 1}) == 4


@pytest.mark.parametrize(("every", "interval"), [(1, 1), (20, 5), (1999, 499), (10**6, 500)])
def test_interval_is_at_most_half_that_of_the_evaluations(every, interval):
    assert find_wanted_interval(10**11, 2, EvaluationPlan(lambda step: step - step % every).between) == interval


def test_long_job_makes_every_evaluation(monkeypatch):
    monkeypatch.setattr(rhythm, "STEPS_PER_INTERVAL", 4)  # as after 25 times the steps

    class EvaluatingRun(_JobRun):
        def _start(self, node):
            return super()._start(replace(node, script=Script(every=8, seconds=1.0, best_step=240)))

    async def train(loop):
        run = EvaluatingRun(loop, make_job_fleet(make_job(1e6, 2, 1000, 8.0, 240), DiLoCo()), 240)
        await run.time()
        return await read_decisions(run.shared, run.nodes[0].engine.run_id)

    assert [one.step for one in run_virtually(train).curve] == list(range(8, 241, 8))


def test_job_keeps_its_budget():
    job = make_job(3e6, 2, 100, 2.0, 400)
    timing, _ = simulate(job, max_cost=0.5)
    dollars = job.prices.cost(timing.traffic.puts + timing.traffic.lists, timing.traffic.gets, 0)
    assert timing.interval > 2 and dollars / job.nodes * 86_400 / timing.seconds <= 0.5


def test_named_settings_hold():
    chosen, named = (
        one.for_size(10**9).for_job_rhythm() for one in (DiLoCo(), DiLoCo(in_flight=2, overlap_steps=None))
    )
    assert (chosen.in_flight, chosen.overlap_steps, named.in_flight, named.overlap_steps) == (15, "auto", 2, None)


def test_waits_for_commits_that_never_come_take_a_small_share():
    waits, now = Waits(), 0.0
    for _ in range(1000):
        waits = start_wait(waits, now + 1.0, 1.0)
        now = waits.ends_at
        waits = end_wait(waits, now)
    assert now == pytest.approx(1041, abs=0.1)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "nodes", "steps"), [("1B", 4, 120), pytest.param("8B", 2, 50, marks=pytest.mark.soak)]
)
@pytest.mark.soak
def test_large_models_merge_half_as_often_as_link_and_processors_allow(name, nodes, steps):
    job = replace(JOBS[name], nodes=nodes, steps=steps)
    timing = simulate_in_full(job)
    assert timing.merges >= count_possible_merges(job, timing) / 2
