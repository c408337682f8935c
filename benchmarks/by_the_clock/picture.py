"""Draws GradientMail beside the best peer."""

from pathlib import Path
from typing import Final

import matplotlib
from matplotlib.figure import Figure
from matplotlib.patches import Patch

from benchmarks.by_the_clock.comparison import Entry, list_comparisons
from benchmarks.by_the_clock.grid import FLEETS, LINKS, WORKLOADS
from benchmarks.by_the_clock.rows import Rows

PICTURE: Final = Path(__file__).parents[2] / "docs" / "pictures" / "by-the-clock.svg"
GREY: Final = "#777777"
BLUE: Final = "#0072B2"
BAR_HEIGHT: Final = 0.38


def draw(rows: Rows, fleet: str, path: Path = PICTURE) -> None:
    """Write one panel for each workload to ``path``, with two bars for each link that has rows."""
    comparisons = [comparison for comparison in list_comparisons(rows) if comparison.fleet == fleet]
    links = sorted({comparison.link for comparison in comparisons})
    figure = Figure(figsize=(10.5, 1.2 + 0.6 * len(links)), layout="constrained")
    workloads = {comparison.workload: WORKLOADS[comparison.workload] for comparison in comparisons}
    (panels,) = figure.subplots(1, len(workloads), sharex=True, sharey=True, squeeze=False)
    for axes, (name, workload) in zip(panels, workloads.items(), strict=True):
        for comparison in (comparison for comparison in comparisons if comparison.workload == name):
            middle = links.index(comparison.link)
            for entry, side, color in ((comparison.ours, -0.5, BLUE), (comparison.best_peer, 0.5, GREY)):
                if entry:
                    bars = axes.barh(middle + side * BAR_HEIGHT, entry.times_as_fast, BAR_HEIGHT, color=color)
                    axes.bar_label(bars, [_label(entry)], padding=4, fontsize=8)
        axes.axvline(1, color="black", linewidth=0.6, zorder=0)
        axes.set_title(workload.title, fontsize=10)
        axes.set_xlabel("times as fast as one machine", fontsize=9)
        axes.set_xlim(0, 1.75 * sum(FLEETS[fleet]))  # with room for the labels
        axes.set_xticks(range(len(FLEETS[fleet]) + 1))
        axes.set_ylim(len(links) - 0.5, -0.5)
        axes.set_yticks(range(len(links)), [LINKS[link] for link in links])
        axes.tick_params(labelsize=9)
        axes.spines[["top", "right"]].set_visible(False)
    keys = [Patch(color=BLUE, label="GradientMail"), Patch(color=GREY, label="fastest peer whose model is as good")]
    figure.legend(handles=keys, loc="outside lower center", ncols=2, frameon=False, fontsize=9)
    with matplotlib.rc_context({"svg.hashsalt": "", "svg.fonttype": "none"}):
        figure.savefig(path, metadata={"Date": None, "Creator": None} if path.suffix == ".svg" else None)


def _label(entry: Entry) -> str:
    name = f" {entry.method.title}" if entry.method.is_peer else ""
    note = {True: "", False: " (worse model)", None: " (not judged)"}[entry.is_as_good]
    return f"{entry.times_as_fast:.2f}{name}{note}"
