"""The data that a comparison judges: each machine's events, exit code and saved files."""

import math
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import zip_longest
from pathlib import Path
from types import SimpleNamespace
from typing import Final, NamedTuple, TypeAlias

TOLERANCE: Final = 1e-5
"""The relative difference up to which rates and scores are equal. They may have passed through fp32."""
LAST: Final = "last"
"""The name of the machine that takes over for the last steps."""
LATECOMER: Final = "latecomer"
"""The name of the machine that starts after the end."""

Event: TypeAlias = SimpleNamespace
"""One thing that the observer has logged in a machine's process.

It has ``kind``, ``rank``, ``time``, the number of its ``training``, and further values that depend on the kind. The
module ``gradientmail_observer.recorder`` lists the kinds.
"""


class SavedTensor(NamedTuple):
    """A tensor in a file, with the keys that lead to it, such as ``average.0.weight``, and the CRC-32 of its values."""

    name: str
    shape: tuple[int, ...]
    checksum: int


@dataclass(frozen=True, slots=True)
class SavedFile:
    """A file that a machine has written: its modification time, the checksums of its tensors, and its size in bytes."""

    time: float
    tensors: frozenset[int] = frozenset()
    size: int = 0
    common_tensors: frozenset[SavedTensor] = frozenset()
    """The tensors that all machines should agree on: no optimizer's state, random state or single number."""
    unread_checksum: int | None = None
    """The checksum of its bytes, if it may hold tensors in an unknown format."""


@dataclass(frozen=True, slots=True)
class Record:
    """Everything that was observed of one machine in a comparison, after it has ended.

    Attributes:
        name: The machine's name, such as ``stock``, ``partner``, ``first`` or ``late``.
        code: Its exit code, or None if it didn't end by itself.
        output: The last lines that it printed.
        files: The files that were written on its disk, by their paths from the project folder.
        is_replaced: Whether the comparison has stopped it on purpose, to start another in its place.
        disk: The root folder of its copy of the project.
        copied_bytes: The size of that copy at the start.
    """

    name: str
    events: Sequence[Event]
    code: int | None = 0
    output: str = ""
    files: Mapping[str, SavedFile] = field(default_factory=dict)
    is_replaced: bool = False
    disk: str = ""
    denial: str = ""
    """The last line of its output that looks like a write that the system has denied."""
    copied_bytes: int = 0
    needed_copies: frozenset[Path] = frozenset()
    """The files and folders that had to be copied, because the command failed with a link or without them."""
    whole_output: bytes = b""
    crash: str = ""
    """The error with which its script has failed, and the line that raised it, if a traceback shows them."""

    def explain_failure(self) -> str:
        """Return the part of the output that says why the machine has failed."""
        return self.crash or f"Its last output:\n\n{self.output}"

    def find(self, kind: str) -> list[Event]:
        """Return the events of a kind: the batches of all ranks, and otherwise those of rank 0."""
        return [event for event in self.events if event.kind == kind and (kind == "batch" or not event.rank)]

    def select(self, training: int) -> "Record":
        """Return a copy of this record with only the events of one of the script's trainings."""
        return replace(self, events=[event for event in self.events if event.training == training])


@dataclass(frozen=True, slots=True)
class Runs:
    """The records of one command, run alone and run shared.

    Attributes:
        stock: The command on one machine, without sharing.
        shared: The machines that shared it, in the order in which they started.
        control: A second stock run, which shows how much two equal runs differ. None unless it was needed.
    """

    stock: Record
    shared: Sequence[Record]
    control: Record | None = None

    @property
    def survivors(self) -> list[Record]:
        """The machines of the shared run that weren't stopped and replaced."""
        return [record for record in self.shared if not record.is_replaced]

    @property
    def is_stopped(self) -> bool:
        """Whether a training has ended early in one of the runs, right after an evaluation or by ``loader.stop()``."""
        if find_all([self.stock, *self.shared], "early stop"):
            return True
        last_steps = {end.training: end.step for end in self.stock.find("end")}
        early_ends = [end for end in self.stock.find("end") if end.is_early]
        early_ends += [end for end in find_all(self.survivors, "end") if end.step < last_steps[end.training]]
        evaluated = {(event.training, event.step) for event in self.stock.find("evaluation")}
        return any((end.training, end.step) in evaluated for end in early_ends)

    def drop_failed_latecomer(self) -> "Runs":
        """Return these runs without a machine that started after the end and failed, so that the rest can be judged."""
        return replace(self, shared=[record for record in self.shared if record.name != LATECOMER or record.code == 0])

    def split(self) -> list["Runs"]:
        """Return one ``Runs`` for each training that the stock run has ended, with only that training's events."""
        return [
            Runs(
                self.stock.select(end.training),
                [record.select(end.training) for record in self.shared],
                self.control and self.control.select(end.training),
            )
            for end in self.stock.find("end")
        ]

    def align(self) -> "Runs":
        """Return these runs with the stock run's steps renumbered like the shared run's, if the script has resumed.

        In the stock run, an Accelerate loop's steps are counted from zero. Only the shared run sees the step at which
        it resumes.
        """
        without_start = {begin.training for begin in self.stock.find("begin") if begin.start is None}
        begins = [begin for record in self.shared if record.name == "first" for begin in record.find("begin")]
        starts = {begin.training: begin.start for begin in begins if begin.training in without_start}

        def shift(record: Record) -> Record:
            events = [Event(**vars(event)) for event in record.events]
            for event in events:
                if hasattr(event, "step"):
                    event.step += starts.get(event.training, 0)
            return replace(record, events=events)

        return Runs(shift(self.stock), self.shared, self.control and shift(self.control))


def count_samples(records: Iterable[Record]) -> Counter[int]:
    """Return how often these machines have trained each sample, by the sample's checksum."""
    return Counter(sample for batch in find_all(records, "batch") for sample in batch.samples)


def are_close(first: Sequence[float], second: Sequence[float]) -> bool:
    """Return whether two lists of rates or scores have the same length, and differ only by rounding."""
    pairs = zip_longest(first, second, fillvalue=math.nan)
    return all(math.isclose(value, other, rel_tol=TOLERANCE, abs_tol=1e-12) for value, other in pairs)


def find_all(records: Iterable[Record], kind: str) -> list[Event]:
    """Return the events of a kind from several machines, sorted by training and step."""
    events = (event for record in records for event in record.find(kind))
    return sorted(events, key=lambda event: (event.training, getattr(event, "step", 0)))
