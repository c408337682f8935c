"""The calculated plan agrees with a simulation of every step, node and fragment."""

import math
import random
from dataclasses import replace

import pytest

from benchmarks.merge_rate import make_job
from gradientmail_core import DiLoCo
from gradientmail_core.algorithms.default_codec import MAX_EXACT_PARAMETERS
from gradientmail_core.mailbox.prices import OWN_STORE, R2, S3
from gradientmail_core.tools.plan.forecast import forecast_job
from gradientmail_core.tools.plan.request import LATENCIES, USUAL_LATENCY, PlanRequest
from tests.simulator.job_timing import _JobRun, make_job_fleet
from tests.simulator.virtual_time import run_virtually

KINDS = ("fast", "slow", "unequal", "budget")
QUICK_SEEDS = (1, 2, 3, 4, 15)
TRAINING_SHARE = 0.5
"""A node with less than this share of the busiest one's steps has mostly rested or waited."""


def draw_job(seed):
    """Return a job of the seed's kind. Each merge of a fragment takes milliseconds to simulate, so jobs are short."""
    rng = random.Random(seed)

    def draw(low, high):
        return math.exp(rng.uniform(math.log(low), math.log(high)))

    kind = KINDS[seed % len(KINDS)]
    prices = S3 if kind == "budget" else rng.choice([S3, R2, OWN_STORE])
    latency, write_latency = LATENCIES.get(prices, (USUAL_LATENCY, None))
    return PlanRequest(
        parameters=round(draw(1e5, 1e8)),
        nodes=rng.choice([2, 2, 3, 4]),
        bandwidth=(draw(20, 100) if kind == "slow" else draw(300, 3000)) * 1e6 / 8,
        latency=latency,
        write_latency=write_latency,
        step_seconds=draw(0.1, 2),
        steps=round(draw(80, 800)),
        prices=prices,
        max_cost=draw(3, 20) if kind == "budget" else None,
        is_lora=rng.random() < 0.5,
        dtype=rng.choice(["F32", "BF16"]),
        trains_on_cpu=rng.random() < 0.2,
    )


def simulate(job, speeds=None):
    """Return the job's timing, and how many of its nodes have trained."""

    async def train(loop):
        run = _JobRun(loop, make_job_fleet(job, DiLoCo(max_cost=job.max_cost)), job.steps, job.initial_bits)
        if speeds is not None:
            run._step_seconds = [job.step_seconds / speed for speed in speeds]
        timing = await run.time()
        steps = [node.learner.state.local_step for node in run._launched]
        return timing, sum(count > TRAINING_SHARE * max(steps) for count in steps)

    return run_virtually(train)


def check_plan(job, speeds=None):
    plan = forecast_job(job)
    timing, training_nodes = simulate(job, speeds)
    traffic = timing.traffic
    dollars = job.prices.cost(traffic.puts + traffic.lists, traffic.gets, traffic.bytes_down)

    assert plan.paying_nodes == training_nodes
    if training_nodes == 1:  # the plan only has to advise against more
        assert plan.seconds == pytest.approx(timing.seconds, rel=0.3) and not plan.is_worth_it
        return

    # These jobs are short. The plan doesn't know their first merges, which come before the run has found its pace.
    assert plan.seconds == pytest.approx(timing.seconds, rel=0.05, abs=8)
    assert plan.merges == pytest.approx(timing.merges, rel=0.5)
    assert plan.store_dollars * job.nodes == pytest.approx(dollars, rel=0.3, abs=0.02)
    if job.parameters > MAX_EXACT_PARAMETERS:  # a smaller model's format varies between two and eight bits
        assert plan.bytes_up * training_nodes == pytest.approx(traffic.bytes_up, rel=0.5)
        assert plan.bytes_down * job.nodes == pytest.approx(traffic.bytes_down, rel=0.5)


@pytest.mark.parametrize(
    "seed", [pytest.param(seed, marks=() if seed in QUICK_SEEDS else pytest.mark.soak) for seed in range(20)]
)
def test_random_job(seed):
    job = draw_job(seed)
    if KINDS[seed % len(KINDS)] == "unequal":
        check_plan(replace(job, nodes=2), speeds=(0.75, 1.25))  # the plan is for their mean speed
    else:
        check_plan(job)


@pytest.mark.parametrize(
    ("job", "nodes"),
    [
        (make_job(100e6, 2, 100, 1.0, 60), 1),
        (make_job(1e5, 2, 100, 0.02, 1000), 2),
        (replace(make_job(1.5e6, 4, 100, 0.5, 1000), is_lora=True), 3),
        pytest.param(replace(make_job(1.5e6, 4, 100, 0.5, 1300), is_lora=True), 4, marks=pytest.mark.soak),
        pytest.param(make_job(1.5e6, 4, 300, 0.5, 3300), 3, marks=pytest.mark.soak),
    ],
    ids=["too few merges", "mostly latency", "one rests", "all train", "whole model"],
)
def test_as_many_machines_train_as_planned(job, nodes):
    assert forecast_job(job).paying_nodes == nodes
    check_plan(job)
