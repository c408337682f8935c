"""Any bytes are parsed to a value of the right type or to a reason, never to an exception."""

import json
from collections.abc import Callable, Mapping
from dataclasses import dataclass, make_dataclass
from typing import Annotated, Any, Literal

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec import Meta

from gradientmail_core.protocol.strict_json import (
    MAX_COUNT,
    MAX_SECONDS,
    Count,
    Hex,
    InvalidField,
    Name,
    Number,
    Omissible,
    Rejected,
    Seconds,
    Sha256,
    Text,
    canonical_json,
    decode,
    load_object,
    matching,
    parse_or_reject,
)

LONGEST = 10_000

VALUES = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False, allow_infinity=False) | st.text(),
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(st.text(), inner, max_size=4),
    max_leaves=12,
)


@dataclass(frozen=True)
class Empty:
    pass


KINDS: dict[str, object] = {
    "text": Text,
    "count": Count,
    "number": Number,
    "flag": bool,
    "items": Annotated[tuple[object, ...], Meta(max_length=3)],
    "objects": Annotated[tuple[Empty, ...], Meta(max_length=3)],
    "object": Empty,
    "mapping": Mapping[str, object],
    "optional_text": Text | None,
    "optional_number": Number | None,
}
ACCEPTED = {
    "text": {"word"},
    "count": {"0", "7"},
    "number": {"0", "7", "0.5", "-1"},
    "flag": {"true"},
    "items": {"[]", "[1]", "[{}]"},
    "objects": {"[]", "[{}]"},
    "object": {"{}"},
    "mapping": {"{}"},
    "optional_text": {"null", "word"},
    "optional_number": {"null", "0", "7", "0.5", "-1"},
}
JSON_VALUES: dict[str, object] = {
    "null": None, "true": True, "0": 0, "7": 7, "-1": -1, "0.5": 0.5, "word": "word", "[]": [], "[1]": [1],
    "[{}]": [{}], "{}": {}, "four": [{}, {}, {}, {}],
}  # fmt: skip


def read(body: bytes | str) -> Empty | Rejected:
    return decode(body, Empty, LONGEST)


def read_field(kind: object, body: str) -> Any:
    """Return the field ``x`` of a record in which it has the type ``kind`` and a default, or the rejection."""
    record = decode(body, make_dataclass("Record", [("x", kind, "default")], frozen=True), 10**6)
    return record if isinstance(record, Rejected) else record.x


def read_value(kind: object, value: object) -> Any:
    return read_field(kind, json.dumps({"x": value}))


@given(st.binary(max_size=200) | st.text(max_size=200))
@settings(deadline=None)
def test_arbitrary_bytes_never_raise(body: bytes | str) -> None:
    assert isinstance(read(body), Empty | Rejected)


@given(VALUES)
@settings(deadline=None)
def test_only_json_objects_are_accepted(value: object) -> None:
    assert isinstance(read(json.dumps(value)), Empty) == isinstance(value, dict)


def nested(levels: int, opening: str, closing: str) -> str:
    return '{"x":' + opening * levels + "1" + closing * levels + "}"


@pytest.mark.parametrize(("opening", "closing"), [("[", "]"), ('{"a":', "}"), ('[{"a":', "}]")])
def test_deep_nesting_is_rejected(opening: str, closing: str) -> None:
    for levels in (1, 8, 15):
        assert isinstance(read(nested(levels, opening, closing)), Empty)
    for levels in (40, 400, *range(900, 1000, 7), 100_000):
        assert isinstance(decode(nested(levels, opening, closing), Empty, 10**6), Rejected), levels


@pytest.mark.parametrize("body", ['{"a":1,"a":1}', '{"b":{"a":1,"a":2}}', '{"b":[{"a":1,"c":0,"a":2}]}'])
def test_duplicate_names_are_rejected(body: str) -> None:
    assert read(body) == Rejected("it contains a name twice")


@pytest.mark.parametrize("number", ["NaN", "Infinity", "-Infinity", "1e999", "-1e999", "1" + "0" * 400, "9" * 5000])
def test_non_finite_numbers_are_rejected(number: str) -> None:
    assert isinstance(read_field(Number, f'{{"x":{number}}}'), Rejected)
    assert isinstance(read_field(Count, f'{{"x":{number}}}'), Rejected)


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("value", JSON_VALUES)
def test_fields_are_checked_for_their_type(kind: str, value: str) -> None:
    result = read_value(KINDS[kind], JSON_VALUES[value])
    assert isinstance(result, Rejected) == (value not in ACCEPTED[kind])


