"""Formats the rows as the Markdown tables of the README and of docs/time-to-finish.md."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from statistics import fmean
from typing import Final

from benchmarks.finetune.grid import FLEETS, GRID, SEEDS, Series, list_cells, list_trials
from benchmarks.finetune.rows import Result, Rows, Trial
from benchmarks.finetune.tasks import TASKS
from benchmarks.finetune.verdict import Verdict, judge
from gradientmail_core.algorithms.job_rules import WITHOUT

METHODS: Final = {
    "split_work": "`split_work`",
    "changing": "`split_work`, a changing fleet",
    "speed": '`split_work`, `prefer="speed"`',
    "synchronous": "synchronous, free link",
    "diloco": "DiLoCo as published",
    "gossip": "`FactoredGossip`",
}
EFFECTS: Final = {"loss": "{:+.3f}", "accuracy": "{:+.1%}", "seconds": "{:+.0f} s"}
HEADLINE: Final = tuple(series for series in GRID if series.timing == "clock" and series.fleets == FLEETS)


def judge_series(series: Series, rows: Rows, seed: int = 0) -> dict[Trial, Verdict]:
    """Return the verdicts on the measured trials of several machines."""
    trials = (trial for trial in list_trials(series, rows, seed) if trial.method != "alone")
    return {trial: verdict for trial in trials if (verdict := judge(trial, rows))}


def format_summary(rows: Rows) -> str:
    """Return time and loss by the clock."""
    lines = []
    for series in HEADLINE:
        if verdicts := list(judge_series(series, rows).values()):
            results = verdicts[0].alone, *(verdict.result for verdict in verdicts)
            title = f"{TASKS[series.task].title}, {series.steps:,} steps"
            lines.append([title, *(f"{one.seconds:,.0f} s, loss {one.loss:.2f}" for one in results)])
    return _format_table(["fine-tune", "1 machine", *map(str, FLEETS)], lines)


def format_grid(rows: Rows, seed: int = 0, *, select: Callable[[Series], bool] = lambda series: True) -> str:
    """Return a line for each series, with the speed-up and the quality of each fleet."""
    lines = []
    for series in filter(select, GRID):
        verdicts = {one: found for one, found in judge_series(series, rows, seed).items() if one.method == "split_work"}
        if verdicts:
            trial, first = next(iter(verdicts.items()))
            cells = {one.nodes: _format_verdict(verdict) for one, verdict in verdicts.items()}
            lines.append(
                [*_describe(series, trial), _format_limits(first), *(cells.get(nodes, "") for nodes in FLEETS)]
            )
    return _format_table(["task", "steps", "rate", "link", "1 machine (limit)", *map(str, FLEETS)], lines)


def format_methods(rows: Rows, seed: int = 0) -> str:
    """Return the other methods beside ours."""
    lines = (
        [*_describe(series, trial), METHODS[trial.method], _format_verdict(verdict)]
        for series in GRID
        for trial, verdict in judge_series(series, rows, seed).items()
        if trial.method in series.methods
    )
    return _format_table(["task", "steps", "rate", "link", "method", f"{FLEETS[-1]} machines"], lines)


def format_whole(rows: Rows) -> str:
    """Return a line for each cell and seed of the whole models."""
    lines = []
    for trial in (replace(cell, seed=seed) for cell in list_cells() for seed in SEEDS):
        if verdict := judge(trial, rows):
            result, use = verdict.result, "confirms" if TASKS[trial.task].confirms else "decides"
            quality = _format_limits(verdict), _format_verdict(verdict), "yes" if result.warning else "no"
            lines.append([_name_cell(trial), use, str(trial.seed), *quality, f"{result.merges:.0f}", str(result.bits)])
    return _format_table(["cell", "use", "seed", "1 machine (limit)", "shared", "warned", "merges", "bits"], lines)


def format_ablation(rows: Rows) -> str:
    """Return how loss, accuracy and time change without each rule, as the mean over the seeds.

    A change is bold if it has one sign in all seeds, and exceeds the range of the seeds with all rules.
    """
    cells = [cell for cell in list_cells(ablated=True) if _read_seeds(cell, rows)]

    def format_cell(cell: Trial, rule: str) -> str:
        usual, without, texts = _read_seeds(cell, rows), _read_seeds(replace(cell, without=rule), rows), []
        for name, form in EFFECTS.items() if without else ():
            values = [getattr(one, name) for one in usual]
            changes = [getattr(one, name) - value for one, value in zip(without, values, strict=True)]
            spread, effect = max(values) - min(values), fmean(changes)
            is_noise = abs(effect) <= spread or min(changes) * max(changes) <= 0
            text = form.format(effect) if rule else form.format(spread).lstrip("+")
            texts.append(text if is_noise else f"**{text}**")
        return ", ".join(texts)

    lines = ([rule or "*range of the seeds*", *(format_cell(cell, rule) for cell in cells)] for rule in ("", *WITHOUT))
    return _format_table(["without", *map(_name_cell, cells)], (line for line in lines if any(line[1:])))


def _read_seeds(cell: Trial, rows: Rows) -> list[Result]:
    trials = [replace(cell, seed=seed) for seed in SEEDS]
    return [rows[trial] for trial in trials] if all(trial in rows for trial in trials) else []


def _name_cell(trial: Trial) -> str:
    link = f"like {trial.like}" if trial.like else f"link {trial.steps_per_bit:g}"
    return f"{TASKS[trial.task].title}: {trial.steps:,} steps on {trial.nodes}, {link}"


def _format_limits(verdict: Verdict) -> str:
    alone = verdict.alone
    return f"{alone.loss:.3f} ({verdict.most_loss:.3f}), {alone.accuracy:.1%} ({verdict.least_accuracy:.1%})"


def _describe(series: Series, trial: Trial) -> list[str]:
    rate = f"{trial.rate:.1e}".replace(".0", "").replace("e-0", "e-") + (", best" if series.has_best_rate else "")
    return [TASKS[series.task].title, f"{series.steps:,}", rate, f"{series.steps_per_bit:g}"]


def _format_verdict(verdict: Verdict) -> str:
    result, ratio = verdict.result, f"{verdict.time_ratio:.2f}"
    text = f"{f'**{ratio}**' if verdict.is_as_good else f'worse ({ratio})'}: {result.loss:.3f}, {result.accuracy:.1%}"
    if verdict.forgets_more:
        text += f"; forgets more ({result.untrained_loss:.2f} > {verdict.most_untrained_loss:.2f})"
    return text


def _format_table(head: Sequence[str], lines: Iterable[Sequence[str]]) -> str:
    return "".join(f"| {' | '.join(line)} |\n" for line in (head, ["---"] * len(head), *lines))


TABLES: Final[Mapping[str, Callable[[Rows], str]]] = {
    "finetune_summary": format_summary,
    "finetune_chosen": partial(format_grid, select=lambda one: one.timing != "clock" and not TASKS[one.task].confirms),
    "finetune_confirmed": partial(format_grid, select=lambda one: one.timing != "clock" and TASKS[one.task].confirms),
    "finetune_clock": partial(format_grid, select=lambda one: one.timing == "clock"),
    "finetune_methods": format_methods,
    "finetune_whole": format_whole,
    "finetune_ablation": format_ablation,
}
