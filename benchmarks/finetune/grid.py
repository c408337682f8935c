"""Which trials the benchmark runs."""

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final

from benchmarks.finetune.rows import Method, Rows, Timing, Trial
from benchmarks.finetune.tasks import TASKS

SHORT = 300
LONG = 2000
FLEETS: Final = (2, 4, 8)
SHORTER_SHARE: Final = 0.9
FLOOR_SHARE: Final = 0.8
"""No model may be worse than one machine's with this share of the steps."""
OTHERS: Final[tuple[Method, ...]] = ("synchronous", "diloco", "gossip")
FIRST_FACTOR: Final = 8
"""The search for the best learning rate begins at this multiple of the recipe's, and doubles or halves it."""


@dataclass(frozen=True, slots=True)
class Series:
    """One training job, and the numbers of machines on which the benchmark runs it.

    Attributes:
        steps_per_bit: How slow the link is, as in ``Trial``.
        has_best_rate: Whether to use the learning rate that is best on one machine, instead of the task's.
        fleets: The numbers of machines.
        methods: Further methods, which run only on the largest fleet.
        like: A key of ``PRICED_JOBS``, or empty.
        seeds: The number of seeds.
        has_floor: Whether one machine also trains ``FLOOR_SHARE`` of the steps.
    """

    task: str
    steps: int
    steps_per_bit: float
    has_best_rate: bool = False
    fleets: tuple[int, ...] = FLEETS
    methods: tuple[Method, ...] = ()
    timing: Timing = "virtual"
    like: str = ""
    seeds: int = 2
    has_floor: bool = False


BUDGETS: Final = {"1B on S3 for $5 a day": 5.0, "1B on S3 for $11 a day": 11.0}
"""The ``max_cost`` of the jobs that set one. These buy about 40 merges, on four and on eight machines."""
PRICED_JOBS: Final = {"40M on S3": 40 * 10**6} | dict.fromkeys(["1B on S3", *BUDGETS], 10**9)
"""The trained parameters of real jobs that take one machine 30 hours, by name.

A trial that names one of these jobs in ``like`` can afford as many merges as that job.
"""
PRICED_SECONDS = 30 * 3600
PRICED_SHARE = 0.1
"""A trial like a priced job has this share of its time and prices, because virtual hours cost processor time, too."""
SEEDS: Final = (0, 1)

FEW_MERGES: Final = (
    Series("short-t5", 120, 3),
    Series("short-causal", 100, 3),
    Series("short-lora", 60, 1),
    Series("short-lora-intents", 48, 1),
)
"""Short jobs on links so slow that two machines merge fewer than ten times."""

JOBS: Final = (
    Series("whole-causal", SHORT, 0.1),
    Series("whole-lora", SHORT, 0.05),
    Series("whole-encoder", 1250, 1),
    Series("whole-lora", 2700, 0.05),
    Series("whole-long", 10_000, 0.05),
    Series("whole-bf16", 800, 1),
    Series("whole-dpo", 800, 0.05),
    Series("whole-minilm", 600, 1),
    Series("whole-smol", SHORT, 0.05),
    Series("whole-grpo-lora", SHORT, 0.05),
    Series("whole-grpo", SHORT, 0.1),
    Series("whole-diffusion", 1000, 0.05),
    Series("whole-prodigy", 1000, 0.05),
    Series("whole-plain-prodigy", 1000, 0.05),
    Series("whole-text-prodigy", SHORT, 0.05),
    Series("scratch-resnet", 1000, 0.3),
    Series("scratch-letters", 800, 0.3),
    Series("whole-batches", 200, 0.05),
    Series("whole-t5", 200, 0.05),
    Series("whole-lion", 600, 1),
    Series("whole-sgd", 600, 1),
    Series("scratch-cnn", 1200, 0.3),
    Series("scratch-deep-cnn", 1500, 0.3),
    Series("whole-regression", 600, 1),
    Series("whole-minilm-regression", 600, 1),
    Series("whole-reward", 600, 1),
    Series("whole-embeddings", 500, 1),
    Series("whole-intents", 600, 1),
    Series("whole-unclipped", 600, 1),
    Series("scratch-gan", 1200, 0.3),
    Series("whole-minilm-brief", 150, 0.1),
    Series("scratch-cnn", 2400, 0.3),
    Series("scratch-letters", 2400, 0.3),
    Series("whole-regression", 2400, 1),
    Series("scratch-cnn", 4000, 0.3),
    Series("short-lora-intents", 200, 0.05),
    *FEW_MERGES,
)
"""The jobs of the tuning half and the judging half. Their models are whole, and not cut."""

