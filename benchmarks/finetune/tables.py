"""Formats the rows as the Markdown tables of README.md, docs/results.md and benchmarks/README.md."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from statistics import fmean, median
from typing import Final, TypeAlias

from benchmarks.finetune.grid import ABLATIONS, FLEETS, GRID, SEEDS, WHOLE_GRID, Series, list_pairs, list_trials
from benchmarks.finetune.halves import HALVES
from benchmarks.finetune.rows import Result, Rows, Trial
from benchmarks.finetune.targets import find_least_speed_up, list_misses
from benchmarks.finetune.tasks import BERT, PYTHIA, TASKS
from benchmarks.finetune.verdict import Verdict, average, judge

Line: TypeAlias = tuple[str, ...]

METHODS: Final = {
    "split_work": "`split_work`",
    "changing": "`split_work`, a changing fleet",
    "speed": '`split_work`, `prefer="speed"`',
    "synchronous": "synchronous, free link",
    "diloco": "DiLoCo as published",
    "gossip": "`FactoredGossip`",
}
EFFECTS: Final = {"loss": "{:+.3f}", "accuracy": "{:+.1%}", "seconds": "{:+.0f}", "merges": "{:+.0f}"}
HEADLINE: Final = WHOLE_GRID[1:4]
SIZES: Final = {PYTHIA: "14 M", BERT: "4.4 M"}
"""The parameters of the headline's models as published, before their unused tokens are dropped."""
SEED_FIGURES: Final[Mapping[str, Callable[[Verdict], str]]] = {
    "loss alone": lambda verdict: f"{verdict.alone.loss:.3f}",
    "loss (limit)": lambda verdict: f"{verdict.result.loss:.3f} ({verdict.most_loss:.3f})",
    "accuracy (limit)": lambda verdict: f"{verdict.result.accuracy:.1%} ({verdict.least_accuracy:.1%})",
    "as good": lambda verdict: "good" if verdict.is_as_good else "worse",
    "merges": lambda verdict: f"{verdict.result.merges:.1f}",
    "moved / alone": lambda verdict: "?" if verdict.moved_ratio is None else f"{verdict.moved_ratio:.2f}",
    "speed-up": lambda verdict: f"{verdict.time_ratio:.2f}",
}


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


def format_summary(rows: Rows) -> str:
    """Return speed-up and loss of a few whole models."""
    lines = []
    for series in HEADLINE:
        task = TASKS[series.task]
        job = [task.title, SIZES[task.model], str(task.batch), f"{series.steps:,}"]
        for trial, seeds in judge_seeds(series, rows).items():
            mean = average(seeds)
            losses = f"{mean.alone.loss:.3f}", f"{mean.result.loss:.3f}"
            lines.append([*job, str(trial.nodes), f"{mean.time_ratio:.1f}", *losses, _name_quality(seeds)])
            job = [""] * len(job)
    figures = ["simulated speed-up", "loss alone", "loss shared", "the model is"]
    return format_table(["job", "parameters", "batch", "steps", "machines", *figures], lines)


def format_fleets(rows: Rows) -> str:
    """Return a line for each number of machines, with the speed-ups and how many of the whole models are as good."""
    cells = {
        trial: seeds for series in (*WHOLE_GRID, *list_pairs()) for trial, seeds in judge_seeds(series, rows).items()
    }
    lines = []
    for nodes in sorted({trial.nodes for trial in cells}):
        means = [average(seeds) for trial, seeds in cells.items() if trial.nodes == nodes]
        speed_ups = sorted(mean.time_ratio for mean in means)
        spread = f"{speed_ups[0]:.1f} to {speed_ups[-1]:.1f}" if len(means) > 1 else ""
        good = sum(mean.is_as_good for mean in means)
        lines.append([str(nodes), f"{median(speed_ups):.1f}", spread, f"{good} of {len(means)}"])
    return format_table(["machines", "median speed-up", "range", "cases that are as good"], lines)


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


def format_pairs(rows: Rows) -> str:
    """Return a line for each job of the whole models, with its means on two machines."""
    lines = []
    for trial, seeds in (cell for series in list_pairs() for cell in judge_seeds(series, rows).items()):
        mean = average(seeds)
        task = TASKS[trial.task]
        job = f"{task.title}, {trial.steps:,} steps{' †' if task.confirms else ''}, {_name_link(trial)}"
        losses = (f"{loss:.3f}" for loss in (mean.alone.loss, mean.most_loss, mean.result.loss))
        accuracies = (
            f"{accuracy:.1%}" for accuracy in (mean.alone.accuracy, mean.least_accuracy, mean.result.accuracy)
        )
        lines.append([job, *losses, *accuracies, f"{mean.time_ratio:.2f}", *_name_verdicts(seeds)])
    figures = ["loss alone", "limit", "on 2", "accuracy alone", "limit", "on 2", "speed-up"]
    return format_table(["job", *figures, "forgets more by", "mean", "each seed"], lines)


