"""What a shared job chooses differently: its fragments, and how often it merges."""

import math
from dataclasses import replace

import pytest

from gradientmail_core import DiLoCo
from gradientmail_core.protocol.records import Estimates
from gradientmail_core.sim.job_timing import _JobRun
from gradientmail_core.sim.planning import make_fleet
from gradientmail_core.sim.virtual_time import run_virtually

SLOW_LINK = Estimates(step_seconds=1.0, commit_seconds=12.0, lag_steps=4.0)


@pytest.mark.parametrize(
    ("parameters", "alone", "in_job"), [(10**5, 1, 1), (5 * 10**6, 1, 4), (10**8, 2, 4), (10**9, 15, 15)]
)
def test_large_model_has_at_least_four_fragments(parameters, alone, in_job):
    assert DiLoCo().for_size(parameters).fragments == alone
    assert DiLoCo().for_size(parameters, splits_work=True).fragments == in_job


def test_named_settings_hold():
    assert DiLoCo(fragments=1).for_size(10**7, splits_work=True).fragments == 1
    assert DiLoCo(sync_every=2).for_size(10**7, splits_work=True).fragments == 2
    assert DiLoCo(sync_every=50, fragments=1).choose_due_step(50, 0, SLOW_LINK, job_end=100) == 100


@pytest.mark.parametrize(("job_end", "interval"), [(None, 240), (10**5, 240), (3200, 100), (100, 12)])
def test_short_job_merges_as_often_as_its_connection_allows(job_end, interval):
    assert DiLoCo(fragments=1).choose_due_step(10, 0, SLOW_LINK, job_end=job_end) == 10 + interval


def test_late_commits_and_the_budget_still_slow_a_job_down():
    late = Estimates(step_seconds=1.0, commit_seconds=2.0, lag_steps=9.0)
    assert DiLoCo(fragments=1).choose_due_step(10, 0, late, job_end=100) == 10 + 18
    assert DiLoCo(fragments=1).choose_due_step(10, 0, late, least_seconds=60.0, job_end=100) == 10 + 60


def test_more_fragments_wait_at_once_only_in_the_same_memory():
    assert DiLoCo().for_size(10**8, splits_work=True).in_flight == 4
    assert DiLoCo().for_size(10**9, splits_work=True).in_flight == 2
    assert DiLoCo(in_flight=1).for_size(10**8, splits_work=True).in_flight == 1


@pytest.mark.parametrize("parameters", [5 * 10**6, 5 * 10**8])
def test_healthy_nodes_miss_no_round_and_repeat_no_step(parameters):
    settings, step_seconds = DiLoCo().for_size(parameters, splits_work=True), 0.64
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
    assert {record.participant_count for record in records[: -settings.fragments]} == {4}
