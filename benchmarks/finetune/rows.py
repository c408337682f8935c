"""What the benchmark runs and what it has measured. Finished rows are lines of a JSON file."""

import json
from collections.abc import Mapping
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any, Final, Literal, TypeAlias

ROWS: Final = Path(__file__).with_name("rows.jsonl")
BUCKET, PREFIX = "mailbox", "run"

Method: TypeAlias = Literal["alone", "split_work", "synchronous", "average", "peer"]
Timing: TypeAlias = Literal["clock", "shared clock", "virtual", "computed"]


@dataclass(frozen=True, slots=True)
class Trial:
    """One training. ``steps`` counts the batches of all nodes together, and 0 ``steps_per_bit`` is a free link.

    ``timing`` says where its time comes from:

    * ``clock``: real processes, each with a core of its own.
    * ``shared clock``: real processes that share the cores with others. Only for trainings that mostly wait.
    * ``virtual``: real training and the real engine, on virtual time.
    * ``computed``: from the steps and the bytes. Only the loss is measured.
    """

    task: str
    method: Method
    steps: int
    rate: float
    seed: int = 0
    nodes: int = 1
    steps_per_bit: float = 0.0
    timing: Timing = "computed"


@dataclass(frozen=True, slots=True)
class Result:
    """Held-out ``loss`` and ``accuracy`` of a model with so many trained ``parameters``.

    Attributes:
        seconds: From the start of training until the last node has left. 0 if the time is computed.
        step_seconds: The duration of a step: measured on one machine, and used to set the link for several.
        node_steps: The steps that each node made.
        is_one_model: Whether all nodes ended with the same parameters.
        commit: The version of this repository.
        slowdown: What ``gradientmail plan --cpu`` measured of the processor, just before the trial; 1 if unknown.
        stolen_share: The part of the processor time that a shared host withheld during the trial; None if unknown.
    """

    loss: float
    accuracy: float
    parameters: int
    seconds: float = 0.0
    step_seconds: float = 0.0
    node_steps: tuple[int, ...] = ()
    is_one_model: bool = True
    hardware: str = ""
    commit: str = ""
    slowdown: float = 1.0
    stolen_share: float | None = None


Rows: TypeAlias = Mapping[Trial, Result]


def read_rows(path: Path = ROWS) -> dict[Trial, Result]:
    """Return the finished rows. A later row replaces an earlier one of the same trial."""
    lines = map(json.loads, path.read_text(encoding="utf-8").splitlines()) if path.exists() else ()
    return {Trial(**line["trial"]): parse_result(line["result"]) for line in lines}


def parse_result(fields: Mapping[str, Any]) -> Result:
    return Result(**{**fields, "node_steps": tuple(fields["node_steps"])})


def append_row(trial: Trial, result: Result, path: Path = ROWS) -> None:
    with path.open("a", encoding="utf-8") as file:
        file.write(json.dumps({"trial": asdict(trial), "result": asdict(result)}) + "\n")