def format_whole(rows: Rows) -> str:
    """Return a table of the whole models on more than two machines, with means over the seeds.

    Each job begins with one machine's figures and the limits for the same seeds. A line for each fleet follows.
    """
    jobs: dict[tuple[Line, Line], list[Line]] = {}
    for trial, seeds in (cell for series in WHOLE_GRID for cell in judge_seeds(series, rows).items()):
        if trial.nodes == 2:
            continue
        mean = average(seeds)
        task = TASKS[trial.task]
        title = f"**{task.title}, {trial.steps:,} steps**{' †' if task.confirms else ''}"
        alone = (title, f"{mean.alone.loss:.3f}", f"{mean.alone.accuracy:.1%}")
        limit = ("limit", f"{mean.most_loss:.3f}", f"{mean.least_accuracy:.1%}")
        jobs.setdefault((alone, limit), []).append(_format_fleet(trial, seeds))
    head = ["job", "loss", "accuracy", "speed-up", "merges", "forgets more by", "mean", "each seed"]
    lines = (line for job, fleets in jobs.items() for line in (*job, *fleets))
    return format_table(head, ([*line, *[""] * (len(head) - len(line))] for line in lines))


def format_targets(grid: Sequence[Series], rows: Rows) -> str:
    """Return a line for each series, with the figures of each seed, and then how many series meet their target.

    Each series has a single fleet. One without rows is listed too, and misses its target.
    """
    lines = []
    commits = set[str]()
    met = 0
    for series in grid:
        seeds = [verdict for cell in judge_seeds(series, rows).values() for verdict in cell]
        misses = list_misses(series, seeds)
        met += not misses
        commits.update(verdict.result.commit for verdict in seeds)
        job = [series.task, HALVES[series.task], f"{series.steps:,}", str(series.fleets[0])]
        figures = ("; ".join(map(format_figure, seeds)) for format_figure in SEED_FIGURES.values())
        outcome = f"**{', '.join(misses)}**" if misses else "met"
        lines.append([*job, *figures, f"{find_least_speed_up(series):.2f}", outcome])
    table = format_table(["task", "half", "steps", "machines", *SEED_FIGURES, "least speed-up", "target"], lines)
    measured = f" Measured at {', '.join(sorted(commits))}." if any(commits) else ""
    return f"{table}\n{met} of {len(grid)} jobs meet their target.{measured}\n"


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


def _format_fleet(trial: Trial, seeds: Sequence[Verdict]) -> Line:
    mean = average(seeds)
    return (
        f"on {trial.nodes}, {_name_link(trial)}",
        f"{mean.result.loss:.3f}",
        f"{mean.result.accuracy:.1%}",
        f"{mean.time_ratio:.2f}",
        f"{mean.result.merges:.0f}",
        *_name_verdicts(seeds),
    )


def _name_verdicts(seeds: Sequence[Verdict]) -> Line:
    mean = average(seeds)
    forgotten = (mean.result.untrained_loss or 0.0) - (mean.most_untrained_loss or 0.0)
    by_seed = ("good" if verdict.is_as_good else "worse" for verdict in seeds)
    return (
        f"{forgotten:.3f}" if mean.forgets_more else "",
        "good" if mean.is_as_good else "**worse**",
        "; ".join(by_seed),
    )


def _name_quality(seeds: Sequence[Verdict]) -> str:
    if not average(seeds).is_as_good:
        return "**worse**"
    worse = sum(not verdict.is_as_good for verdict in seeds)
    return f"worse in {worse} of {len(seeds)} seeds" if worse else "as good"


def _name_link(trial: Trial) -> str:
    return f"like {trial.like}" if trial.like else f"link {trial.steps_per_bit:g}"


def _name_cell(trial: Trial) -> str:
    fleet = f"{trial.nodes}" + " unequal machines" * (trial.method == "unequal")
    return f"{TASKS[trial.task].title}: {trial.steps:,} steps on {fleet}, {_name_link(trial)}"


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


TABLES: Final[Mapping[str, Callable[[Rows], str]]] = {
    "finetune_summary": format_summary,
    "finetune_fleets": format_fleets,
    "finetune_pairs": format_pairs,
    "finetune_whole": format_whole,
    "finetune_ablation": format_ablation,
}
