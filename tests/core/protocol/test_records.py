"""Records are read back as they were written; anything else is rejected with a reason."""

import json
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from gradientmail_core.mailbox.base import is_valid_key
from gradientmail_core.protocol.records import (
    MAX_MANIFEST_BYTES,
    MAX_RECORD_BYTES,
    Claim,
    JobMeasures,
    Manifest,
    RoundRecord,
    Section,
    SnapshotRecord,
    digest,
    parse_claim,
    parse_manifest,
    parse_round,
    parse_snapshot,
)
from gradientmail_core.protocol.step_sets import StepSet
from gradientmail_core.protocol.strict_json import Rejected
from tests.core.protocol.records import (
    CLAIM,
    CLAIMS,
    MANIFEST,
    MANIFESTS,
    OTHER_RUN,
    ROUND,
    ROUNDS,
    RUN,
    SNAPSHOT,
    SNAPSHOTS,
)

Record = Manifest | RoundRecord | SnapshotRecord | Claim
Parse = Callable[[bytes], Record | Rejected]

PARSERS: dict[str, Parse] = {
    "manifest": parse_manifest,
    "round": lambda body: parse_round(body, RUN, 7),
    "snapshot": lambda body: parse_snapshot(body.decode(errors="replace"), RUN),
    "claim": lambda body: parse_claim(body, RUN),
    "creation claim": lambda body: parse_claim(body, None),
}
EXAMPLES: dict[str, Record] = {
    "manifest": MANIFEST, "round": ROUND, "snapshot": SNAPSHOT, "claim": CLAIM, "creation claim": CLAIM,
}  # fmt: skip
STRANGE_VALUES: list[object] = [
    None, True, -1, 0, 2**63, 10**400, 1.5, 1e308, -1e308, "", "x", "\ud800", "../../manifest.json", "a" * 5000,
    [], [[]], [None], {}, {"": None}, [0] * 5000, ["a", 1], [["t0", -1, -1]], [["t0", [4, 2], "matrix"]],
]  # fmt: skip
ANY_JSON = st.recursive(
    st.sampled_from(STRANGE_VALUES) | st.integers() | st.floats(allow_nan=False) | st.text(max_size=8),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(max_size=8), inner, max_size=3),
    max_leaves=6,
)
KINDS = st.sampled_from(sorted(PARSERS))


def encoded(record: Record) -> bytes:
    body = record.encode()
    return body.encode() if isinstance(body, str) else body


def places(value: Any, path: tuple[Any, ...] = ()) -> list[tuple[Any, ...]]:
    """The path of every value inside a JSON value."""
    inner = value.items() if isinstance(value, dict) else enumerate(value) if isinstance(value, list) else ()
    return [path, *(place for key, child in inner for place in places(child, (*path, key)))]


def changed(body: bytes, path: tuple[Any, ...], value: object) -> bytes:
    """The body with the value at ``path`` replaced."""
    if not path:
        return json.dumps(value).encode()
    raw = place = json.loads(body)
    for key in path[:-1]:
        place = place[key]
    place[path[-1]] = value
    return json.dumps(raw).encode()


def check_result(kind: str, body: bytes) -> None:
    """Parsing returns a reason, or a record that is the same after another round trip."""
    result = PARSERS[kind](body)
    if isinstance(result, Rejected):
        assert result.reason
    else:
        assert PARSERS[kind](encoded(result)) == result
        assert all(is_valid_key(section.key) for section in sections(result))


def sections(record: Record) -> tuple[Section, ...]:
    match record:
        case Manifest():
            return record.parameters
        case RoundRecord():
            return record.sections
        case _:
            return ()


@given(ROUNDS)
@settings(deadline=None, suppress_health_check=[HealthCheck.too_slow])
def test_round_record_round_trip(record: RoundRecord) -> None:
    assert parse_round(record.encode(), RUN, 7) == record
    earlier = json.loads(record.encode())
    del earlier["estimates"]["slowest_step_seconds"]
    assert isinstance(parse_round(json.dumps(earlier).encode(), RUN, 7), RoundRecord), "earlier runs can continue"