@pytest.mark.parametrize("kind", KINDS)
def test_missing_field_is_named(kind: str) -> None:
    assert read_field(KINDS[kind], "{}") == Rejected("x is missing")


def test_omissible_field_has_its_default_and_its_limits() -> None:
    assert read_field(Omissible[Seconds], "{}") == "default"
    assert [read_value(Omissible[Seconds], value) for value in (-1, 2, 1e300)] == [0, 2, MAX_SECONDS]
    assert isinstance(read_value(Omissible[Seconds], None), Rejected)


@dataclass(frozen=True)
class Span:
    start: Seconds
    stop: Seconds = 9.0

    def check(self) -> None:
        if self.start > self.stop:
            raise InvalidField("it is backwards")


@pytest.mark.parametrize(
    ("kind", "wrap"),
    [
        (Span | None, lambda span: span),
        (tuple[Span, ...], lambda span: (span,)),
        (Mapping[str, Span], lambda span: {"a": span}),
    ],
)
def test_inner_records_are_required_adjusted_and_checked(kind: object, wrap: Callable[[object], object]) -> None:
    assert read_value(kind, wrap({"start": -1, "stop": 1})) == wrap(Span(0, 1))
    assert read_value(kind, wrap({"start": 1})) == Rejected("stop is missing")
    assert read_value(kind, wrap({"start": 2, "stop": 1})) == Rejected("it is backwards")


@pytest.mark.parametrize("word", ["\ud800", "\x1b[2J\n", "x" * 5000], ids=["surrogate", "escape", "long"])
def test_unknown_word_gives_a_short_printable_reason(word: str) -> None:
    reason = read_value(Literal["a"], word).reason
    assert len(reason) < 200 and reason.isprintable()


@given(st.sampled_from(sorted(KINDS)), VALUES)
@settings(deadline=None)
def test_field_values_never_raise(kind: str, value: object) -> None:
    read_value(KINDS[kind], value)


def test_limits_are_enforced() -> None:
    assert read_value(Count, MAX_COUNT) == MAX_COUNT
    for kind, value in ((Count, MAX_COUNT + 1), (Name, "x" * 65), (Text, "x" * 1025), (KINDS["items"], [1, 2, 3, 4])):
        assert isinstance(read_value(kind, value), Rejected)
    assert decode(b"{}" + b" " * 9, Empty, 10) == Rejected("it is longer than 10 bytes")


@pytest.mark.parametrize(
    ("pattern", "text", "matches"),
    [
        (Sha256, "a" * 64, True),
        (Sha256, "a" * 63, False),
        (Sha256, "a" * 64 + "\n", False),
        (Sha256, "A" * 64, False),
        (Sha256, "٣" * 64, False),
        (Hex, "0f", True),
        (Hex, "", False),
        (Hex, "x0f", False),
        (Annotated[str, matching("a|b")], "ab", False),
        (Hex, "0x1", False),
    ],
)
def test_patterns_match_the_whole_string(pattern: object, text: str, matches: bool) -> None:
    result = read_value(pattern, text)
    assert isinstance(result, str) == matches


def test_reason_contains_the_path() -> None:
    assert "x.start" in read_value(Span, {"start": "early", "stop": 1}).reason
    assert "x[1]" in read_value(tuple[Count, ...], [1, -1]).reason


def test_other_exceptions_are_not_hidden() -> None:
    def broken() -> None:
        raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        parse_or_reject(broken)
    with pytest.raises(InvalidField):
        load_object(b"[]", LONGEST)


@given(st.dictionaries(st.text(), VALUES, max_size=5))
@settings(deadline=None)
def test_canonical_json_ignores_order(value: dict[str, Any]) -> None:
    body = canonical_json(value)
    assert json.loads(body) == value
    assert canonical_json(dict(reversed(value.items()))) == body
    body.decode("ascii")


@pytest.mark.parametrize("value", [float("nan"), float("inf"), -float("inf")])
def test_canonical_json_rejects_non_finite_numbers(value: float) -> None:
    with pytest.raises(ValueError, match="JSON"):
        canonical_json({"x": value})
