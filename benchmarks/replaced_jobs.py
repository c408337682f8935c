"""Simulates every step of jobs that lose machines, and holds ``gradientmail plan --mtbf`` against them.

python -m benchmarks.replaced_jobs [JOB ...] [--seed 1]
"""

import argparse
import random
from dataclasses import replace

from benchmarks.merge_rate import make_job
from gradientmail_core import DiLoCo
from gradientmail_core.tools.plan.forecast import forecast_job
from gradientmail_core.tools.plan.request import PlanRequest
from tests.simulator.job_timing import JobTiming, make_job_fleet, time_job
from tests.simulator.scenario import Kill

JOBS = {
    "lora": replace(make_job(40e6, 2, 100, 10.0, 120), mtbf=400.0, dtype="F32", is_lora=True),
    "slow-link": replace(make_job(100e6, 2, 30, 4.0, 500), mtbf=1000.0),
    "long-down": replace(make_job(20e6, 2, 200, 8.0, 150), mtbf=600.0, down=200.0, dtype="F32"),
    "three": replace(make_job(1e9, 3, 1000, 20.0, 120), mtbf=1200.0, down=120.0),
    "four": replace(make_job(10e6, 4, 50, 6.0, 320), mtbf=320.0, down=30.0),
}


def simulate_losses(job: PlanRequest, seed: int) -> JobTiming:
    """Simulate a job that loses as many machines as ``job.mtbf`` gives on average, and return its timing.

    The job is cut into equal parts, and loses one machine in each. So no two machines are down at once, although a plan
    allows that. In a job on two machines, one is therefore alone for longer than planned.
    """
    assert job.mtbf is not None
    rng = random.Random(seed)
    losses = round(job.steps * job.step_seconds / job.mtbf)
    part_seconds = (job.mtbf + job.down) / job.nodes
    times = (loss * part_seconds + rng.uniform(0.1, 0.9) * (part_seconds - job.down) for loss in range(losses))
    faults = tuple(Kill(at, loss % job.nodes, job.down) for loss, at in enumerate(times))
    return time_job(replace(make_job_fleet(job, DiLoCo()), seed=seed, faults=faults), job.steps, job.initial_bits)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("jobs", nargs="*", default=list(JOBS), help=f"some of {', '.join(JOBS)} (default: all)")
    parser.add_argument("--seed", type=int, default=1)
    options = parser.parse_args()
    if unknown := set(options.jobs) - set(JOBS):
        parser.error(f"there is no job {min(unknown)!r}")
    print("| job | parameters | nodes | Mbit/s | time | merges | sent | received |\n| --- |" + " ---: |" * 7)
    for name in options.jobs:
        job = JOBS[name]
        timing = simulate_losses(job, options.seed)
        plan = forecast_job(job)
        ratios = (
            plan.seconds / timing.seconds,
            plan.merges / timing.merges,
            plan.bytes_up * job.nodes / timing.traffic.bytes_up,
            plan.bytes_down * job.nodes / timing.traffic.bytes_down,
        )
        errors = " | ".join(f"{ratio - 1:+.0%}" for ratio in ratios)
        print(f"| {name} | {job.parameters / 1e6:,.0f} M | {job.nodes} | {job.bandwidth * 8e-6:,.0f} | {errors} |")


if __name__ == "__main__":
    main()
