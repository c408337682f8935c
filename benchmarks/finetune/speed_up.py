"""Turns rows into times and speed-ups."""

import math
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import accumulate, pairwise
from statistics import fmean, median
from typing import Final, Literal

from benchmarks.finetune.rows import Result, Rows, Trial

# The computed times of other methods are generous: gradients and models travel in bf16, and nothing else takes time.
BITS_PER_PARAMETER: Final = 16


@dataclass(frozen=True, slots=True)
class Estimate:
    """A ``value``, or a bound for it if the loss lies outside of one machine's measured trainings."""

    value: float
    bound: Literal["", "≥", "<"] = ""

    def __str__(self) -> str:
        return f"{self.bound} {self.value:.2f}".strip()


def find_step_seconds(task: str, rows: Rows) -> float:
    """Return how long a step takes one machine: by the clock, or in processor time until that was measured."""
    alone = [(trial, result) for trial, result in rows.items() if (trial.task, trial.method) == (task, "alone")]
    clocked = [result.step_seconds for trial, result in alone if trial.timing == "clock"]
    return round(median(clocked or [result.step_seconds for _, result in alone]), 4)


def count_parameters(task: str, rows: Rows) -> int:
    return next(result.parameters for trial, result in rows.items() if trial.task == task)


def compute_bits_per_second(trial: Trial, rows: Rows) -> float:
    """Return the bandwidth at which one bit for each trained parameter takes ``trial.steps_per_bit`` steps."""
    return count_parameters(trial.task, rows) / (trial.steps_per_bit * find_step_seconds(trial.task, rows))


def collect_curve(task: str, rate: float, rows: Rows) -> dict[int, float]:
    """Return one machine's loss after complete trainings of each length, as means over the seeds."""
    losses = defaultdict[int, list[float]](list)
    for trial, result in rows.items():
        if (trial.task, trial.method, trial.rate) == (task, "alone", rate):
            losses[trial.steps].append(result.loss)
    return {steps: fmean(losses[steps]) for steps in sorted(losses)}


def find_steps_for_loss(curve: Mapping[int, float], loss: float) -> Estimate:
    """Return the steps that one machine needs for a loss, which is interpolated over the logarithm of the steps."""
    points = list(zip(curve, accumulate(curve.values(), min), strict=True))
    if not loss <= points[0][1]:
        return Estimate(points[0][0], "<")
    for (shorter, higher), (longer, lower) in pairwise(points):
        if lower <= loss <= higher and lower < higher:
            return Estimate(shorter * math.pow(longer / shorter, (higher - loss) / (higher - lower)))
    return Estimate(next(steps for steps, reached in points if reached == points[-1][1]), "≥")


def compute_duration(trial: Trial, results: Sequence[Result]) -> float:
    """Return the mean time to finish, in steps of one machine."""
    own_steps, transfer = trial.steps / trial.nodes, BITS_PER_PARAMETER * trial.steps_per_bit
    match trial.method:
        case "alone":
            return trial.steps
        case "synchronous":  # a ring all-reduce that overlaps with the step
            return own_steps * max(1.0, 2 * transfer * (trial.nodes - 1) / trial.nodes)
        case "average":  # each node uploads its model and downloads the others
            return own_steps + transfer * trial.nodes
        case _:
            return fmean(result.seconds / result.step_seconds for result in results)


def compute_speed_up(curve: Mapping[int, float], loss: float, duration: float) -> Estimate:
    """Return one machine's time for ``loss``, divided by ``duration``."""
    steps = find_steps_for_loss(curve, loss)
    return Estimate(steps.value / duration, steps.bound)
