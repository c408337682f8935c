"""Records that say which samples of a stream with shards belong to which step of a job.

Created once and never changed::

    job/shards/{n:010d}     a division for each process of a node, as compressed JSON; the newest valid one counts
"""

import json
import zlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple, TypeAlias

from gradientmail_core.protocol.keys import JOB
from gradientmail_core.protocol.strict_json import Count, InvalidField, Rejected, convert

MAX_DIVISION_BYTES: Final = 2**24
"""Half a million spans. A job has a few for each unmerged step."""
LEFTOVER: Final = 0
"""The part that the stream's buffers held when it was divided. The shards are the parts from 1."""

PartName: TypeAlias = tuple[int, int]
"""The numbers of a pass over the stream, and of a part in it."""


class Span(NamedTuple):
    """A range of consecutive samples in one part of a streamed dataset.

    A *part* is a shard, or what the stream's buffers held when the nodes divided it. A shard is read in *blocks*, and a
    reader can begin at the start of any block.

    Attributes:
        lap: The number of the pass over the stream.
        part: The number of the part in that pass; shards count from 1.
        start: The index of the first sample in the part.
        stop: The index after the last sample.
        block: The block that contains the first sample, or an earlier block.
        block_start: The index of that block's first sample.
    """

    lap: Count
    part: Count
    start: Count = 0
    stop: Count = 0
    block: Count = 0
    block_start: Count = 0

    @property
    def name(self) -> PartName:
        """The numbers of the pass and of the part, which identify the part that the samples belong to."""
        return self.lap, self.part

    @property
    def size(self) -> int:
        """The number of samples."""
        return self.stop - self.start


Dealt: TypeAlias = tuple[Sequence[Span], Mapping[PartName, int]]
"""The samples of a step, and the first sample of each part that isn't merged."""


class OpenPart(NamedTuple):
    """A part of a streamed dataset, usually a shard, whose end no node has reached yet.

    Attributes:
        next: Where reading continues. The samples before ``next.start`` are already assigned to steps.
        reader: The name of the node that continues to read the part; empty if there is none.
    """

    next: Span
    reader: str = ""


@dataclass(frozen=True, slots=True)
class Division:
    """The assignment of a sharded stream's samples to the steps of a shared job, and the progress in its shards.

    Attributes:
        lap: The number of the current pass over the stream.
        begun: How many shards nodes have begun to read in this pass.
        parts: The parts whose end no node has reached yet.
        steps: The samples of each step that isn't done.
    """

    lap: int = 0
    begun: int = 0
    parts: tuple[OpenPart, ...] = ()
    steps: Mapping[int, tuple[Span, ...]] = field(default_factory=dict)

    def find_unmerged(self) -> dict[PartName, int]:
        """Return, for each part of the stream that is in use, the first sample that a step may still need."""
        spans = [part.next for part in self.parts] + [span for spans in self.steps.values() for span in spans]
        # In descending order, each part's lowest start comes last, and replaces the others.
        return {span.name: span.start for span in sorted(spans, reverse=True)}


@dataclass(frozen=True, slots=True)
class Request:
    """A process's request for the samples of a step, with what it knows about its sharded stream.

    Attributes:
        samples: How many samples the process needs for a step.
        shards: How many shards the stream has.
        first: The division at the moment when the stream was divided among the nodes.
        first_shards: How many shards were left in that pass.
        mixed: How many shards a single machine would read at once.
        workers: The number of the data loader's workers.
        blocks: The blocks of the shards that this process is reading.
        ends: The lengths of the parts whose end this process has reached in its last read.
    """

    samples: int
    shards: int
    first: Division
    first_shards: int
    mixed: int = 1
    workers: int = 0
    blocks: tuple[Span, ...] = ()
    ends: tuple[tuple[PartName, int], ...] = ()

    def count_shards(self, lap: int) -> int:
        """Return how many shards a pass over the stream has. The pass in which it was divided may have fewer."""
        return self.first_shards if lap == self.first.lap else self.shards


@dataclass(frozen=True, slots=True)
class StoredDivision:
    """A :class:`Division` as JSON holds it, with pairs in place of its mapping of steps."""

    lap: Count
    begun: Count
    parts: tuple[tuple[Span, str], ...]
    steps: tuple[tuple[Count, tuple[Span, ...]], ...]


def division_key(number: int) -> str:
    """Return the mailbox key of the ``number``-th record that divides a stream's samples among a job's steps."""
    return f"{JOB}shards/{number:010d}"


def encode_divisions(divisions: Sequence[Division]) -> bytes:
    """Serialize the divisions of a stream's samples, one for each process of a node, as zlib-compressed JSON."""
    fields = [
        {"lap": division.lap, "begun": division.begun, "parts": division.parts, "steps": list(division.steps.items())}
        for division in divisions
    ]
    return zlib.compress(json.dumps(fields, separators=(",", ":")).encode())


def load_divisions(body: bytes) -> list[StoredDivision] | Rejected:
    """Decompress and parse what :func:`encode_divisions` returned, without asking whether it fits a stream."""
    try:
        return convert(json.loads(zlib.decompressobj().decompress(body, MAX_DIVISION_BYTES)), list[StoredDivision])
    except (zlib.error, ValueError, RecursionError, InvalidField):
        return Rejected("it isn't a division of this stream")


def parse_divisions(body: bytes, requests: Sequence[Request]) -> list[Division] | Rejected:
    """Decompress and parse a record that divides a stream's samples among steps, or reject it.

    The record must have one division for each of the ``requests``, which fits that process's stream.
    """
    divisions = load_divisions(body)
    if isinstance(divisions, Rejected):
        return divisions
    if len(divisions) != len(requests) or not all(map(_fits, divisions, requests)):
        return Rejected("it isn't a division of this stream")
    return [
        Division(stored.lap, stored.begun, tuple(OpenPart(*part) for part in stored.parts), dict(stored.steps))
        for stored in divisions
    ]


def _fits(stored: StoredDivision, request: Request) -> bool:
    """Return whether a division names only shards of the requester's stream, and gives no step too many samples."""
    if any(sum(span.size for span in spans) > request.samples for _, spans in stored.steps):
        return False
    named = [span for span, _ in stored.parts] + [span for _, spans in stored.steps for span in spans]
    return all(
        span.block_start <= span.start <= span.stop and span.part <= request.count_shards(span.lap) for span in named
    )
