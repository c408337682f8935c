"""The predicted time and price of a training that several machines share."""

from dataclasses import replace
from functools import cache

import numpy as np
import pytest

from benchmarks.merge_rate import make_job, simulate_in_full
from gradientmail_core.tensors.codecs import get_codec
from gradientmail_core.tensors.encoded_fragment import encode_fragment
from gradientmail_core.tensors.zstd_compression import compress
from gradientmail_core.tools.plan.forecast import forecast_job
from gradientmail_core.tools.plan.request import INITIAL_BITS, PlanRequest

ADAPTERS = PlanRequest(parameters=40_000_000, nodes=2, bandwidth=100e6 / 8, step_seconds=2.0, steps=3000)


predict = cache(forecast_job)


def test_more_machines_finish_sooner():
    two = predict(ADAPTERS)
    four = predict(replace(ADAPTERS, nodes=4, is_lora=True))
    assert 3000 < two.seconds < 3100 and 1500 < four.seconds < 1650
    assert 1.6 < two.speed_up < 2 < four.speed_up < 4


def test_slow_processor_takes_more_of_the_training():
    fast = PlanRequest(80_000_000, 2, bandwidth=5e6, step_seconds=2.0, steps=160, trains_on_cpu=True)
    assert 160 < predict(fast).seconds < predict(replace(fast, slowdown=5.0)).seconds / 1.1


@pytest.mark.slow
@pytest.mark.parametrize(
    "job",
    [
        pytest.param(
            PlanRequest(10**9, 2, bandwidth=125e6, step_seconds=2.0, steps=3000, trains_on_cpu=True, slowdown=3.0),
            marks=pytest.mark.soak,
        ),
        pytest.param(replace(ADAPTERS, parameters=250_000_000, steps=5000), marks=pytest.mark.soak),
        make_job(1e6, 2, 100, 3.0, 1000),
    ],
    ids=["processor", "link and budget", "growing interval"],
)
@pytest.mark.soak
def test_long_jobs_agree_with_a_simulation_of_all_steps(job):
    short = predict(job)
    whole = simulate_in_full(job)
    dollars = job.prices.cost(whole.traffic.puts + whole.traffic.lists, whole.traffic.gets, whole.traffic.bytes_down)
    assert short.seconds == pytest.approx(whole.seconds, rel=0.05 if job.trains_on_cpu else 0.02)
    assert short.merges == pytest.approx(whole.merges, rel=0.2)
    assert short.store_dollars == pytest.approx(dollars / job.nodes, rel=0.3)


def test_slow_writes_make_merges_rarer():
    job = make_job(1e6, 2, 1000, 0.3, 200)
    assert predict(replace(job, write_latency=0.6)).merges < 0.7 * predict(job).merges


@pytest.mark.parametrize("steps", [1, 50])
def test_short_training_of_a_large_model_is_slower_than_alone(steps):
    short = predict(replace(ADAPTERS, parameters=10**9, steps=steps))
    assert short.seconds > short.alone_seconds and short.speed_up < 1 and not short.is_worth_it


def test_crashes_take_time():
    assert predict(replace(ADAPTERS, mtbf=300.0)).seconds > 1.1 * predict(ADAPTERS).seconds


def test_replacements_download_the_model():
    spot = predict(replace(ADAPTERS, mtbf=300.0))
    added = (spot.bytes_down - predict(ADAPTERS).bytes_down) / spot.replacements
    assert 2 < added / ADAPTERS.parameters < 6
    loading_seconds = spot.replacement.bytes_down / ADAPTERS.bandwidth
    assert spot.seconds / spot.replacements == pytest.approx(300 + ADAPTERS.down + loading_seconds)


def test_machine_does_not_merge_while_its_partner_is_down():
    job = PlanRequest(5_000_000, 2, bandwidth=5e6, step_seconds=10.0, steps=30, mtbf=300.0, down=150.0)
    assert predict(job).merges == pytest.approx(2 / 3 * predict(replace(job, mtbf=None)).merges, rel=0.05)


@pytest.mark.parametrize(("dtype", "mask"), [("F32", 0xFFFFFFFF), ("BF16", 0xFFFF0000)])
def test_copies_count_with_their_compressed_size(dtype, mask):
    rng = np.random.default_rng(0)
    weights = (rng.standard_normal(2**16, np.float32).view(np.uint32) & np.uint32(mask)).view(np.float32)
    for _ in range(30):
        change = 1e-3 * rng.standard_normal(weights.size, np.float32)
        encode_fragment(get_codec("INT2"), change).read(0, change.size, change)
        weights += change
    share = compress(weights.tobytes(), 4).nbytes / weights.nbytes
    assert replace(ADAPTERS, dtype=dtype).copy_share == pytest.approx(share, rel=0.05)
    assert replace(ADAPTERS, dtype=dtype, bandwidth=1e9).copy_share == 1


def test_initial_model_takes_the_time_of_its_stored_bytes(monkeypatch):
    slow = PlanRequest(parameters=8_000_000, nodes=2, bandwidth=1e5, steps=20)
    plain = predict(slow)
    adapters = predict(replace(slow, dtype="BF16", is_lora=True))
    assert adapters.seconds < 0.8 * plain.seconds  # their upload hides behind the merges
    monkeypatch.setitem(INITIAL_BITS, "F32", INITIAL_BITS["F32"] + 24)
    added_bytes = 3 * slow.parameters
    assert forecast_job(slow).seconds - plain.seconds == pytest.approx(added_bytes / 2 / slow.bandwidth, rel=0.2)


def test_rates_are_those_of_all_machines():
    many = predict(replace(make_job(40e6, 32, 200, 4.0, 27_000), is_lora=True))
    middle = many.rhythms[0]
    delta_bytes = 40e6 * 2.125 / 8
    assert (many.paying_nodes, middle.interval) == (32, 27_000 // 100 // 32)
    assert middle.bytes_down == pytest.approx(2 * delta_bytes * 31 / 32 * 86_400 / (4.0 * middle.interval))
