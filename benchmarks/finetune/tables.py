"""The benchmark's tables, in Markdown. Trials without a row are shown as missing."""

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from statistics import fmean, stdev
from typing import Final

from benchmarks.finetune.rows import Method, Result, Rows, Trial
from benchmarks.finetune.speed_up import (
    Estimate,
    collect_curve,
    compute_bits_per_second,
    compute_duration,
    compute_speed_up,
    count_parameters,
    find_step_seconds,
)
from benchmarks.finetune.study import FAST_LINK, LINKS, MIDDLE_LINK, find_best_rate, list_trials
from benchmarks.finetune.tasks import TASKS, Task

MISSING: Final = "missing"
NAMES: Final[Mapping[Method, str]] = {
    "alone": "one machine",
    "split_work": "`split_work`",
    "synchronous": "synchronous",
    "average": "one average at the end",
    "peer": "gradientmail 0.0.2",
}


@dataclass(frozen=True, slots=True)
class Figures:
    """Means over the seeds of a trial. ``seconds`` is for the duration of a step that one machine has by the clock."""

    results: Sequence[Result]
    seconds: float
    loss: float
    speed_up: Estimate


def compute_figures(task: Task, rows: Rows) -> dict[Trial, Figures | None]:
    """Return the figures of each trial of the task, with its seeds combined, and None for missing ones."""
    rate = find_best_rate(task, rows)
    if rate is None:
        return {}
    groups = defaultdict[Trial, list[Result]](list)
    for trial in list_trials(task, rows):
        for shown in _list_shown(trial):
            groups[shown].extend([rows[trial]] if trial in rows else [])
    curve, step_seconds = collect_curve(task.name, rate, rows), find_step_seconds(task.name, rows)

    def combine(trial: Trial, results: Sequence[Result]) -> Figures:
        duration, loss = compute_duration(trial, results), fmean(result.loss for result in results)
        return Figures(results, duration * step_seconds, loss, compute_speed_up(curve, loss, duration))

    return {trial: combine(trial, results) if results else None for trial, results in groups.items()}


def format_summary(rows: Rows) -> str:
    """Return the speed-up of each task with ``split_work``, and its time and loss on the fast link."""
    lines = []
    for task in TASKS.values():
        figures = compute_figures(task, rows)
        usual = (one for one in figures if one.method == "split_work" and one.steps == task.steps)
        ours = {(one.nodes, one.steps_per_bit): figures[one] for one in usual}
        alone, two = next(iter(figures.values()), None), ours.get((2, FAST_LINK))
        changes = [MISSING] * 2
        if alone and two:
            changes = [f"{alone.seconds:.0f} → {two.seconds:.0f}", f"{alone.loss:.3f} → {two.loss:.3f}"]
        speed_ups = [
            f"{found.speed_up} at {_format_megabits(task, link, rows)} Mbit/s" if found else MISSING
            for link in LINKS
            for found in [ours.get((2, link))]
        ]
        lines.append([f"{task.title}, {task.data}", *changes, *speed_ups])
    head = ["fine-tune", "seconds", "held-out loss", "speed-up, fast link", "10 times slower", "100 times slower"]
    return (
        f"{_format_table(head, lines)}\n"
        "Seconds and loss: one machine → two on the fast link. *Speed-up* is one machine's time for the same loss,\n"
        "divided by that of two. Below 1, the second one doesn't pay. The links have 0.1, 1 and 10 steps per bit, as\n"
        "for 1 B trained parameters with 1 s a step at 10 Gbit/s, 1 Gbit/s and 100 Mbit/s.\n"
    )


def format_tasks(rows: Rows) -> str:
    """Return the size, tuned learning rate and links of each task, and the hardware."""
    lines = []
    for task in TASKS.values():
        measured = [MISSING] * 4
        if rate := find_best_rate(task, rows):
            measured = [
                f"{count_parameters(task.name, rows) / 1e6:.1f} M",
                f"{rate:g}",
                f"{find_step_seconds(task.name, rows):.2f}",
                " / ".join(_format_megabits(task, link, rows) for link in LINKS),
            ]
        model = f"[{task.title}](https://huggingface.co/{task.model})"
        lines.append([model, task.data, task.trainer, f"{task.steps} × {task.batch}", *measured])
    head = ["model", "data", "trainer", "steps × batch", "trained", "learning rate", "s a step", "links, Mbit/s"]
    hardware = "; ".join(sorted({result.hardware for result in rows.values()})) or MISSING
    return f"{_format_table(head, lines)}\nHardware: {hardware}.\n"


def format_results(rows: Rows) -> str:
    """Return a table of all trials for each task."""
    head = ["machines", "steps per bit", "seconds", "held-out loss", "accuracy", "speed-up", "seeds", "time"]
    return "\n".join(
        _format_table([task.title, *head], (_format_line(task, *one) for one in compute_figures(task, rows).items()))
        for task in TASKS.values()
    )


def _list_shown(trial: Trial) -> Iterator[Trial]:
    """The lines to which a trial contributes. The loss of methods that wait for the link doesn't depend on it."""
    trial = replace(trial, seed=0)
    match trial.method:
        case "alone":
            yield replace(trial, timing="clock" if trial.steps == TASKS[trial.task].steps else "computed")
        case "synchronous":
            yield from (replace(trial, steps_per_bit=link) for link in (0.0, *LINKS))
        case "average":
            yield from (replace(trial, steps_per_bit=link) for link in (FAST_LINK, MIDDLE_LINK))
        case _:
            yield trial


def _format_line(task: Task, trial: Trial, figures: Figures | None) -> list[str]:
    is_alone = trial.method == "alone"
    name = NAMES[trial.method] + (f", {trial.steps} steps" if is_alone or trial.steps != task.steps else "")
    cells = [name, str(trial.nodes), "" if is_alone else f"{trial.steps_per_bit:g}"]
    if figures is None:
        return [*cells, MISSING, "", "", "", "0", trial.timing]
    losses = [result.loss for result in figures.results]
    is_timed = any(result.seconds for result in figures.results)
    return [
        *cells,
        f"{figures.seconds:,.0f}",
        f"{figures.loss:.3f}" + (f" ± {stdev(losses):.3f}" if len(losses) > 1 else ""),
        f"{100 * fmean(result.accuracy for result in figures.results):.1f} %",
        "" if is_alone else str(figures.speed_up),
        str(len(losses)),
        trial.timing if is_timed else "computed",
    ]


def _format_megabits(task: Task, steps_per_bit: float, rows: Rows) -> str:
    trial = Trial(task.name, "split_work", task.steps, task.first_rate, steps_per_bit=steps_per_bit)
    return f"{float(f'{compute_bits_per_second(trial, rows) / 1e6:.2g}'):g}"


def _format_table(head: Sequence[str], lines: Iterable[Sequence[str]]) -> str:
    rule = ["---", *("---:" for _ in head[1:])]
    return "".join(f"| {' | '.join(line)} |\n" for line in (head, rule, *lines))


TABLES: Final[Mapping[str, Callable[[Rows], str]]] = {
    "finetune_summary": format_summary,
    "finetune_tasks": format_tasks,
    "finetune_results": format_results,
}