VARIANTS: Final = (
    Series("whole-lora", 2700, 3, fleets=(8,)),
    Series("whole-lora", 2700, 0.005, fleets=(8,), like="40M on S3"),  # 200 Mbit/s
    Series("whole-encoder", 1250, 0.012, fleets=(4,), like="1B on S3"),  # 1 Gbit/s
    Series("whole-encoder", 1250, 0.012, fleets=(4,), like="1B on S3 for $5 a day"),
    Series("whole-lora", 2700, 0.026, fleets=(4,), like="1B on S3 for $5 a day"),
    Series("whole-lora", 2700, 0.026, fleets=(8,), like="1B on S3 for $11 a day"),
    Series("whole-long", 10_000, 0.05, fleets=(32,)),
)
"""Some of these jobs on a slow link, on a budget, or on many machines."""

UNSEEN: Final = (
    Series("unseen-gpt2", 120, 0.05),
    Series("unseen-head", 250, 0.05),
    Series("unseen-resnet", 400, 0.3),
    Series("unseen-tags", 600, 1),
    Series("unseen-student", 900, 1),
    Series("unseen-lstm", 1200, 0.3),
    Series("unseen-topics", 1600, 0.3),
    Series("unseen-gaps", 2500, 1),
    Series("unseen-questions", 2500, 0.05),
    Series("unseen-vae", 4000, 0.3),
)
"""Jobs of other kinds, lengths and rates, which only judge the rules."""


def list_offers(grid: Sequence[Series] = (*JOBS, *UNSEEN)) -> list[Series]:
    """Return the series with all trials that their verdicts need. By default, each is offered 2, 4 and 8 machines."""
    return [replace(series, has_floor=True) for series in grid]


def _make_cell(task: str, nodes: int, steps_per_bit: float = 0.05, steps: int = SHORT) -> Trial:
    return Trial(task, "split_work", steps, TASKS[task].rate, 0, nodes, steps_per_bit)


ABLATIONS: Final[Mapping[Trial, tuple[str, ...]]] = {
    _make_cell("whole-sgd", 2, 1, 600): ("root_rate", "short_momentum", "pullback", "whitening", "continuation"),
    _make_cell("short-lora-intents", 2, steps=200): ("short_momentum",),
    _make_cell("whole-regression", 2, 1, 600): ("whitened_length", "lasting_sum"),
    _make_cell("whole-causal", 2, 0.1): ("token_rows",),
    _make_cell("whole-constant", 2): ("cooldown",),
    _make_cell("scratch-cnn", 4, 0.3, 4000): ("warm_up", "first_steps", "independent_sum"),
    _make_cell("scratch-gan", 2, 0.3, 1200): ("games",),
    _make_cell("whole-lora", 8): ("length_limit",),
    _make_cell("whole-lora", 8, 3, 2700): ("merge_limit",),
    _make_cell("short-lora-intents", 2, 1, 48): ("few_merges",),
    replace(_make_cell("encoder", 3, 1), method="unequal"): ("trials",),
}
"""The rules to switch off in turn, by trial. Each is switched off in a job of the kind for which it exists."""


