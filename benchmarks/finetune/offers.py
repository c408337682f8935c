"""Judges the default rules: whatever number of machines a job is offered, its model must be as good, and end sooner."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from statistics import fmean, median
from typing import Final

from benchmarks.finetune.grid import FLOOR_SHARE, Series
from benchmarks.finetune.halves import HALVES
from benchmarks.finetune.rows import Rows, Trial
from benchmarks.finetune.tables import format_table, judge_seeds, name_link
from benchmarks.finetune.tasks import TASKS
from benchmarks.finetune.verdict import Verdict, average


@dataclass(frozen=True, slots=True)
class Case:
    """One job on one fleet, by the means of all its seeds.

    Attributes:
        floor_loss: One machine's loss with ``FLOOR_SHARE`` of the steps.
        floor_accuracy: Its accuracy.
    """

    trial: Trial
    mean: Verdict
    floor_loss: float
    floor_accuracy: float

    @property
    def is_below_floor(self) -> bool:
        """Whether the model is neither as good, nor a match for one machine's with fewer steps."""
        result = self.mean.result
        return not (self.mean.is_as_good or (result.loss <= self.floor_loss and result.accuracy >= self.floor_accuracy))


@dataclass(frozen=True, slots=True)
class Group:
    """Cases whose median speed-up shows that the rules still share jobs. ``is_lora`` is None for jobs of both kinds."""

    title: str
    nodes: int
    steps: range
    is_lora: bool | None
    least_speed_up: float

    def has(self, trial: Trial) -> bool:
        is_of_kind = self.is_lora in (None, TASKS[trial.task].is_lora)
        return is_of_kind and trial.nodes == self.nodes and trial.steps in self.steps


LONG_JOBS: Final = range(2500, 10**9)
GROUPS: Final = (
    Group("LoRA, 120 to 300 steps", 2, range(120, 301), True, 1.85),
    Group("whole models, 600 steps", 2, range(600, 601), False, 1.85),
    Group("2,500 steps or more", 4, LONG_JOBS, None, 3.5),
    Group("LoRA, 2,500 steps or more", 8, LONG_JOBS, True, 7.0),
)


def list_cases(grid: Sequence[Series], rows: Rows) -> Iterator[Case]:
    """Yield the cases of which all seeds are measured."""
    for series in grid:
        steps = round(FLOOR_SHARE * series.steps)
        floor = Trial(series.task, "alone", steps, TASKS[series.task].rate)
        floors = [row for seed in range(series.seeds) if (row := rows.get(replace(floor, seed=seed)))]
        for trial, seeds in judge_seeds(series, rows).items():
            if len(seeds) == len(floors) == series.seeds:
                yield Case(
                    trial, average(seeds), fmean(row.loss for row in floors), fmean(row.accuracy for row in floors)
                )


def format_offers(grid: Sequence[Series], rows: Rows) -> str:
    """Return a line for each measured case, how many cases are as good, and the median speed-ups."""
    cases = list(list_cases(grid, rows))
    head = ["job", "half", "machines", "loss alone", "loss (limit)", "accuracy (limit)", "speed-up", "the model is"]
    good = sum(case.mean.is_as_good for case in cases)
    missing = sum(len(series.fleets) for series in grid) - len(cases)
    summary = (
        f"{good} of {len(cases)} cases are as good, and {sum(case.is_below_floor for case in cases)} are worse than "
        f"one machine with {FLOOR_SHARE:.0%} of the steps. {missing} aren't measured.\n"
    )
    medians = (
        [group.title, str(group.nodes), str(len(ratios)), f"{median(ratios):.2f}", f"{group.least_speed_up:.2f}"]
        for group in GROUPS
        if (ratios := [case.mean.time_ratio for case in cases if group.has(case.trial)])
    )
    speed_ups = format_table(["jobs", "machines", "cases", "median speed-up", "target"], medians)
    return "\n".join([format_table(head, map(_describe, cases)), summary, speed_ups])


def format_fleets(grid: Sequence[Series], rows: Rows) -> str:
    """Return a line for each number of offered machines, with the speed-ups and how many models are as good."""
    cases = list(list_cases(grid, rows))

    def count_good(chosen: Sequence[Case]) -> str:
        return f"{sum(case.mean.is_as_good for case in chosen)} of {len(chosen)}" if chosen else "not measured"

    lines = []
    for nodes in sorted({case.trial.nodes for case in cases}):
        fleet = [case for case in cases if case.trial.nodes == nodes]
        speed_ups = sorted(case.mean.time_ratio for case in fleet)
        judging = [case for case in fleet if HALVES[case.trial.task] != "tuning"]
        tuning = [case for case in fleet if HALVES[case.trial.task] == "tuning"]
        spread = f"{speed_ups[0]:.1f} to {speed_ups[-1]:.1f}"
        lines.append([str(nodes), f"{median(speed_ups):.1f}", spread, count_good(judging), count_good(tuning)])
    head = [
        "machines offered",
        "median speed-up",
        "range",
        "as good: judging jobs",
        "as good: tuning jobs",
    ]
    return format_table(head, lines)


def _describe(case: Case) -> list[str]:
    trial = case.trial
    mean = case.mean
    return [
        f"{TASKS[trial.task].title}, {trial.steps:,} steps, {name_link(trial)}",
        HALVES[trial.task],
        str(trial.nodes),
        f"{mean.alone.loss:.3f}",
        f"{mean.result.loss:.3f} ({mean.most_loss:.3f})",
        f"{mean.result.accuracy:.1%} ({mean.least_accuracy:.1%})",
        f"{mean.time_ratio:.2f}",
        _name_quality(case),
    ]


def _name_quality(case: Case) -> str:
    if not case.mean.is_as_good:
        return "**far worse**" if case.is_below_floor else "**worse**"
    return "as good, but forgets more" if case.mean.forgets_more else "as good"
