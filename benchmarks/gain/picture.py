"""Draws how much other machines are worth."""

from dataclasses import replace
from pathlib import Path
from statistics import median

import matplotlib as mpl
from matplotlib.figure import Figure

from benchmarks.gain.studies import COMBINATIONS, NODES, Loss, compute_worth

# Colors by Okabe and Ito, which people with any color vision can tell apart.
BLUE, ORANGE, GREY = "#0072B2", "#D55E00", "#777777"


def draw_worth(loss: Loss, path: Path) -> None:
    """Write a picture of how many times the steps one machine needs for the loss of several."""
    sizes = {nodes: [replace(training, nodes=nodes) for training in COMBINATIONS] for nodes in NODES}
    merged = {nodes: [compute_worth(loss, each) for each in sizes[nodes]] for nodes in NODES}
    synchronous = {nodes: [compute_worth(loss, each.synchronous) for each in sizes[nodes]] for nodes in NODES}
    figure = Figure(figsize=(6.4, 4.0), layout="constrained")
    axes = figure.subplots()
    machines = [1, *merged]
    axes.plot(machines, machines, ":", color=GREY, lw=1.2, label="as if all steps were made one after the other")
    for values, color, style, shift, label in (
        (synchronous, ORANGE, "--", 0.08, "synchronous training on a fast network"),
        (merged, BLUE, "-", -0.08, "GradientMail"),
    ):
        medians = [1.0, *(median(trainings) for trainings in values.values())]
        axes.plot(machines, medians, style, color=color, lw=2.0, label=label)
        for number, trainings in values.items():
            axes.plot([number + shift] * len(trainings), trainings, "o", color=color, ms=4, alpha=0.4, mew=0)
    for number, trainings in merged.items():
        middle = median(trainings)
        axes.annotate(f"{middle:.1f}×", (number, middle), (-6, 9), textcoords="offset points", color=BLUE, ha="right")
    axes.set(xticks=machines, xlabel="machines", ylabel="steps that one machine needs\nfor the same loss (×)", ylim=0)
    axes.grid(color="#dddddd", lw=0.6)
    axes.spines[["top", "right"]].set_visible(False)
    axes.legend(frameon=False, fontsize=9, loc="upper left")
    # The same figures always give the same file.
    with mpl.rc_context({"svg.hashsalt": "worth"}):
        figure.savefig(path, metadata={"Date": None})