@given(SNAPSHOTS)
@settings(deadline=None)
def test_snapshot_record_round_trip(record: SnapshotRecord) -> None:
    assert parse_snapshot(record.encode(), RUN) == record


@given(CLAIMS)
@settings(deadline=None)
def test_claim_round_trip(record: Claim) -> None:
    assert parse_claim(record.encode(), RUN) == record
    assert parse_claim(record.encode(), None) == record


@given(MANIFESTS)
@settings(deadline=None)
def test_manifest_round_trip(record: Manifest) -> None:
    assert parse_manifest(record.encode()) == record


@pytest.mark.parametrize("kind", PARSERS)
def test_encoding_is_canonical(kind: str) -> None:
    body = encoded(EXAMPLES[kind])
    raw = json.loads(body)
    assert json.dumps(raw, sort_keys=True, separators=(",", ":")).encode() == body
    assert list(raw) == sorted(raw)


@given(KINDS, st.binary(max_size=300))
@settings(deadline=None)
def test_arbitrary_bytes_are_rejected(kind: str, body: bytes) -> None:
    assert isinstance(PARSERS[kind](body), Rejected)


@given(KINDS, ANY_JSON)
@settings(deadline=None)
def test_arbitrary_json_is_rejected(kind: str, value: object) -> None:
    assert isinstance(PARSERS[kind](json.dumps(value).encode()), Rejected)


@given(KINDS, ANY_JSON, st.data())
@settings(max_examples=400, deadline=None)
def test_mutated_records_never_raise(kind: str, value: object, data: st.DataObject) -> None:
    body = encoded(EXAMPLES[kind])
    path = data.draw(st.sampled_from(places(json.loads(body))))
    check_result(kind, changed(body, path, value))


@pytest.mark.parametrize("kind", PARSERS)
def test_strange_values_in_any_field_never_raise(kind: str) -> None:
    body = encoded(EXAMPLES[kind])
    for path in places(json.loads(body)):
        for value in STRANGE_VALUES:
            check_result(kind, changed(body, path, value))


@pytest.mark.parametrize("kind", PARSERS)
def test_truncated_records_are_rejected(kind: str) -> None:
    body = encoded(EXAMPLES[kind])
    assert all(isinstance(PARSERS[kind](body[:length]), Rejected) for length in range(len(body)))


@pytest.mark.parametrize("kind", PARSERS)
def test_missing_fields_are_rejected(kind: str) -> None:
    raw = json.loads(encoded(EXAMPLES[kind]))
    for name in raw.keys() - {"readable_since"}:  # only versions that can't read the run look at it
        body = json.dumps({key: value for key, value in raw.items() if key != name}).encode()
        result = PARSERS[kind](body)
        assert isinstance(result, Rejected) and name in result.reason and "missing" in result.reason, name


@pytest.mark.parametrize("kind", ["round", "snapshot", "claim"])
def test_records_of_another_run_are_rejected(kind: str) -> None:
    body = changed(encoded(EXAMPLES[kind]), ("run",), OTHER_RUN)
    assert PARSERS[kind](body) == Rejected("it belongs to another run")


def test_creation_claim_may_name_any_run() -> None:
    found = parse_claim(changed(encoded(CLAIM), ("run",), OTHER_RUN), None)
    assert isinstance(found, Claim) and found.run == OTHER_RUN


@pytest.mark.parametrize("kind", PARSERS)
def test_other_formats_are_rejected(kind: str) -> None:
    result = PARSERS[kind](changed(encoded(EXAMPLES[kind]), ("format",), 99))
    assert isinstance(result, Rejected) and "format" in result.reason


@pytest.mark.parametrize("name", ["job_steps", "measures"])
def test_commit_needs_the_fields_of_its_format(name: str) -> None:
    record = replace(ROUND, job_steps=StepSet.between(0, 5), measures=JobMeasures())
    assert parse_round(record.encode(), RUN, 7) == record
    assert isinstance(parse_round(changed(record.encode(), (name,), None), RUN, 7), Rejected)


def test_record_of_another_round_is_rejected() -> None:
    assert parse_round(ROUND.encode(), RUN, 8) == Rejected("it belongs to another round")


