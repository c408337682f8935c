"""What a job of a real size chooses: its fragments, and how often it merges."""

import math
from dataclasses import replace
from itertools import pairwise
from statistics import median

import pytest

from gradientmail_core import DiLoCo
from gradientmail_core.protocol.records import Estimates
from gradientmail_core.tools.plan.processor import estimate_work_seconds
from tests.simulator.job_timing import _JobRun
from tests.simulator.settings_search import make_fleet
from tests.simulator.virtual_time import run_virtually


@pytest.mark.parametrize(
    ("parameters", "fragments", "in_flight"),
    [(10**5, 1, 2), (3 * 10**6, 2, 2), (5 * 10**6, 4, 4), (10**8, 8, 8), (5 * 10**8, 8, 2), (10**9, 15, 2)],
)
def test_fragments_grow_with_the_model_and_wait_in_the_same_memory(parameters, fragments, in_flight):
    settings = DiLoCo().for_size(parameters)
    assert (settings.fragments, settings.in_flight) == (fragments, in_flight)
    assert settings.for_size(parameters) == settings


def test_named_settings_hold():
    assert DiLoCo(fragments=1).for_size(10**7).fragments == 1
    assert DiLoCo(sync_every=2).for_size(10**7).fragments == 2
    assert DiLoCo(in_flight=1).for_size(10**8).in_flight == 1
    slow = Estimates(step_seconds=1.0, lag_steps=90.0)
    assert DiLoCo(sync_every=50, fragments=1).choose_due_step(50, 0, slow, busy_seconds=100.0) == 100


def test_interval_counts_from_the_snapshot():
    late, settings = Estimates(step_seconds=1.0, lag_steps=8.0), DiLoCo(fragments=1)
    assert settings.choose_due_step(18, 0, late, published_step=10) == 18 + 1
    assert settings.choose_due_step(16, 0, late, published_step=10) == 10 + 8
    assert settings.choose_due_step(18, 0, late, least_seconds=600.0, published_step=10) == 10 + 600
    assert settings.choose_due_step(18, 0, late, busy_seconds=600.0, published_step=10) == 10 + 500


@pytest.mark.soak
def test_24m_parameters_at_one_step_per_bit_merge_every_few_steps():
    parameters, step_seconds = 24 * 10**6, 0.5
    fleet = make_fleet(
        DiLoCo(), nodes=2, parameters=parameters, bandwidth=parameters / step_seconds / 8, latency=0.04,
        step_seconds=step_seconds, seconds=math.inf,
    )  # fmt: skip

    async def train(loop):
        run = _JobRun(loop, replace(fleet, jitter=0.02), 240)
        return await run.time(), await run._read_merges()

    timing, records = run_virtually(train)
    for fragment in range(8):
        steps = [record.step for record in records if record.round % 8 == fragment]
        assert steps[-1] / len(steps) <= 6 and max(b - a for a, b in pairwise(steps)) <= 9
    assert timing.joining_seconds + timing.leaving_seconds <= 20 * step_seconds


@pytest.mark.soak
def test_slow_processors_count_only_the_fragments_that_they_aggregate():
    parameters, slowdown = 10**8, 6.0
    fleet = make_fleet(
        DiLoCo(), nodes=2, parameters=parameters, bandwidth=10**9, latency=0.04, step_seconds=0.5, seconds=math.inf
    )

    async def train(loop):
        run = _JobRun(loop, replace(fleet, slowdown=slowdown), 400)
        return await run.time(), await run._read_merges()

    timing, records = run_virtually(train)
    steps = [record.step for record in records if record.round % 8 == 0]
    work_steps = estimate_work_seconds(parameters * slowdown, 2, 8) / (0.5 + timing.pause_seconds)
    assert work_steps <= median(b - a for a, b in pairwise(steps)) <= 1.5 * work_steps


@pytest.mark.sweep(first=1)
@pytest.mark.parametrize("parameters", [5 * 10**6, 5 * 10**8])
def test_healthy_nodes_miss_no_round_and_repeat_no_step(parameters):
    settings, step_seconds = DiLoCo(prefer="speed").for_size(parameters), 0.64
    bandwidth = parameters / (0.1 * step_seconds) / 8
    fleet = make_fleet(
        settings, nodes=4, parameters=parameters, bandwidth=bandwidth, latency=0.04, step_seconds=step_seconds,
        seconds=math.inf,
    )  # fmt: skip

    async def train(loop):
        run = _JobRun(loop, replace(fleet, jitter=0.02), 192)
        await run.time()
        return [node.learner.state.local_step for node in run._launched], await run._read_merges()

    steps, records = run_virtually(train)
    assert sum(steps) == 192
    # With a merge at every step, a node may have none left for the last but one.
    assert {record.participant_count for record in records if len(record.job_steps) <= 192 - 4} == {4}
