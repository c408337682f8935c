"""Formats the rows as the Markdown tables of the README and of docs/time-to-finish.md."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import Final

from benchmarks.finetune.grid import FLEETS, GRID, Series, list_trials
from benchmarks.finetune.rows import Rows, Trial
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
            alone = f"{first.alone.loss:.3f} ({first.most_loss:.3f}), "
            alone += f"{first.alone.accuracy:.1%} ({first.least_accuracy:.1%})"
            lines.append([*_describe(series, trial), alone, *(cells.get(nodes, "") for nodes in FLEETS)])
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
}
