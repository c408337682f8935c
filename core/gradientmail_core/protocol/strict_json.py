"""Strict parsing of JSON from the mailbox, which anyone with access may have written.

A record is declared once, as a frozen dataclass. :func:`canonical_json` writes it, and :func:`decode` reads it:

* Its annotations give the type and the limits of each field, which msgspec checks. Unknown fields are ignored.
* A field must be stored even if it has a default, unless it is :data:`Omissible`.
* A field with :class:`Adjust` is corrected, for example clamped.
* A method ``check``, if there is one, raises :class:`InvalidField` for what the annotations can't express.

All this applies only to reading. So it is not in ``__post_init__``, which would also change what a node writes.
"""

import json
import math
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, fields, is_dataclass
from functools import cache
from typing import Annotated, Any, NamedTuple, TypeAlias, TypeVar, get_args, get_type_hints

import msgspec
from msgspec import Meta

T = TypeVar("T")

MAX_COUNT = 2**53
MAX_DEPTH = 32
MAX_SECONDS = 1e6
"""Stored durations are cut to this, so that no sum or product of a few of them becomes infinite."""
MAX_PROBLEM_LENGTH = 100
"""A reason is shown to people, and msgspec quotes an unknown word in full."""
SHA256 = re.compile(r"[0-9a-f]{64}\Z")


@dataclass(frozen=True, slots=True)
class Rejected:
    """A parser's result for a stored object that is invalid or missing.

    Attributes:
        reason: Why the object can't be used. It completes the sentence "ignored it: ...".
    """

    reason: str


class InvalidField(Exception):
    """A field is missing, has the wrong type, or is out of range. Raise it only inside :func:`parse_or_reject`."""


@dataclass(frozen=True, slots=True)
class Adjust:
    """In the outermost ``Annotated`` of a field: the function that corrects a stored value other than null."""

    correct: Callable[[Any], object]


def clamped(lowest: float, highest: float = math.inf) -> Adjust:
    """Return the annotation for a number that is moved into its range, where rejecting it would lose the record."""
    return Adjust(lambda value: min(max(value, lowest), highest))


def matching(pattern: str) -> Meta:
    """Return the annotation for a string that matches ``pattern`` as a whole. By itself, msgspec only searches."""
    return Meta(pattern=rf"\A(?:{pattern})\Z")


_OMISSIBLE = object()
Omissible: TypeAlias = Annotated[T, _OMISSIBLE]
"""A field that has its default if it isn't stored, because some writers leave it out or didn't have it yet."""

Count: TypeAlias = Annotated[int, Meta(ge=0, le=MAX_COUNT)]
Number: TypeAlias = Annotated[float, Meta(ge=-1e308, le=1e308)]  # JSON's 1e999 is read as infinity
Seconds: TypeAlias = Annotated[Number, clamped(0.0, MAX_SECONDS)]
Name: TypeAlias = Annotated[str, Meta(max_length=64)]
Text: TypeAlias = Annotated[str, Meta(max_length=1024)]
Hex: TypeAlias = Annotated[str, matching("[0-9a-f]{1,64}")]
Sha256: TypeAlias = Annotated[str, matching("[0-9a-f]{64}")]


def _reject_duplicates(pairs: list[tuple[str, object]]) -> dict[str, object]:
    """Build a JSON object's dictionary from its pairs; raise :class:`InvalidField` if a name occurs twice."""
    fields = dict(pairs)
    if len(fields) != len(pairs):
        raise InvalidField("it contains a name twice")
    return fields


def _reject_constant(name: str) -> object:
    """Raise :class:`InvalidField` for NaN or Infinity, which Python's JSON decoder would otherwise accept."""
    raise InvalidField(f"it contains {name}, which is not valid JSON")


_STRICT = json.JSONDecoder(object_pairs_hook=_reject_duplicates, parse_constant=_reject_constant)


def decode(body: bytes | str, kind: type[T], longest: int, /, **expected: object) -> T | Rejected:
    """Parse a stored record of at most ``longest`` bytes, or return why it is invalid.

    Args:
        expected: The values that some of its fields must have, such as ``run``.
    """
    return parse_or_reject(lambda: convert(load_object(body, longest), kind, **expected))


