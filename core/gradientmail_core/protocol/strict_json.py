"""Strict parsing of JSON from the mailbox, which anyone with access may have written.

:func:`parse_object` limits size and depth and rejects duplicate names. Its fields are checked for type and range when
they are read. Inside a parser, an invalid field raises :class:`InvalidField`; :func:`parse_or_reject` turns that into a
:class:`Rejected` value, so invalid content never raises an exception elsewhere.
"""

import json
import math
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, fields, is_dataclass
from typing import TypeVar

T = TypeVar("T")

MAX_COUNT = 2**53
MAX_DEPTH = 32
SHA256 = re.compile(r"[0-9a-f]{64}\Z")
HEX = re.compile(r"[0-9a-f]{1,64}\Z")


@dataclass(frozen=True, slots=True)
class Rejected:
    """An object that is not what it should be, and why. The reason completes the sentence "ignored it: ..."."""

    reason: str


class InvalidField(Exception):
    """A field is missing, has the wrong type, or is out of range. Raise it only inside :func:`parse_or_reject`."""


class Fields:
    """A JSON object. Its methods return a field of the given name, or raise :class:`InvalidField`."""

    def __init__(self, raw: object, path: str = "") -> None:
        if not isinstance(raw, dict):
            raise InvalidField(f"{path or 'it'} is not a JSON object")
        self._raw = raw
        self._path = path

    def __contains__(self, name: str) -> bool:
        return name in self._raw

    def has_value(self, name: str) -> bool:
        """Return whether the field is there and not null."""
        return self._raw.get(name) is not None

    def _full_name(self, name: str) -> str:
        return f"{self._path}.{name}" if self._path else name

    def _get(self, name: str) -> object:
        if name not in self._raw:
            raise InvalidField(f"{self._full_name(name)} is missing")
        return self._raw[name]

    def text(self, name: str, pattern: re.Pattern[str] | None = None, longest: int = 1024) -> str:
        """Return a string of at most ``longest`` characters that matches ``pattern``."""
        value = self._get(name)
        if not isinstance(value, str) or len(value) > longest or (pattern is not None and not pattern.match(value)):
            raise InvalidField(f"{self._full_name(name)} is not a valid string")
        return value

    def optional_text(self, name: str, pattern: re.Pattern[str] | None = None) -> str | None:
        """Return a string, or None for null."""
        return None if self._get(name) is None else self.text(name, pattern)

    def count(self, name: str, most: int = MAX_COUNT) -> int:
        """Return an integer from 0 to ``most``."""
        value = self._get(name)
        if isinstance(value, bool) or not isinstance(value, int) or not 0 <= value <= most:
            raise InvalidField(f"{self._full_name(name)} is not an integer from 0 to {most}")
        return value

    def optional_count(self, name: str) -> int | None:
        """Return an integer from 0, or None for null."""
        return None if self._get(name) is None else self.count(name)

    def number(self, name: str) -> float:
        """Return a finite number."""
        value = self._get(name)
        if (
            isinstance(value, bool)
            or not isinstance(value, int | float)
            or abs(value) > 1e308
            or not math.isfinite(value)
        ):
            raise InvalidField(f"{self._full_name(name)} is not a finite number")
        return float(value)

    def optional_number(self, name: str) -> float | None:
        """Return a finite number, or None for null."""
        return None if self._get(name) is None else self.number(name)

    def flag(self, name: str) -> bool:
        """Return a boolean."""
        value = self._get(name)
        if not isinstance(value, bool):
            raise InvalidField(f"{self._full_name(name)} is not true or false")
        return value

    def items(self, name: str, most: int) -> Sequence[object]:
        """Return a list of at most ``most`` values."""
        value = self._get(name)
        if not isinstance(value, list) or len(value) > most:
            raise InvalidField(f"{self._full_name(name)} is not a list of at most {most} values")
        return value

    def objects(self, name: str, most: int) -> list["Fields"]:
        """Return a list of at most ``most`` objects."""
        return [Fields(item, f"{self._full_name(name)}[{index}]") for index, item in enumerate(self.items(name, most))]

    def mapping(self, name: str) -> Mapping[str, object]:
        """Return a nested object without checking its fields."""
        value = self._get(name)
        if not isinstance(value, dict):
            raise InvalidField(f"{self._full_name(name)} is not an object")
        return value

    def object(self, name: str) -> "Fields":
        """Return a nested object."""
        return Fields(self._get(name), self._full_name(name))


def _reject_duplicates(pairs: list[tuple[str, object]]) -> dict[str, object]:
    fields = dict(pairs)
    if len(fields) != len(pairs):
        raise InvalidField("it contains a name twice")
    return fields


def _reject_constant(name: str) -> object:
    raise InvalidField(f"it contains {name}, which is not valid JSON")


_STRICT = json.JSONDecoder(object_pairs_hook=_reject_duplicates, parse_constant=_reject_constant)


def parse_object(body: bytes | str, longest: int) -> Fields:
    """Return the JSON object in ``body``, which may have ``longest`` bytes; otherwise raise :class:`InvalidField`."""
    if len(body) > longest:
        raise InvalidField(f"it is longer than {longest} bytes")
    try:
        text = body if isinstance(body, str) else body.decode("utf-8")
        raw = _STRICT.decode(text)
    except (ValueError, RecursionError) as error:
        raise InvalidField(f"it is not valid JSON ({type(error).__name__})") from None
    if text.count("{") + text.count("[") > MAX_DEPTH:
        _check_depth(raw, MAX_DEPTH)
    return Fields(raw)


def _check_depth(value: object, levels: int) -> None:
    if isinstance(value, dict | list):
        if levels == 0:
            raise InvalidField(f"it has more than {MAX_DEPTH} levels")
        for inner in value.values() if isinstance(value, dict) else value:
            _check_depth(inner, levels - 1)


def parse_or_reject(parse: Callable[[], T]) -> T | Rejected:
    """Return the result of ``parse()``, or :class:`Rejected` if it raises :class:`InvalidField`."""
    try:
        return parse()
    except InvalidField as problem:
        return Rejected(str(problem))


def _record_fields(record: object) -> dict[str, object]:
    """Return a dataclass's fields by name. The encoder expects a TypeError for other types."""
    kind = type(record)
    if kind not in _FIELD_NAMES:
        if not is_dataclass(kind):
            raise TypeError(f"{kind.__name__} can't be written as JSON")
        _FIELD_NAMES[kind] = tuple(field.name for field in fields(kind))
    return {name: getattr(record, name) for name in _FIELD_NAMES[kind]}


_FIELD_NAMES: dict[type, tuple[str, ...]] = {}
_CANONICAL = json.JSONEncoder(
    sort_keys=True, separators=(",", ":"), ensure_ascii=True, allow_nan=False, default=_record_fields
)


def canonical_json(value: object) -> bytes:
    """Encode ``value`` in the one canonical way: sorted names, no spaces, ASCII. Dataclasses become objects."""
    return _CANONICAL.encode(value).encode()
