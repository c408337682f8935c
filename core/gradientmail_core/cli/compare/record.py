"""What was observed of one machine."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import TypeAlias

Event: TypeAlias = SimpleNamespace
"""Has ``kind``, ``rank``, ``time``, the number of its ``training``, and the values that the recorder gives its kind."""


@dataclass(frozen=True, slots=True)
class SavedFile:
    """When a file was last written, and the checksums of the tensors in it."""

    time: float
    tensors: frozenset[int] = frozenset()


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

    def find(self, kind: str) -> list[Event]:
        """Return the events of a kind: the batches of all ranks, and otherwise those of rank 0."""
        return [one for one in self.events if one.kind == kind and (kind == "batch" or not one.rank)]


def find_all(records: Iterable[Record], kind: str) -> list[Event]:
    """Return the events of several machines, in the order of their steps."""
    return sorted((one for record in records for one in record.find(kind)), key=lambda one: (one.training, one.step))
