"""How often simulated jobs merge, beside what link and processors allow and what ``gradientmail plan`` predicts.

python benchmarks/merge_rate.py [JOB ...]
"""

import argparse
from dataclasses import replace

from gradientmail_core import DiLoCo
from gradientmail_core.algorithms.default_codec import FORMATS
from gradientmail_core.mailbox.prices import R2, S3
from gradientmail_core.node.rounds.merge_cost import MergeCost
from gradientmail_core.tools.plan.forecast import forecast_job
from gradientmail_core.tools.plan.processor import estimate_work_seconds
from gradientmail_core.tools.plan.request import LATENCIES, PlanRequest
from tests.simulator.job_timing import JobTiming, make_job_fleet, time_job


def make_job(parameters: float, nodes: int, megabits: float, step_seconds: float, steps: int) -> PlanRequest:
    """Return a job on Cloudflare R2, with a model that was saved in bf16."""
    read, write = LATENCIES[R2]
    request = PlanRequest(round(parameters), nodes, megabits * 1e6 / 8, read, step_seconds, steps)
    return replace(request, prices=R2, dtype="BF16", write_latency=write)


JOBS = {
    "lora": make_job(10e6, 8, 50, 4.0, 480),
    "full": make_job(100e6, 4, 100, 1.0, 2000),
    "slow-link": make_job(100e6, 2, 10, 1.0, 4000),
    "slow-writes": replace(make_job(10e6, 8, 1000, 0.3, 4000), latency=0.15, write_latency=0.6),
    "1B": make_job(1e9, 8, 1000, 2.0, 800),
    "1B-s3": replace(make_job(1e9, 4, 1000, 2.0, 3000), prices=S3, latency=0.03, write_latency=None),
    "short": make_job(100e6, 8, 100, 1.0, 400),
    "8B": make_job(8e9, 2, 10_000, 10.0, 240),
}


def simulate_in_full(job: PlanRequest) -> JobTiming:
    """Simulate every step, node and fragment."""
    return time_job(replace(make_job_fleet(job, DiLoCo()), seed=1), job.steps, job.initial_bits)


def count_possible_merges(job: PlanRequest, timing: JobTiming) -> float:
    """Return how many merges would keep the link or the processor busy all the time; at most one for each step."""
    settings = DiLoCo().for_size(job.parameters)
    link_seconds = MergeCost(settings, job.parameters, job.nodes, FORMATS[0]).link_bytes / job.bandwidth
    work_seconds = estimate_work_seconds(job.parameters, job.nodes, settings.fragments)
    return min((timing.seconds - timing.joining_seconds) / max(link_seconds, work_seconds), timing.most_steps)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("jobs", nargs="*", default=list(JOBS), help=f"some of {', '.join(JOBS)} (default: all)")
    names = parser.parse_args().jobs
    if unknown := set(names) - set(JOBS):
        parser.error(f"there is no job {min(unknown)!r}")
    print(
        "| job | parameters | nodes | Mbit/s | steps | seconds | merges | of those possible | plan: seconds, merges |"
    )
    print("| --- |" + " ---: |" * 8)
    for name in names:
        job = JOBS[name]
        timing = simulate_in_full(job)
        plan = forecast_job(job)
        print(
            f"| {name} | {job.parameters / 1e6:,.0f} M | {job.nodes} | {job.bandwidth * 8e-6:,.0f} "
            f"| {job.steps:,} of {job.step_seconds:g} s | {timing.seconds:,.0f} | {timing.merges:.0f} "
            f"| {timing.merges / count_possible_merges(job, timing):.2f} "
            f"| {plan.seconds / timing.seconds - 1:+.0%}, {plan.merges / timing.merges - 1:+.0%} |",
            flush=True,
        )


if __name__ == "__main__":
    main()
