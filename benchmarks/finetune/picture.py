"""Draws time and loss of a few whole models: ``python -m benchmarks.finetune.picture``."""

from pathlib import Path
from typing import Final

import matplotlib
from matplotlib.figure import Figure

from benchmarks.finetune.grid import UNSEEN
from benchmarks.finetune.rows import Rows, read_rows
from benchmarks.finetune.tables import judge_seeds
from benchmarks.finetune.tasks import TASKS
from benchmarks.finetune.verdict import average

PICTURE: Final = Path(__file__).parents[2] / "docs" / "pictures" / "time-to-finish.svg"
HEADLINE: Final = [series for series in UNSEEN if series.task in ("unseen-gpt2", "unseen-gaps", "unseen-questions")]
GREY, BLUE = "#777777", "#0072B2"


def draw(rows: Rows, path: Path = PICTURE) -> None:
    """Write one panel for each job to ``path``, with a bar for each number of machines."""
    figure = Figure(figsize=(10.5, 2.4), layout="constrained")
    for axes, series in zip(figure.subplots(1, len(HEADLINE)), HEADLINE, strict=True):
        verdicts = {trial: average(seeds) for trial, seeds in judge_seeds(series, rows).items()}
        results = {"1 machine": next(iter(verdicts.values())).alone} if verdicts else {}
        results |= {f"{trial.nodes} offered": verdict.result for trial, verdict in verdicts.items()}
        bars = axes.barh(
            list(results), [result.seconds for result in results.values()], color=[GREY] + [BLUE] * len(verdicts)
        )
        axes.bar_label(bars, [f"loss {result.loss:.2f}" for result in results.values()], padding=4, fontsize=9)
        axes.set_title(f"{TASKS[series.task].title}, {series.steps:,} steps", fontsize=10)
        axes.set_xlabel("simulated seconds to finish", fontsize=9)
        axes.invert_yaxis()
        axes.margins(x=0.45)
        axes.tick_params(labelsize=9)
        axes.spines[["top", "right"]].set_visible(False)
    with matplotlib.rc_context({"svg.hashsalt": "", "svg.fonttype": "none"}):
        figure.savefig(path, metadata={"Date": None, "Creator": None} if path.suffix == ".svg" else None)


if __name__ == "__main__":
    draw(read_rows())
