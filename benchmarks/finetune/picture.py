"""Draws each task's held-out loss against the time to finish: ``python -m benchmarks.finetune.picture``."""

from collections.abc import Mapping
from pathlib import Path
from typing import Final

import matplotlib
from matplotlib.artist import Artist
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.ticker import LogLocator, NullFormatter, StrMethodFormatter

from benchmarks.finetune.rows import Rows, read_rows
from benchmarks.finetune.study import FAST_LINK, MIDDLE_LINK, SLOW_LINK
from benchmarks.finetune.tables import compute_figures
from benchmarks.finetune.tasks import TASKS, Task

PICTURE: Final = Path(__file__).parents[2] / "docs" / "pictures" / "time-to-finish.svg"
# Colors by Okabe and Ito, which people with any color vision can tell apart.
GREY, PALE_GREEN = "#555555", "#E3F4EE"
STYLES: Final[Mapping[tuple[int, float], tuple[str, str, str]]] = {
    (2, FAST_LINK): ("2 machines, 0.1 steps per bit", "o", "#0072B2"),
    (2, MIDDLE_LINK): ("2 machines, 1 step per bit", "o", "#E69F00"),
    (2, SLOW_LINK): ("2 machines, 10 steps per bit", "o", "#D55E00"),
    (4, FAST_LINK): ("4 machines, 0.1 steps per bit", "s", "#0072B2"),
}


def draw(rows: Rows, path: Path = PICTURE) -> None:
    """Write one panel for each task to ``path``."""
    figure = Figure(figsize=(8.0, 5.6), layout="constrained")
    legend: dict[str, Artist] = {}
    for axes, task in zip(figure.subplots(2, 2).flat, TASKS.values(), strict=True):
        _draw_task(axes, task, rows)
        handles, labels = axes.get_legend_handles_labels()
        legend |= dict(zip(labels, handles, strict=True))
    figure.legend(handles=list(legend.values()), loc="outside upper center", ncols=3, frameon=False, fontsize=9)
    figure.supxlabel("seconds to finish", fontsize=10)
    figure.supylabel("held-out loss", fontsize=10)
    with matplotlib.rc_context({"svg.hashsalt": "", "svg.fonttype": "none"}):
        figure.savefig(path, metadata={"Date": None, "Creator": None} if path.suffix == ".svg" else None)


def _draw_task(axes: Axes, task: Task, rows: Rows) -> None:
    figures = {trial: found for trial, found in compute_figures(task, rows).items() if found}
    axes.set_title(f"{task.title}, {task.data}", fontsize=10)
    if not figures:
        return
    alone = sorted((found.seconds, found.loss) for trial, found in figures.items() if trial.method == "alone")
    seconds, losses = zip(*alone, strict=True)
    axes.plot(seconds, losses, ".-", color=GREY, label="one machine, trainings of several lengths")
    for trial, found in figures.items():
        is_usual = trial.method == "split_work" and trial.steps == TASKS[trial.task].steps
        if is_usual and (style := STYLES.get((trial.nodes, trial.steps_per_bit))):
            label, marker, color = style
            axes.plot(found.seconds, found.loss, marker, color=color, markersize=7, label=label)
    bottom, top = axes.get_ylim()
    axes.fill_between(seconds, bottom, losses, color=PALE_GREEN, label="sooner than one machine")
    axes.set(xscale="log", ylim=(bottom, top))
    axes.xaxis.set_major_locator(LogLocator(subs=(1, 2, 5)))
    axes.xaxis.set_major_formatter(StrMethodFormatter("{x:g}"))
    axes.xaxis.set_minor_formatter(NullFormatter())
    axes.tick_params(labelsize=9)
    axes.spines[["top", "right"]].set_visible(False)


if __name__ == "__main__":
    draw(read_rows())