def load_object(body: bytes | str, longest: int) -> dict[str, object]:
    """Parse an untrusted JSON object, without checking its fields. msgspec's decoder would allow a name twice.

    Raises:
        InvalidField: ``body`` has more than ``longest`` bytes, isn't a valid JSON object, has a name twice, or is
            nested too deeply.
    """
    if len(body) > longest:
        raise InvalidField(f"it is longer than {longest} bytes")
    try:
        text = body if isinstance(body, str) else body.decode("utf-8")
        raw = _STRICT.decode(text)
    except (ValueError, RecursionError) as error:
        raise InvalidField(f"it is not valid JSON ({type(error).__name__})") from None
    # Counting brackets is a quick upper bound for the depth.
    if text.count("{") + text.count("[") > MAX_DEPTH:
        _check_depth(raw, MAX_DEPTH)
    if not isinstance(raw, dict):
        raise InvalidField("it is not a JSON object")
    return raw


def _check_depth(value: object, levels: int) -> None:
    """Raise :class:`InvalidField` if a JSON value's lists and objects are nested more than ``levels`` deep."""
    if isinstance(value, dict | list):
        if levels == 0:
            raise InvalidField(f"it has more than {MAX_DEPTH} levels")
        for inner in value.values() if isinstance(value, dict) else value:
            _check_depth(inner, levels - 1)


def convert(stored: object, kind: type[T], /, **expected: object) -> T:
    """Build a record from an untrusted JSON value, as :func:`decode` does, or raise :class:`InvalidField`."""
    try:
        record = msgspec.convert(stored, kind)
    except msgspec.ValidationError as error:
        problem, separator, place = str(error).rpartition(" - at ")
        raise InvalidField(problem[:MAX_PROBLEM_LENGTH] + separator + place) from None
    except UnicodeError:  # half of a surrogate pair, which msgspec can't compare with the words that it knows
        raise InvalidField("it contains a word that is not valid Unicode") from None
    for name, value in expected.items():
        if getattr(record, name) != value:
            raise InvalidField(f"it belongs to another {name}")
    _finish(record, stored)
    return record


class _FieldRule(NamedTuple):
    """What is left to do for a field of a record after msgspec has checked it."""

    name: str
    is_omissible: bool
    holds_records: bool
    adjust: Adjust | None


@cache
def _read_rules(kind: type) -> tuple[_FieldRule, ...]:
    rules = []
    for name, hint in get_type_hints(kind, include_extras=True).items():
        marks = getattr(hint, "__metadata__", ())
        adjust = next((mark for mark in marks if isinstance(mark, Adjust)), None)
        rules.append(_FieldRule(name, _OMISSIBLE in marks, _holds_records(hint), adjust))
    return tuple(rules)


def _holds_records(hint: object) -> bool:
    return (isinstance(hint, type) and is_dataclass(hint)) or any(map(_holds_records, get_args(hint)))


def _finish(value: Any, stored: Any) -> None:
    """Require, adjust and check the fields of all records in ``value``, which msgspec has built from ``stored``."""
    if isinstance(value, tuple | list):
        for item, stored_item in zip(value, stored, strict=True):
            _finish(item, stored_item)
    elif isinstance(value, dict):
        for key, item in value.items():
            _finish(item, stored[key])
    elif value is not None:
        _finish_record(value, stored)


def _finish_record(record: Any, stored: Mapping[str, object]) -> None:
    for name, is_omissible, holds_records, adjust in _read_rules(record.__class__):
        if name not in stored:
            if not is_omissible:
                raise InvalidField(f"{name} is missing")
            continue
        if holds_records:
            _finish(getattr(record, name), stored[name])
        if adjust is not None and stored[name] is not None:
            # The record is frozen, but nobody has seen it yet.
            object.__setattr__(record, name, adjust.correct(getattr(record, name)))
    if hasattr(record, "check"):
        record.check()


def parse_or_reject(parse: Callable[[], T]) -> T | Rejected:
    """Return the result of ``parse()``, or :class:`Rejected` if it raises :class:`InvalidField`."""
    try:
        return parse()
    except InvalidField as problem:
        return Rejected(str(problem))


def record_fields(record: object) -> dict[str, object]:
    """Return a dataclass's fields by name, for the JSON encoder. Other types raise the TypeError that it expects."""
    cls = type(record)
    if cls not in _FIELD_NAMES:
        if not is_dataclass(cls):
            raise TypeError(f"{cls.__name__} can't be written as JSON")
        _FIELD_NAMES[cls] = tuple(field.name for field in fields(cls))
    return {name: getattr(record, name) for name in _FIELD_NAMES[cls]}


_FIELD_NAMES: dict[type, tuple[str, ...]] = {}
_CANONICAL = json.JSONEncoder(
    sort_keys=True, separators=(",", ":"), ensure_ascii=True, allow_nan=False, default=record_fields
)


def canonical_json(value: object) -> bytes:
    """Encode ``value`` in the one canonical way: sorted names, no spaces, ASCII. Dataclasses become objects."""
    return _CANONICAL.encode(value).encode()
