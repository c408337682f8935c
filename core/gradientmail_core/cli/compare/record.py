"""What was observed of one machine."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from types import SimpleNamespace
from typing import TypeAlias

Event: TypeAlias = SimpleNamespace
"""Has ``kind``, ``rank``, ``time``, the number of its ``training``, and the values that the recorder gives its kind."""


@dataclass(frozen=True, slots=True)
class SavedFile:
    """When a file was last written, the checksums of the tensors in it, and its bytes."""

    time: float
    tensors: frozenset[int] = frozenset()
    size: int = 0


@dataclass(frozen=True, slots=True)
class Record:
    """A machine's events, its exit ``code`` or None if it didn't end, and its last ``output``."""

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
    """The large files for which a link wasn't enough."""

    def find(self, kind: str) -> list[Event]:
        """Return the events of a kind: the batches of all ranks, and otherwise those of rank 0."""
        return [one for one in self.events if one.kind == kind and (kind == "batch" or not one.rank)]


def find_all(records: Iterable[Record], kind: str) -> list[Event]:
    """Return the events of several machines, in the order of their steps."""
    return sorted((one for record in records for one in record.find(kind)), key=lambda one: (one.training, one.step))
