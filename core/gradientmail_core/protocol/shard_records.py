"""Records that say which samples of a stream with shards belong to which step of a job.

Created once and never changed::

    job/shards/{n:010d}     a division for each process of a node, as compressed JSON; the newest valid one counts
"""

import json
import zlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple, TypeAlias

from gradientmail_core.protocol.keys import JOB
from gradientmail_core.protocol.strict_json import MAX_COUNT, Rejected

MAX_DIVISION_BYTES: Final = 2**24
"""Half a million spans. A job has a few for each unmerged step."""
LEFTOVER: Final = 0
"""The part that the stream's buffers held when it was divided. The shards are the parts from 1."""

PartName: TypeAlias = tuple[int, int]
"""The numbers of a pass over the stream, and of a part in it."""


class Span(NamedTuple):
    """The samples of a part from ``start`` to ``stop`` - 1. The first is in or after ``block``, at ``block_start``."""

    lap: int
    part: int
    start: int = 0
    stop: int = 0
    block: int = 0
    block_start: int = 0

    @property
    def name(self) -> PartName:
        return self.lap, self.part

    @property
    def size(self) -> int:
        return self.stop - self.start


Dealt: TypeAlias = tuple[Sequence[Span], Mapping[PartName, int]]
"""The samples of a step, and the first sample of each part that isn't merged."""


class OpenPart(NamedTuple):
    """A part whose end no node has found. Steps have its samples before ``next.start``. The ``reader`` continues it."""

    next: Span
    reader: str = ""


@dataclass(frozen=True, slots=True)
class Division:
    """In pass number ``lap``, so many shards are ``begun``. ``steps`` has the samples of steps that aren't done."""

    lap: int = 0
    begun: int = 0
    parts: tuple[OpenPart, ...] = ()
    steps: Mapping[int, tuple[Span, ...]] = field(default_factory=dict)

    def find_unmerged(self) -> dict[PartName, int]:
        """Return the first sample of each part that a step may still need."""
        spans = [part.next for part in self.parts] + [span for spans in self.steps.values() for span in spans]
        return {span.name: span.start for span in sorted(spans, reverse=True)}


@dataclass(frozen=True, slots=True)
class Request:
    """What a process knows of its stream when it asks for so many ``samples`` for a step.

    The stream has ``shards``. It was divided as in ``first``, when ``first_shards`` of them were left in that pass.
    One machine would read ``mixed`` shards at once, with so many ``workers``. ``blocks`` are those that this process
    is in, and it has found the ``ends`` of parts.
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
        return self.first_shards if lap == self.first.lap else self.shards


def division_key(number: int) -> str:
    """Return the key of the ``number``-th record."""
    return f"{JOB}shards/{number:010d}"


def encode_divisions(divisions: Sequence[Division]) -> bytes:
    """Return a record's bytes."""
    fields = [
        {"lap": one.lap, "begun": one.begun, "parts": one.parts, "steps": list(one.steps.items())} for one in divisions
    ]
    return zlib.compress(json.dumps(fields, separators=(",", ":")).encode())


def parse_divisions(body: bytes, requests: Sequence[Request]) -> list[Division] | Rejected:
    """Return the divisions in a record, if they fit the streams of the ``requests``."""
    try:
        stored = json.loads(zlib.decompressobj().decompress(body, MAX_DIVISION_BYTES))
        return [_parse_division(fields, request) for fields, request in zip(stored, requests, strict=True)]
    except (zlib.error, ValueError, TypeError, LookupError, RecursionError):
        return Rejected("it isn't a division of this stream")


def parse_count(value: object) -> int:
    """Return ``value`` if it is a whole number from 0; otherwise raise :class:`ValueError`."""
    if type(value) is not int or not 0 <= value <= MAX_COUNT:
        raise ValueError("not a count")
    return value


def _parse_division(fields: Any, request: Request) -> Division:
    def parse_span(numbers: Any) -> Span:
        span = Span(*map(parse_count, numbers))
        if not span.block_start <= span.start <= span.stop or span.part > request.count_shards(span.lap):
            raise ValueError("not a span")
        return span

    parts = tuple(OpenPart(parse_span(span), str(reader)) for span, reader in fields["parts"])
    steps = {parse_count(step): tuple(map(parse_span, spans)) for step, spans in fields["steps"]}
    if any(sum(span.size for span in spans) > request.samples for spans in steps.values()):
        raise ValueError("too many samples")
    return Division(parse_count(fields["lap"]), parse_count(fields["begun"]), parts, steps)
