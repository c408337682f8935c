"""The reports from which every node builds the same log of a job: its losses, its other logs, and its totals.

They are numbered without gaps, created once, and never changed::

    job/reports/{n:010d}
"""

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from typing import Annotated, Any, Final, TypeAlias, TypeGuard

from msgspec import Meta

from gradientmail_core.protocol.keys import JOB
from gradientmail_core.protocol.strict_json import Count as Whole
from gradientmail_core.protocol.strict_json import (
    Hex,
    InvalidField,
    Rejected,
    Text,
    canonical_json,
    convert,
    load_object,
    parse_or_reject,
)

REPORTS: Final = f"{JOB}reports/"
MAX_REPORT_BYTES: Final = 4 << 20
MAX_ITEMS: Final = 2000
"""The most logs in a report, and the most counts. What doesn't fit goes into the next one."""
MAX_NAMES: Final = 400
MAX_TEXT_LENGTH: Final = 256
"""With these two limits, a report has room for any single log, even if each character needs an escape."""
MAX_LABEL_LENGTH: Final = 2 * MAX_TEXT_LENGTH
LARGEST: Final = 1e100
"""The limit of amounts and integers, so that sums stay finite."""

REDUCTIONS: Final[Mapping[str, Callable[[list[float]], float]]] = {"all sum": sum, "all max": max, "all min": min}
"""In place of a total's name, these say that the nodes' values aren't averaged."""

Value: TypeAlias = int | float | str | None
_NOT_FINITE: Final = ("nan", "inf", "-inf")


@dataclass(frozen=True, slots=True)
class Count:
    """What the job's steps from ``start`` to ``stop`` - 1 add to its totals, such as their tokens, by name."""

    start: Whole
    stop: Whole
    amounts: Mapping[str, Any]

    def check(self) -> None:
        is_valid = all(_is_text(name) and is_amount(amount) for name, amount in self.amounts.items())
        if self.start >= self.stop or not is_valid or len(self.amounts) > MAX_NAMES:
            raise InvalidField("a count has no steps, or invalid amounts")


@dataclass(frozen=True, slots=True)
class NodeLog:
    """What one node's trainer has logged in one call. The nodes' logs with one position and label make one entry.

    Attributes:
        position: The trainer's step counter.
        label: Tells the log from others at this position. Only the plugin knows what it means.
        values: The logged values by name, in their order.
        weight: How many steps the node has trained since its last log of this kind.
        totals: For each value that is a total of the job, the name of that total; or a name in ``REDUCTIONS``.
        is_shown: Whether the node was alone, and has given these values to its trackers already.
    """

    position: Whole
    label: Annotated[str, Meta(max_length=MAX_LABEL_LENGTH)]
    values: Mapping[str, Value]
    weight: Whole = 0
    totals: Mapping[str, Text] = field(default_factory=dict)
    is_shown: bool = False


@dataclass(frozen=True, slots=True)
class Report:
    """What one process adds to the job's log.

    Attributes:
        node: The node's name.
        writer: The incarnation of its process.
        reached: The node has reported its logs up to this position.
        closes: The logs up to this position become entries now.
        seconds: How long the job has run, without the time in which no node was there.
        logs: The node's new logs.
        counts: The amounts of its new steps.
        trackers: Digests of the tracker runs to which this process writes all entries that these lack so far.
    """

    node: Text
    writer: Text
    reached: Whole
    closes: Whole
    seconds: Annotated[float, Meta(ge=0, lt=LARGEST)] = 0.0
    logs: tuple[NodeLog, ...] = ()
    counts: Annotated[tuple[Count, ...], Meta(max_length=MAX_ITEMS)] = ()
    trackers: Annotated[tuple[Hex, ...], Meta(max_length=MAX_NAMES)] = ()

    def encode(self) -> bytes:
        """Return the report as canonical JSON. Values are pairs, which keep their order."""
        logs = [
            {
                "position": log.position,
                "label": log.label,
                "values": [[name, _encode_value(value)] for name, value in log.values.items()],
                "weight": log.weight,
                "totals": log.totals,
                "is_shown": log.is_shown,
            }
            for log in self.logs
        ]
        return canonical_json(replace(self, logs=logs))  # type: ignore[arg-type]  # only the encoder sees it


@dataclass(frozen=True, slots=True)
class _StoredLogs:
    logs: Annotated[tuple[dict[str, object], ...], Meta(max_length=MAX_ITEMS)]


@dataclass(frozen=True, slots=True)
class _StoredValues:
    values: Annotated[tuple[object, ...], Meta(max_length=MAX_NAMES)]


def report_key(number: int) -> str:
    """Return the mailbox key of the report with this number."""
    return f"{REPORTS}{number:010d}"


def is_storable(values: Mapping[str, object]) -> TypeGuard[Mapping[str, Value]]:
    """Return whether a report can hold these logged values: numbers and short texts, under short names."""
    return len(values) <= MAX_NAMES and all(_is_text(name) and _is_value(value) for name, value in values.items())


def is_amount(value: object) -> TypeGuard[float]:
    """Return whether ``value`` is a number that a total may contain. NaN isn't."""
    return isinstance(value, int | float) and not isinstance(value, bool) and abs(value) < LARGEST


def parse_report(body: bytes) -> Report | Rejected:
    """Parse a stored report, or return why it is invalid."""

    def parse() -> Report:
        stored = load_object(body, MAX_REPORT_BYTES)
        logs = tuple(map(_parse_log, convert(stored, _StoredLogs).logs))
        return replace(convert(stored | {"logs": []}, Report), logs=logs)

    return parse_or_reject(parse)


def _is_text(value: object) -> TypeGuard[str]:
    """Return whether ``value`` is a string that is short enough for a name or a value."""
    return isinstance(value, str) and len(value) <= MAX_TEXT_LENGTH


def _is_value(value: object) -> TypeGuard[Value]:
    """Return whether ``value`` may be logged. Any float may, because a loss of NaN is worth seeing."""
    return value is None or isinstance(value, bool | float) or is_amount(value) or _is_text(value)


def _encode_value(value: Value) -> object:
    """Return ``value`` for JSON, which has no NaN and no infinity. These become a list with their name."""
    return [str(float(value))] if isinstance(value, float) and not math.isfinite(value) else value


def _parse_log(stored: dict[str, object]) -> NodeLog:
    values: dict[str, Value] = {}
    for pair in convert(stored, _StoredValues).values:
        match pair:
            case [name, [word]] if _is_text(name) and word in _NOT_FINITE:
                values[name] = float(word)
            case [name, value] if _is_text(name) and _is_value(value):
                values[name] = value
            case _:
                raise InvalidField("values is not a list of names with their values")
    log = convert(stored | {"values": {}}, NodeLog)
    return replace(log, values=values, totals={name: log.totals[name] for name in values if name in log.totals})