@pytest.mark.parametrize(
    ("path", "value", "reason"),
    [
        (("next_step",), 20, "next_step is not after step"),
        (("sections",), [], "it names no parameters"),
        (("sections", 0, "name"), "momentum", "sections[0].name"),
        (("sections", 0, "key"), "live/deltas/0000000007/a", "the key of a section is not a payload's key"),
        (("sections", 0, "key"), "blobs/../manifest.json", "the key of a section is not a payload's key"),
        (
            ("sections", 0, "key"),
            "blobs/0000000007/a b-" + "2" * 64 + ".safetensors",
            "the key of a section is not a payload's key",
        ),
        (("participants", 0, "weight"), 1.5, "participants[0].weight"),
        (("participants", 0, "weight"), -0.5, "participants[0].weight"),
        (("refusals", 0, "reason"), "ugly", "refusals[0].reason"),
        (("estimates",), [], "estimates"),
        (("participants",), [0], "participants[0]"),
    ],
)
def test_inconsistent_rounds_are_rejected(path: tuple[Any, ...], value: object, reason: str) -> None:
    result = parse_round(changed(ROUND.encode(), path, value), RUN, 7)
    assert isinstance(result, Rejected) and reason in result.reason


def test_negative_durations_count_as_zero() -> None:
    found = parse_round(changed(ROUND.encode(), ("estimates", "commit_seconds"), -3.0), RUN, 7)
    assert isinstance(found, RoundRecord) and found.estimates.commit_seconds == 0.0


def test_durations_are_bounded() -> None:
    snapshot = parse_snapshot(changed(encoded(SNAPSHOT), ("step_seconds",), 1e308).decode(), RUN)
    assert isinstance(snapshot, SnapshotRecord) and snapshot.step_seconds * 1e12 < 1e300
    round = parse_round(changed(ROUND.encode(), ("estimates", "quorum_seconds"), 1e308), RUN, 7)
    assert isinstance(round, RoundRecord) and round.estimates.quorum_seconds * 1e12 < 1e300


def test_round_without_participants_is_void() -> None:
    found = parse_round(changed(ROUND.encode(), ("participants",), []), RUN, 7)
    assert isinstance(found, RoundRecord) and found.is_void and not ROUND.is_void


@pytest.mark.parametrize(
    ("path", "value"),
    [
        (("create_guarantee",), "fast"),
        (("plan",), []),
        (("aggregators",), ["a", "b"]),
        (("aggregators",), [["a"]]),
        (("parameters",), []),
        (("schema", 0), ["t0", [4, -2], "matrix"]),
        (("schema", 0), ["t0", [4, True], "matrix"]),
        (("schema", 0), ["t0", [1] * 65, "matrix"]),
        (("schema", 0), ["t0", [4, 2], "king"]),
        (("schema", 0), ["t" * 513, [4, 2], "matrix"]),
        (("plan", 0), []),
        (("plan", 0, 0), ["t0", 3, 2]),
        (("plan", 0, 0), ["t0", -2, 2]),
        (("plan", 0, 0), ["t0", 0, 1, 2]),
    ],
)
def test_inconsistent_manifests_are_rejected(path: tuple[Any, ...], value: object) -> None:
    assert isinstance(parse_manifest(changed(MANIFEST.encode(), path, value)), Rejected)


def test_manifest_with_an_infinite_setting_is_rejected() -> None:
    assert isinstance(parse_manifest(MANIFEST.encode().replace(b'"diloco"', b"1e999")), Rejected)


@pytest.mark.parametrize(("kind", "longest"), [("round", MAX_RECORD_BYTES), ("manifest", MAX_MANIFEST_BYTES)])
def test_oversized_records_are_rejected(kind: str, longest: int) -> None:
    body = encoded(EXAMPLES[kind])
    assert not isinstance(PARSERS[kind](body + b" " * (longest - len(body))), Rejected)
    assert PARSERS[kind](body + b" " * (longest - len(body) + 1)) == Rejected(f"it is longer than {longest} bytes")


def test_digest_is_sha256() -> None:
    assert digest(b"abc") == digest("abc") == digest(bytearray(b"abc")) == digest(memoryview(b"abc"))
    assert digest(b"abc") == "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad"