GRID: Final = (
    Series("sft", SHORT, 0.05, methods=("changing", *OTHERS)),
    Series("sft", SHORT, 0.05, has_best_rate=True, methods=("synchronous",)),
    Series("sft", LONG, 0.1, fleets=(8,)),
    Series("gpt2", SHORT, 0.03),
    Series("encoder", SHORT, 1, methods=("speed",)),
    Series("encoder", LONG, 1, methods=("changing", *OTHERS)),
    Series("encoder", LONG, 10, fleets=(2, 4)),
    Series("causal", SHORT, 1, fleets=(2, 8)),
    Series("causal", LONG, 1, fleets=(4, 8)),
    Series("epochs", SHORT, 0.1),
    Series("dpo", SHORT, 0.03, methods=("changing",)),
    Series("minilm", SHORT, 1, fleets=(2, 8)),
    Series("images", SHORT, 1, fleets=(2, 8)),
    Series("sft", SHORT, 0.03, timing="clock"),
    Series("minilm", LONG, 1, timing="clock"),
    Series("dpo", SHORT, 0.03, fleets=(4,), timing="clock"),
    Series("images", SHORT, 0.1, fleets=(4,), timing="clock"),
)


def find_best_rate(task: str, steps: int, rows: Rows) -> float | Trial:
    """Return the learning rate at which one machine has a lower loss than at half and twice that rate.

    While ``rows`` lacks a result that the search needs, the trial to run next is returned instead.
    """
    rate = FIRST_FACTOR * TASKS[task].rate
    while True:
        trials = [Trial(task, "alone", steps, rate * factor) for factor in (1, 0.5, 2)]
        if missing := [trial for trial in trials if trial not in rows]:
            return missing[0]
        if (best := min(trials, key=lambda trial: rows[trial].loss).rate) == rate:
            return rate
        rate = best


def list_trials(series: Series, rows: Rows, seed: int = 0) -> Iterator[Trial]:
    """Yield the trials on one machine that a series is compared with, and then the trials of the series."""
    task = TASKS[series.task]
    rate = find_best_rate(task.name, series.steps, rows) if series.has_best_rate else task.rate
    if isinstance(rate, Trial):
        yield rate
        return
    alone = Trial(task.name, "alone", series.steps, rate, seed)
    is_cheap = series.steps == SHORT and not task.is_whole
    yield from (replace(alone, seed=other) for other in range(3 if is_cheap else series.seeds))
    yield from (alone, replace(alone, steps=round(SHORTER_SHARE * series.steps)), replace(alone, timing=series.timing))
    if series.has_floor:
        yield replace(alone, steps=round(FLOOR_SHARE * series.steps))
    if task.has_untrained_text and is_cheap:  # shows what one machine forgets for a lower loss
        yield replace(alone, steps=2 * SHORT)
    shared = replace(
        alone, method="split_work", steps_per_bit=series.steps_per_bit, timing=series.timing, like=series.like
    )
    yield from (replace(shared, nodes=nodes) for nodes in series.fleets)
    yield from (replace(shared, nodes=series.fleets[-1], method=method) for method in series.methods)


def estimate_cpu_seconds(trial: Trial, rows: Rows) -> float:
    """Estimate the processor seconds of a trial.

    The estimate is the cost of a finished trial that differs at most in its seed and in having all rules. Without one,
    it adds up the steps and the nodes' merges.
    """
    for seed in SEEDS:
        if (row := rows.get(replace(trial, seed=seed, without=""))) and row.cpu_seconds:
            return row.cpu_seconds
    step, merge = TASKS[trial.task].cpu_seconds
    if trial.method in ("alone", "synchronous"):
        return trial.steps * step
    # A merge takes about four steps for each step per bit. After 100 merges, each interval is 1 % longer than the last.
    possible = trial.steps / trial.nodes / max(4 * trial.steps_per_bit, 1)
    merges = possible if possible < 100 else 100 * (1 + math.log(possible / 100))
    return trial.steps * step + merges * trial.nodes * merge
