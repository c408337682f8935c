"""Divides the tasks into a half on which the library's rules may be tuned, and a half that only judges them."""

from collections import Counter
from collections.abc import Collection, Mapping
from typing import Final

from benchmarks.finetune.grid import FEW_MERGES
from benchmarks.finetune.tasks import TASKS, Half, Kind, Task

STUDIED: Final = frozenset({"whole-minilm", "whole-sgd"})
"""No rule was chosen on these tasks, but they served in studies of the rules. So they can't judge them."""
FAMILIES: Final[Mapping[Kind, str]] = {
    "prefer intents": "comparisons",
    "name topics": "comparisons",
    "reward intents": "comparisons",
    "embed questions": "comparisons",
    "rate questions": "regression",
    "draw digits": "diffusion",
    "classify gray images": "from scratch",
    "write letters": "from scratch",
    "draw points": "from scratch",
}
"""The families of the tasks that aren't supervised fine-tunes on text."""


def name_family(task: Task) -> str:
    """Return the name of the group of similar tasks, of which each half should have some."""
    if not task.is_whole:
        return "cut"
    if any(series.task == task.name for series in FEW_MERGES):
        return "few merges"
    return FAMILIES.get(task.kind, "LoRA" if task.is_lora else "full")


def divide(tasks: Collection[Task]) -> dict[str, Half]:
    """Return each task's half, by its name. No result has a say in it.

    A task may name its own. One that has shaped the rules is for tuning. Each other one, in the given order, joins the
    half that has fewer tasks of its family, and the judging half in a tie.
    """
    named = {task.name: task.half for task in tasks if task.half}
    tasks = [task for task in tasks if not task.half]
    halves: dict[str, Half] = {task.name: "tuning" for task in tasks if not task.confirms or task.name in STUDIED}
    surplus = Counter(name_family(task) for task in tasks if task.name in halves)  # of the tuning half
    for task in tasks:
        if task.name not in halves:
            family = name_family(task)
            is_judging = surplus[family] >= 0
            halves[task.name] = "judging" if is_judging else "tuning"
            surplus[family] += -1 if is_judging else 1
    return halves | named


HALVES: Final[Mapping[str, Half]] = divide(TASKS.values())
