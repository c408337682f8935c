"""The benchmark's results. Each finished trial is a row: one line of a JSON file."""

import json
import re
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Final, TypeAlias

from benchmarks.by_the_clock.grid import Trial, count_unsteady_steps

ROWS: Final = Path(__file__).with_name("rows.jsonl")


@dataclass(frozen=True, slots=True)
class Result:
    """What a trial has measured.

    Attributes:
        seconds: From the start of the commands to the end of the last one, including ``added_seconds``.
        added_seconds: The time of the steps that weren't run, at the pace of the steady ones.
        first_steps: For each machine, the seconds until its first step began; None if it made none.
        last_seconds: From the end of the last step to the end of the last command.
        machine_steps: The steps that each machine has run.
        claim: How many times as fast GradientMail's closing line calls the job.
        megabytes: What all machines have sent in the steps that were run.
        load: The busy cores just before or just after the trial, whichever were more.
        cores: The busy cores during the trial, on average.
        stolen: The share of the processor's time that a virtual machine's host has withheld meanwhile.
    """

    seconds: float
    added_seconds: float = 0.0
    first_steps: Sequence[float | None] = ()
    last_seconds: float = 0.0
    machine_steps: Sequence[int] = ()
    claim: float | None = None
    megabytes: float = 0.0
    loss: float | None = None
    accuracy: float | None = None
    commit: str = ""
    processor: str = ""
    load: float = 0.0
    cores: float = 0.0
    stolen: float = 0.0

    @property
    def first_seconds(self) -> float:
        """From the start of the commands to the first step on any machine."""
        return min(seconds for seconds in self.first_steps if seconds is not None)


Rows: TypeAlias = Mapping[Trial, Result]


def summarize(trial: Trial, timelines: Sequence[Sequence[float]], started_at: float, ended_at: float) -> Result:
    """Return the times of a trial. If only some of its steps have run, the steady ones stand for the others.

    Args:
        timelines: For each machine, the time at which its first step began, and those at which its steps ended.
    """
    added = 0.0
    if trial.method != "ours" and trial.measure == "time":
        marks = timelines[0]
        steady = marks[count_unsteady_steps(trial) :]
        added = (trial.steps - len(marks[1:])) * (steady[-1] - steady[0]) / len(steady[1:])
    return Result(
        seconds=round(ended_at - started_at + added, 2),
        added_seconds=round(added, 2),
        first_steps=[round(marks[0] - started_at, 2) if marks else None for marks in timelines],
        last_seconds=round(ended_at - max(marks[-1] for marks in timelines if marks), 2),
        machine_steps=[len(marks[1:]) for marks in timelines],
    )


def find_claim(output: str) -> float | None:
    """Return the speed-up in the last line of GradientMail's output that names one."""
    claims = re.findall(r"(\d+(?:\.\d+)?)\s+times\s+as\s+fast", output)
    return float(claims[-1]) if claims else None


def read_rows(path: Path = ROWS) -> dict[Trial, Result]:
    """Return the finished rows. A later row replaces an earlier one of the same trial."""
    text = path.read_text(encoding="utf-8") if path.exists() else ""
    lines = map(json.loads, text.split("\n")[:-1])  # another process may be writing the last one
    return {Trial(**line["trial"]): Result(**line["result"]) for line in lines}


def append_row(trial: Trial, result: Result, path: Path = ROWS) -> None:
    with path.open("a", encoding="utf-8") as file:
        file.write(json.dumps({"trial": asdict(trial), "result": asdict(result)}) + "\n")
