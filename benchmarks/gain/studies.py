"""Which trainings are compared, and the tables of their results.

The log has one row for each training and seed. A table is a function that asks for the losses it needs, so the tables
also say what has to be measured.
"""

import json
import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import asdict, replace
from functools import partial
from pathlib import Path
from statistics import mean
from typing import Final, TypeAlias

from benchmarks.gain.merges import CONSTANT_METHODS
from benchmarks.gain.trainers import FIXED_SETTINGS
from benchmarks.gain.training import Training

Loss: TypeAlias = Callable[[Training], float]
"""Returns the held-out loss of a training, as the mean of all seeds."""
Table: TypeAlias = Callable[[Loss], str]

LOG: Final = Path(__file__).parents[1] / "quality" / "logs" / "gain.jsonl"
SEEDS: Final = (0, 1, 2)  # the defaults were chosen with others
NODES: Final = (2, 4, 8)
INTERVALS: Final = (5, 20, 100, 500)
LAGS: Final = (0, 1, 3, 10, 30)
COSINE: Final = "warmup, cosine"

pair = partial(Training, nodes=2)
COMBINATIONS: Final = (
    pair("text", 100),
    pair("text", 400),
    pair("text", 400, lag=10),
    pair("text", 200, "constant"),
    pair("text", 200, optimizer="Muon", lr_factor=3.0),
    pair("text", 1000, COSINE),
    pair("fine-tuning", 100),
    pair("fine-tuning", 200, "constant"),
    pair("fine-tuning", 200, COSINE, lr_factor=4.0, lag=3),
    pair("LoRA", 100),
    pair("LoRA", 200, "constant", lag=3),
    pair("LoRA", 400, COSINE),
    *(
        training
        for task in ("images", "table")
        for training in (
            pair(task, 100),
            pair(task, 400),
            pair(task, 400, lag=10),
            pair(task, 400, "constant"),
            pair(task, 400, lr_factor=0.2),
            pair(task, 400, COSINE, "Muon"),
            pair(task, 400, COSINE, "SGD", lr_factor=10.0),
            pair(task, 3000, COSINE, lr_factor=0.5),
        )
    ),
)
SLICE: Final = tuple(training for training in COMBINATIONS if training.steps == 100)
MEDIUM: Final = tuple(pair(task, 400) for task in ("text", "images", "table"))
LONG: Final = (pair("text", 1000, COSINE), *(pair(task, 3000, COSINE, lr_factor=0.5) for task in ("images", "table")))
REAL_LORA: Final = pair("TRL with LoRA", 150)
REAL: Final = (pair("Trainer", 300), pair("Lightning", 200, COSINE), pair("plain loop", 200, "constant"), REAL_LORA)


# -- the log -----------------------------------------------------------------------------------------------


def read_losses(log: Path = LOG) -> dict[Training, float]:
    """Return the held-out loss of every training that was measured."""
    rows = map(json.loads, log.read_text().splitlines() if log.exists() else ())
    return {Training(**row["training"]): row["loss"] for row in rows}


def append_loss(log: Path, training: Training, loss: float) -> None:
    """Add a row to the log."""
    with log.open("a") as file:
        file.write(json.dumps({"training": asdict(training), "loss": loss}) + "\n")


def average_seeds(losses: Mapping[Training, float]) -> Loss:
    """Return the mean losses. A gain is computed from these, because a ratio of small differences varies much."""
    return lambda training: mean(losses[replace(training, seed=seed)] for seed in SEEDS)


def list_trainings(table: Table) -> list[Training]:
    """Return all trainings that a table needs."""
    needed: dict[Training, float] = {}
    table(lambda training: needed.setdefault(training, len(needed) + 1.0))
    return [replace(training, seed=seed) for training in needed for seed in SEEDS]


# -- measures ----------------------------------------------------------------------------------------------


def compute_gain(loss: Loss, training: Training) -> float:
    """Return 0 if the other nodes were useless, and 1 if N nodes were worth N times the steps."""
    return (loss(training.alone) - loss(training)) / (loss(training.alone) - loss(training.longer))


def compute_worth(loss: Loss, training: Training) -> float:
    """Return how many times the steps one node needs for the same loss; at most the 8 that were measured."""
    before = loss(training.alone)
    for factor in NODES:
        after = loss(replace(training, nodes=factor).longer)
        if after <= loss(training):
            return factor * math.pow(0.5, (loss(training) - after) / (before - after))
        before = after
    return NODES[-1]


# -- tables ------------------------------------------------------------------------------------------------


