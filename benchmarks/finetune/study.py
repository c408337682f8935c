"""Which trials the benchmark consists of. They depend on the learning rate, so that is tuned first."""

from collections import defaultdict
from collections.abc import Iterator
from dataclasses import replace
from statistics import fmean
from typing import Final

from benchmarks.finetune.rows import Rows, Trial
from benchmarks.finetune.speed_up import collect_curve
from benchmarks.finetune.tasks import Task

SEEDS: Final = (0, 1, 2)
FAST_LINK, MIDDLE_LINK, SLOW_LINK = LINKS = (0.1, 1.0, 10.0)
RATE_FACTOR: Final = 2.0
LONG_TASK, LONG_STEPS = "intents", 1000


def find_best_rate(task: Task, rows: Rows) -> float | None:
    """Return the best learning rate for one machine, or None until a lower and a higher one have been tried."""
    return None if _find_next_rate(task, rows) else _choose_rate(_collect_losses(task, rows))


def list_trials(task: Task, rows: Rows) -> list[Trial]:
    """Return the task's trials, or the next one for tuning its learning rate."""
    if rate := _find_next_rate(task, rows):
        return [Trial(task.name, "alone", task.steps, rate)]
    alone = Trial(task.name, "alone", task.steps, _choose_rate(_collect_losses(task, rows)))
    return [*_list_one_machine(alone, rows), *_list_ours(alone), *_list_others(alone), *_list_long(alone)]


def _list_one_machine(alone: Trial, rows: Rows) -> Iterator[Trial]:
    yield alone
    yield from (replace(alone, seed=seed, timing="clock") for seed in SEEDS[1:])
    yield from (replace(alone, steps=alone.steps // 2, seed=seed) for seed in SEEDS)
    yield from (replace(alone, steps=alone.steps // part) for part in (4, 8))
    # A loss below that of one machine's job has a speed-up only if one machine has reached it, too.
    losses = defaultdict[Trial, list[float]](list)
    for trial, result in rows.items():
        if trial.task == alone.task and trial.nodes > 1:
            losses[replace(trial, seed=0)].append(result.loss)
    if any(fmean(seeds) < collect_curve(alone.task, alone.rate, rows)[alone.steps] for seeds in losses.values()):
        yield replace(alone, steps=2 * alone.steps)


def _list_ours(alone: Trial) -> Iterator[Trial]:
    two = replace(alone, method="split_work", nodes=2, timing="clock")
    # LoRA's loss changes so little with the length of a training that one seed says little about its speed-up.
    fast_seeds = SEEDS if alone.task == "lora" else SEEDS[:1]
    yield from (replace(two, steps_per_bit=FAST_LINK, seed=seed) for seed in fast_seeds)
    yield from (replace(two, steps_per_bit=MIDDLE_LINK, seed=seed) for seed in SEEDS)
    yield replace(two, steps_per_bit=SLOW_LINK, timing="shared clock")
    yield from (replace(two, nodes=4, steps_per_bit=FAST_LINK, seed=seed, timing="virtual") for seed in fast_seeds)
    yield replace(two, nodes=4, steps_per_bit=MIDDLE_LINK, timing="virtual")
    yield replace(two, nodes=8, steps_per_bit=FAST_LINK, timing="virtual")


def _list_long(alone: Trial) -> Iterator[Trial]:
    """A job that is long enough for the slowest link."""
    if alone.task == LONG_TASK:
        yield (long := replace(alone, steps=LONG_STEPS))
        yield replace(long, method="split_work", nodes=2, steps_per_bit=SLOW_LINK, timing="clock")


def _list_others(alone: Trial) -> Iterator[Trial]:
    yield replace(alone, method="synchronous", nodes=2)
    yield replace(alone, method="average", nodes=2)
    yield replace(alone, method="peer", nodes=2, steps_per_bit=MIDDLE_LINK, timing="clock")


def _collect_losses(task: Task, rows: Rows) -> dict[float, float]:
    return {
        trial.rate: result.loss
        for trial, result in rows.items()
        if trial == Trial(task.name, "alone", task.steps, trial.rate)
    }


def _choose_rate(losses: dict[float, float]) -> float:
    """The rate with the lowest loss. A training that diverged has a loss that isn't equal to itself."""
    return min(sorted(losses), key=lambda rate: (losses[rate] != losses[rate], losses[rate]))


def _find_next_rate(task: Task, rows: Rows) -> float | None:
    losses = _collect_losses(task, rows)
    if not losses:
        return task.first_rate
    best = _choose_rate(losses)
    return next((rate for rate in (best * RATE_FACTOR, best / RATE_FACTOR) if rate not in losses), None)
