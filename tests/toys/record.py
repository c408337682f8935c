"""What a node has done."""

import json
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, replace
from operator import itemgetter
from pathlib import Path
from typing import Any, Self


@dataclass(frozen=True, repr=False)
class Record:
    """The ``events`` that a node has written, and the ``output`` of its process if it had its own."""

    events: Sequence[dict[str, Any]]
    output: str

    @classmethod
    def read(cls, folder: Path | str, name: str) -> Self:
        *lines, _unfinished = _read_text(Path(folder, f"{name}.jsonl")).split("\n")
        return cls([json.loads(line) for line in lines], _read_text(Path(folder, f"{name}.log")))

    @property
    def end(self) -> dict[str, Any]:
        return self.find("end")[-1]

    def find(self, kind: str) -> list[dict[str, Any]]:
        return [event for event in self.events if event["kind"] == kind]

    def count(self, kind: str) -> int:
        return len(self.find(kind))

    def get(self, kind: str, *names: str) -> list[Any]:
        """Return one value of each event of a kind, or a tuple of several."""
        return list(map(itemgetter(*names), self.find(kind)))

    def describe(self, *kinds: str) -> list[dict[str, Any]]:
        """Return events without their times, to compare them with another node's."""
        return [event | {"at": 0} for kind in kinds for event in self.find(kind)]

    def select_rank(self, rank: int) -> Self:
        return replace(self, events=[event for event in self.events if event["rank"] == rank])

    def select_batches(self, start: int = 0, stop: int | None = None) -> Self:
        return replace(self, events=self.find("batch")[start:stop])


def _read_text(path: Path) -> str:
    return path.read_text(errors="replace") if path.exists() else ""


def count_samples(*nodes: Record) -> Counter[int]:
    return Counter(sample for node in nodes for samples in node.get("batch", "samples") for sample in samples)


def count_events(kind: str, *nodes: Record) -> int:
    return sum(node.count(kind) for node in nodes)


def assert_common_end(nodes: Sequence[Record], steps: int) -> None:
    """All processes end at the end of the schedule, with one model that contains each sample."""
    weights = nodes[0].end["weights"]
    assert min(weights) > 0, weights
    for node in nodes:
        ends = node.get("end", "step", "rate", "weights")
        assert ends and all(end == (steps, 0.0, weights) for end in ends), (ends, weights)
