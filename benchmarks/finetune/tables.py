"""Formats the rows of the cut models and of the ablations as Markdown tables."""

from collections.abc import Iterable, Sequence
from dataclasses import replace
from statistics import fmean
from typing import Final

from benchmarks.finetune.grid import ABLATIONS, FLEETS, GRID, SEEDS, Series, list_trials
from benchmarks.finetune.rows import Result, Rows, Trial
from benchmarks.finetune.tasks import TASKS
from benchmarks.finetune.verdict import Verdict, judge

METHODS: Final = {
    "split_work": "`split_work`",
    "changing": "`split_work`, a changing fleet",
    "speed": '`split_work`, `prefer="speed"`',
    "synchronous": "synchronous, free link",
    "diloco": "DiLoCo as published",
    "gossip": "`FactoredGossip`",
}
EFFECTS: Final = {"loss": "{:+.3f}", "accuracy": "{:+.1%}", "seconds": "{:+.0f}", "merges": "{:+.0f}"}


def judge_series(series: Series, rows: Rows, seed: int = 0) -> dict[Trial, Verdict]:
    """Return the verdicts on the measured trials of several machines."""
    trials = (trial for trial in list_trials(series, rows, seed) if trial.method != "alone")
    return {trial: verdict for trial in trials if (verdict := judge(trial, rows))}


def judge_seeds(series: Series, rows: Rows) -> dict[Trial, list[Verdict]]:
    """Return the verdicts on all measured seeds of a series, grouped by the trial with seed 0."""
    cells: dict[Trial, list[Verdict]] = {}
    for seed in range(series.seeds):
        for trial, verdict in judge_series(series, rows, seed).items():
            cells.setdefault(replace(trial, seed=0), []).append(verdict)
    return cells


def format_grid(rows: Rows, seed: int = 0) -> str:
    """Return a line for each series, with the speed-up and the quality of each fleet."""
    lines = []
    for series in GRID:
        verdicts = {
            trial: verdict
            for trial, verdict in judge_series(series, rows, seed).items()
            if trial.method == "split_work"
        }
        if verdicts:
            trial, first = next(iter(verdicts.items()))
            cells = {trial.nodes: _format_verdict(verdict) for trial, verdict in verdicts.items()}
            lines.append(
                [*_describe(series, trial), _format_limits(first), *(cells.get(nodes, "") for nodes in FLEETS)]
            )
    return format_table(["task", "steps", "rate", "link", "1 machine (limit)", *map(str, FLEETS)], lines)


def format_methods(rows: Rows, seed: int = 0) -> str:
    """Return a table with a line for each further method of a series, such as synchronous training or gossip."""
    lines = (
        [*_describe(series, trial), METHODS[trial.method], _format_verdict(verdict)]
        for series in GRID
        for trial, verdict in judge_series(series, rows, seed).items()
        if trial.method in series.methods
    )
    return format_table(["task", "steps", "rate", "link", "method", f"{FLEETS[-1]} machines"], lines)


def format_ablation(rows: Rows) -> str:
    """Return how each figure changes without each rule, as the mean over the seeds.

    A change is bold if it has one sign in all seeds, and exceeds the range of the seeds with all rules.
    """

    def format_changes(baseline: Sequence[Result], without: Sequence[Result]) -> Iterable[str]:
        for name, form in EFFECTS.items():
            values = [getattr(result, name) for result in baseline]
            changes = [getattr(result, name) - value for result, value in zip(without, values, strict=True)]
            spread = max(values) - min(values)
            effect = fmean(changes)
            is_noise = abs(effect) <= spread or min(changes) * max(changes) <= 0
            text = form.format(spread).replace("+", "range ") if without is baseline else form.format(effect)
            yield text if is_noise else f"**{text}**"

    lines = []
    for cell, rules in ABLATIONS.items():
        if baseline := _read_seeds(cell, rows):
            lines.append([f"*{_name_cell(cell)}*", *format_changes(baseline, baseline)])
            results = ((rule, _read_seeds(replace(cell, without=rule), rows)) for rule in rules)
            lines += ([f"`{rule}`", *format_changes(baseline, without)] for rule, without in results if without)
    return format_table(["*job*, or rule", *EFFECTS], lines)


def _read_seeds(cell: Trial, rows: Rows) -> list[Result]:
    trials = [replace(cell, seed=seed) for seed in SEEDS]
    return [rows[trial] for trial in trials] if all(trial in rows for trial in trials) else []


def name_link(trial: Trial) -> str:
    return f"like {trial.like}" if trial.like else f"link {trial.steps_per_bit:g}"


def _name_cell(trial: Trial) -> str:
    fleet = f"{trial.nodes}" + " unequal machines" * (trial.method == "unequal")
    return f"{TASKS[trial.task].title}: {trial.steps:,} steps on {fleet}, {name_link(trial)}"


def _format_limits(verdict: Verdict) -> str:
    alone = verdict.alone
    return f"{alone.loss:.3f} ({verdict.most_loss:.3f}), {alone.accuracy:.1%} ({verdict.least_accuracy:.1%})"


def _describe(series: Series, trial: Trial) -> list[str]:
    rate = f"{trial.rate:.1e}".replace(".0", "").replace("e-0", "e-") + (", best" if series.has_best_rate else "")
    return [TASKS[series.task].title, f"{series.steps:,}", rate, f"{series.steps_per_bit:g}"]


def _format_verdict(verdict: Verdict) -> str:
    result = verdict.result
    ratio = f"{verdict.time_ratio:.2f}"
    text = f"{f'**{ratio}**' if verdict.is_as_good else f'worse ({ratio})'}: {result.loss:.3f}, {result.accuracy:.1%}"
    if verdict.forgets_more:
        text += f"; forgets more ({result.untrained_loss:.3f} > {verdict.most_untrained_loss:.3f})"
    return text


def format_table(head: Sequence[str], lines: Iterable[Sequence[str]]) -> str:
    return "".join(f"| {' | '.join(line)} |\n" for line in (head, ["---"] * len(head), *lines))
