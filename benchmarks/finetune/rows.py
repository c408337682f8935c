"""The benchmark's trials and their results. Each finished trial is a row: one line of a JSON file."""

import json
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Final, Literal, TypeAlias

ROWS: Final = Path(__file__).with_name("rows.jsonl")
ABLATION_ROWS: Final = ROWS.with_name("ablations.jsonl")
"""The rows of the ablations.

This file has its own baselines with all rules, so that a rule's effect never includes a later change of the library.
"""

Method: TypeAlias = Literal["alone", "split_work", "changing", "unequal", "speed", "synchronous", "diloco", "gossip"]
Timing: TypeAlias = Literal["virtual", "clock"]


@dataclass(frozen=True, slots=True)
class Trial:
    """The settings of one training.

    Attributes:
        steps: The batches of all nodes together.
        rate: The learning rate.
        steps_per_bit: How slow the link is: the steps that pass while it sends one bit for each trained parameter. 0 is
            a free link.
        timing: With "virtual", a plain loop and the library's engine run on virtual time. With "clock", each node is a
            process with the task's trainer, whose steps are padded with sleep.
        without: A rule of the library that is switched off. Only on virtual time.
        like: The job in ``PRICED_JOBS`` whose size and prices the trial has. Only on virtual time.
    """

    task: str
    method: Method
    steps: int
    rate: float
    seed: int = 0
    nodes: int = 1
    steps_per_bit: float = 0.0
    timing: Timing = "virtual"
    without: str = ""
    like: str = ""


@dataclass(frozen=True, slots=True)
class Result:
    """Held-out ``loss`` and ``accuracy`` of a model, and a language model's loss on text that wasn't trained.

    Attributes:
        seconds: From the start of training until the last node has left.
        node_steps: The steps that each node made.
        is_one_model: Whether all nodes that stayed ended with the same parameters.
        alarms: How often a node warned of a faulty machine; only counted on virtual time.
        commit: The version of this repository.
        moved: The distance of the trained parameters from their start.
        warning: The first message in which a node said that the model may be worse.
        merges: The commits of a fragment, on average.
        bits: The mean bits for each parameter in a commit.
        signals: Possible signs of harm in each tenth of the job; see ``signals.py``.
        cpu_seconds: The processor time that a trial on virtual time has cost.
    """

    loss: float
    accuracy: float
    untrained_loss: float | None = None
    seconds: float = 0.0
    node_steps: tuple[int, ...] = ()
    is_one_model: bool = True
    hardware: str = ""
    commit: str = ""
    alarms: int | None = None
    moved: float | None = None
    warning: str = ""
    merges: float = 0.0
    bits: float = 0.0
    signals: Mapping[str, list[float | None]] = field(default_factory=dict)
    cpu_seconds: float = 0.0


Rows: TypeAlias = Mapping[Trial, Result]


def read_rows(path: Path = ROWS) -> dict[Trial, Result]:
    """Return the finished rows. A later row replaces an earlier one of the same trial."""
    text = path.read_text(encoding="utf-8") if path.exists() else ""
    lines = map(json.loads, text.split("\n")[:-1])  # another process may be writing the last one
    return {
        Trial(**line["trial"]): Result(**line["result"] | {"node_steps": tuple(line["result"]["node_steps"])})
        for line in lines
    }


def append_row(trial: Trial, result: Result, path: Path = ROWS) -> None:
    with path.open("a", encoding="utf-8") as file:
        file.write(json.dumps({"trial": asdict(trial), "result": asdict(result)}) + "\n")
