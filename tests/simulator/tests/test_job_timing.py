"""A simulated job takes the time of its steps, its transfers and its merges."""

import asyncio

import pytest

from gradientmail_core.algorithms.diloco import DiLoCo
from gradientmail_core.node.aggregator.commit_builder import AggregationResult
from tests.simulator import computing
from tests.simulator.computing import PASS_SECONDS, ComputingClock
from tests.simulator.job_timing import time_job
from tests.simulator.settings_search import make_fleet
from tests.simulator.virtual_time import run_virtually


def time_steps(bandwidth, parameters=20_000_000, **settings):
    options = {"nodes": 2, "latency": 0.03, "step_seconds": 1.0, "seconds": 0.0}
    return time_job(make_fleet(DiLoCo(**settings), parameters=parameters, bandwidth=bandwidth, **options), 200)


@pytest.fixture(scope="module")
def usual():
    return time_steps(1e10)


@pytest.mark.soak
def test_fast_connection_halves_the_time(usual):
    assert 100 < usual.seconds < 106 and usual.most_steps == pytest.approx(100, abs=2) and usual.merges >= 3


@pytest.mark.soak
def test_slow_connection_adds_joining_and_leaving():
    timing = time_steps(5e6)
    assert timing.leaving_seconds > 0.25 * 20e6 / 5e6, "two bits travel each way, and fragments let both ways overlap"
    assert time_steps(5e6, fragments=1).leaving_seconds > 0.5 * 20e6 / 5e6, "one way follows the other"
    assert timing.seconds > 100 + timing.joining_seconds / 2 + timing.leaving_seconds - 2


def test_machines_that_stay_upload_no_optimizer_state():
    """It has 8 bytes for each parameter. The initial model has 4, and a merge about half a byte."""
    timing = time_steps(1e6, prefer="speed")  # otherwise, one of them would rest on this link
    assert timing.traffic.bytes_up < (4.5 + timing.merges) * 20e6


@pytest.mark.soak
def test_slow_merges_are_fewer(usual, monkeypatch):
    monkeypatch.setitem(computing._SECONDS_BY_RESULT, AggregationResult, 200e-9)
    assert time_steps(1e10).merges < usual.merges


def test_computations_wait_for_each_other():
    async def compute_twice(loop):
        clock = ComputingClock(loop, 1 / PASS_SECONDS)
        return await asyncio.gather(clock.compute(int), clock.compute(str)), clock.now()

    assert run_virtually(compute_twice) == ([0, ""], pytest.approx(2.0))
