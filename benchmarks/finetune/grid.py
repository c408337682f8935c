"""Which trials the benchmark runs."""

from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Final

from benchmarks.finetune.rows import Method, Rows, Timing, Trial
from benchmarks.finetune.tasks import TASKS

SHORT, LONG = 300, 2000
FLEETS: Final = (2, 4, 8)
SHORTER_SHARE: Final = 0.9
OTHERS: Final[tuple[Method, ...]] = ("synchronous", "diloco", "gossip")
FIRST_FACTOR: Final = 8
"""The search for the best rate begins at so many times the recipe's, and doubles or halves that."""


@dataclass(frozen=True, slots=True)
class Series:
    """A job on each of the ``fleets``, and with further ``methods`` on the largest."""

    task: str
    steps: int
    steps_per_bit: float
    has_best_rate: bool = False
    fleets: tuple[int, ...] = FLEETS
    methods: tuple[Method, ...] = ()
    timing: Timing = "virtual"


GRID: Final = (
    Series("sft", SHORT, 0.05, methods=("changing", *OTHERS)),
    Series("sft", SHORT, 0.05, has_best_rate=True, methods=("synchronous",)),
    Series("sft", LONG, 0.1, fleets=(8,)),
    Series("gpt2", SHORT, 0.03),
    Series("encoder", SHORT, 1, methods=("speed",)),
    Series("encoder", SHORT, 1, has_best_rate=True, fleets=(2, 8)),
    Series("encoder", LONG, 1, methods=("changing", *OTHERS)),
    Series("encoder", LONG, 10, fleets=(2, 4)),
    Series("causal", SHORT, 1, fleets=(2, 8)),
    Series("causal", SHORT, 1, has_best_rate=True, fleets=(2, 8)),
    Series("causal", LONG, 1, fleets=(4, 8)),
    Series("causal", LONG, 10, fleets=(2,)),
    Series("epochs", SHORT, 0.1),
    Series("dpo", SHORT, 0.03, methods=("changing",)),
    Series("dpo", SHORT, 0.03, has_best_rate=True, fleets=(2, 4)),
    Series("minilm", SHORT, 1, fleets=(2, 8)),
    Series("minilm", LONG, 1, fleets=(8,)),
    Series("minilm", LONG, 10, fleets=(2,)),
    Series("images", SHORT, 1, fleets=(2, 8)),
    Series("sft", SHORT, 0.03, timing="clock"),
    Series("minilm", LONG, 1, timing="clock"),
    Series("dpo", SHORT, 0.03, fleets=(4,), timing="clock"),
    Series("images", SHORT, 0.1, fleets=(4,), timing="clock"),
)


def find_best_rate(task: str, steps: int, rows: Rows) -> float | Trial:
    """Return the rate at which one machine has a lower loss than at half and twice of it, or the next trial to run."""
    rate = FIRST_FACTOR * TASKS[task].rate
    while True:
        trials = [Trial(task, "alone", steps, rate * factor) for factor in (1, 0.5, 2)]
        if missing := [trial for trial in trials if trial not in rows]:
            return missing[0]
        if (best := min(trials, key=lambda trial: rows[trial].loss).rate) == rate:
            return rate
        rate = best


def list_trials(series: Series, rows: Rows, seed: int = 0) -> Iterator[Trial]:
    """Yield the trials of one machine that the series is compared with, and then its own."""
    task = TASKS[series.task]
    rate = find_best_rate(task.name, series.steps, rows) if series.has_best_rate else task.rate
    if isinstance(rate, Trial):
        yield rate
        return
    alone = Trial(task.name, "alone", series.steps, rate, seed)
    yield from (replace(alone, seed=other) for other in range(3 if series.steps == SHORT else 2))
    yield from (alone, replace(alone, steps=round(SHORTER_SHARE * series.steps)), replace(alone, timing=series.timing))
    if task.has_untrained_text and series.steps == SHORT:  # shows what one machine forgets for a lower loss
        yield replace(alone, steps=2 * SHORT)
    shared = replace(alone, method="split_work", steps_per_bit=series.steps_per_bit, timing=series.timing)
    yield from (replace(shared, nodes=nodes) for nodes in series.fleets)
    yield from (replace(shared, nodes=series.fleets[-1], method=method) for method in series.methods)
