"""Compares what ``gradientmail plan`` predicts with the measured rows of ``split_work``.

    python -m benchmarks.finetune.plan_errors [--rows FILE]

Each plan gets what a user would type: the trained parameters, the nodes, the link, the steps and their duration on one
machine, ``--dtype`` and ``--lora``, and ``--cpu`` for rows by the clock. Exits with 1 if a time is off by more than
20 %, or if a plan recommends machines that were slower than one.
"""

import argparse
import sys
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from statistics import fmean
from typing import Final

from benchmarks.finetune.link import ROUND_TRIP_SECONDS
from benchmarks.finetune.rows import ROWS, Result, Rows, Trial, read_rows
from benchmarks.finetune.speed_up import (
    Estimate,
    collect_curve,
    compute_duration,
    compute_speed_up,
)
from gradientmail_core.mailbox.prices import OWN_STORE
from gradientmail_core.sim.forecast import Forecast, forecast_job, make_steady_request
from gradientmail_core.sim.settings_search import PlanRequest, simulate_default

TOLERANCE: Final = 0.2
HEADER: Final = (
    "| task | steps | nodes | steps per bit | seconds | planned | error | speed-up | planned | worth it |",
    "|---|--:|--:|--:|--:|--:|--:|--:|--:|---|",
)


@dataclass(frozen=True, slots=True)
class Comparison:
    """A trial's ``forecast``, beside its ``seconds`` and ``speed_up`` as means over the seeds."""

    trial: Trial
    forecast: Forecast
    seconds: float
    speed_up: Estimate

    @property
    def error(self) -> float:
        return self.forecast.seconds / self.seconds - 1

    @property
    def is_wrong(self) -> bool:
        return abs(self.error) > TOLERANCE or (self.speed_up.value < 1 and self.forecast.is_worth_it)

    def __str__(self) -> str:
        trial, forecast = self.trial, self.forecast
        return (
            f"| {trial.task} | {trial.steps} | {trial.nodes} | {trial.steps_per_bit:g} | {self.seconds:.1f} | "
            f"{forecast.seconds:.1f} | {self.error:+.0%} | {self.speed_up} | {forecast.speed_up:.2f} | "
            f"{'yes' if forecast.is_worth_it else 'no'} |"
        )


def make_request(trial: Trial, result: Result, rows: Rows) -> PlanRequest:
    """Return the arguments of ``gradientmail plan`` for a row."""
    is_lora = trial.task == "lora"  # its adapters are made in the precision of the frozen model
    return PlanRequest(
        parameters=result.parameters,
        nodes=trial.nodes,
        bandwidth=result.parameters / (trial.steps_per_bit * result.step_seconds) / 8,  # one machine may be timed later
        latency=ROUND_TRIP_SECONDS,
        step_seconds=result.step_seconds,
        steps=trial.steps,
        prices=OWN_STORE,
        trains_on_cpu=trial.timing != "virtual",
        dtype="BF16" if is_lora and result.hardware.endswith("bf16") else "F32",
        is_lora=is_lora,
        slowdown=1.0 if trial.timing == "virtual" else result.slowdown,
    )


def compare(rows: Rows) -> Iterator[Comparison]:
    """Yield a comparison for each trial with ``split_work``."""
    seeds = defaultdict[Trial, list[Result]](list)
    for trial, result in rows.items():
        if trial.method == "split_work":
            seeds[replace(trial, seed=0)].append(result)
    for trial in sorted(seeds, key=lambda trial: (trial.nodes, trial.steps_per_bit, trial.task, trial.steps)):
        results, request = seeds[trial], make_request(trial, seeds[trial][0], rows)
        curve, loss = collect_curve(trial.task, trial.rate, rows), fmean(result.loss for result in results)
        yield Comparison(
            trial,
            forecast_job(request, simulate_default(make_steady_request(request))),
            fmean(result.seconds for result in results),
            compute_speed_up(curve, loss, compute_duration(trial, results)),
        )


def main(arguments: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rows", type=Path, default=ROWS, help="the measured rows")
    path = parser.parse_args(arguments).rows
    rows = read_rows(path)
    if not any(trial.method == "split_work" for trial in rows):
        parser.error(f"{path} has no row of split_work")
    print(*HEADER, sep="\n")
    is_wrong = False
    for comparison in compare(rows):
        print(comparison, flush=True)
        is_wrong |= comparison.is_wrong
    return int(is_wrong)


if __name__ == "__main__":
    sys.exit(main())