def format_study(loss: Loss, trainings: Sequence[Training] = COMBINATIONS, nodes: Sequence[int] = NODES) -> str:
    """The gain without settings beside that of synchronous training, the worst first."""
    rows, gains = [], []
    for training in sorted(trainings, key=partial(compute_gain, loss)):
        sizes = [replace(training, nodes=count) for count in nodes]
        gains.append([compute_gain(loss, each) for size in sizes for each in (size, size.synchronous)])
        losses = " → ".join(f"{loss(each):.3f}" for each in (training.alone, *sizes))
        rows.append([_describe(training), *_format_gains(gains[-1]), losses])
    rows.append(["mean", *_format_gains(map(mean, zip(*gains, strict=True))), ""])
    names = [name for count in nodes for name in (f"{count} nodes", "synchronous")]
    return _format_table(["training", *names, f"loss with {' → '.join(map(str, (1, *nodes)))} nodes"], rows)


def format_intervals(loss: Loss) -> str:
    """The default outer step against the best constant one, at fixed intervals."""
    rows = []
    for training in (replace(long, interval=interval) for interval in INTERVALS[::-1] for long in LONG):
        best = min((replace(training, method=name) for name in CONSTANT_METHODS), key=loss)
        gains = _format_gains(compute_gain(loss, each) for each in (training, best))
        excess = f"{loss(training) / loss(best) - 1:+.1%}"
        rows.append([_describe(training), str(training.interval), *gains, best.method, excess])
    return _format_table(["training", "H", "default", "best constant", "which is", "loss against it"], rows)


def format_parts(loss: Loss) -> str:
    """The gain of two nodes without parts of the default."""
    methods = ("default", "4 bits", "unknown end", "no whitening", "Nesterov with warmup", "averaging")
    others = (pair("fine-tuning", 100), pair("table", 400, "constant"), pair("table", 400, COSINE, "Muon"))
    rows = [
        [_describe(training), *_format_gains(compute_gain(loss, replace(training, method=name)) for name in methods)]
        for training in (pair("text", 20), *others, *MEDIUM)
    ]
    return _format_table(["training", *methods], rows)


def format_delays(loss: Loss) -> str:
    """The mean gain of two nodes by the steps until a merge arrives."""
    gains = (mean(compute_gain(loss, replace(training, lag=lag)) for training in MEDIUM) for lag in LAGS)
    return _format_table(["steps until a merge arrives", *map(str, LAGS)], [["gain", *_format_gains(gains)]])


def format_lora(loss: Loss) -> str:
    """The loss of LoRA against synchronous training."""
    trainings = [REAL_LORA, *(training for training in COMBINATIONS if training.task == "LoRA")]
    rows = []
    for training in (replace(training, nodes=nodes) for training in trainings for nodes in (2, 4)):
        losses = [f"{loss(each):.3f}" for each in (training.alone, training.synchronous, training)]
        excess = f"{loss(training) / loss(training.synchronous) - 1:+.1%}"
        rows.append([_describe(training), str(training.nodes), *losses, excess])
    return _format_table(["training", "nodes", "alone", "synchronous", "merged", "against synchronous"], rows)


def format_settings(loss: Loss) -> str:
    """The gain of real trainers without settings and with fixed ones."""
    methods = {"none": "default"} | {f"`{name}`": name for name in FIXED_SETTINGS}
    rows = [
        [name, *_format_gains(compute_gain(loss, replace(training, method=method)) for training in REAL)]
        for name, method in methods.items()
    ]
    return _format_table(["setting", *(training.task for training in REAL)], rows)


def _describe(training: Training) -> str:
    words = [training.task, f"{training.steps} steps", training.schedule]
    words += [training.optimizer] if training.optimizer != "AdamW" else []
    words += [f"lr × {training.lr_factor:g}"] if training.lr_factor != 1 else []
    words += [f"delay {training.lag}"] if training.lag > 1 else []
    return ", ".join(words)


def _format_gains(gains: Iterable[float]) -> list[str]:
    return [f"{gain:.2f}" for gain in gains]


def _format_table(names: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    rule = ["---", *["--:"] * (len(names) - 1)]
    return "\n".join(f"| {' | '.join(cells)} |" for cells in (names, rule, *rows))


TABLES: Final[Mapping[str, Table]] = {
    "study": format_study,
    "intervals": format_intervals,
    "parts": format_parts,
    "delays": format_delays,
    "trainers": partial(format_study, trainings=REAL, nodes=(2,)),
    "lora": format_lora,
    "settings": format_settings,
}
