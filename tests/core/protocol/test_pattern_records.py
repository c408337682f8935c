"""Keys and records of queues, ranks and barriers round-trip; all others are ignored."""

import pytest

from gradientmail_core.errors import ConfigurationError
from gradientmail_core.protocol.pattern_records import (
    RankKey,
    UnitKey,
    UnitRecord,
    barrier_arrival_key,
    barrier_open_key,
    check_name,
    parse_arrival,
    parse_rank_key,
    parse_unit_key,
    parse_unit_record,
)
from gradientmail_core.protocol.strict_json import Rejected

RUN = "5a" * 16


@pytest.mark.parametrize(
    "key", [UnitKey("q", 7, "claim", 3), UnitKey("q-1.x", 0, "release", 0), UnitKey("q", 9, "done")]
)
def test_unit_keys_round_trip(key: UnitKey) -> None:
    assert parse_unit_key(key.path) == key


def test_rank_and_barrier_keys_round_trip() -> None:
    assert parse_rank_key(RankKey(3, 12).path) == RankKey(3, 12)
    assert parse_arrival(barrier_arrival_key("epoch-1", "node-b")) == "node-b"
    assert parse_arrival(barrier_open_key("epoch-1")) is None


@pytest.mark.parametrize(
    "key",
    ["units/q/7/done", "units/q/00000007/done-0001", "units/q/00000007/claim", "units/q/00000007/claim-1", "units//x"],
)
def test_malformed_unit_keys_are_ignored(key: str) -> None:
    assert parse_unit_key(key) is None and parse_rank_key(key) is None


def test_unit_records_of_other_runs_are_rejected() -> None:
    record = UnitRecord(RUN, "a", "0f", 5)
    assert parse_unit_record(record.encode(), RUN) == record
    for body in (UnitRecord("66" * 16, "a", "0f", 5).encode(), b"", b"[]", UnitRecord(RUN, "a", "0f", -1).encode()):
        assert isinstance(parse_unit_record(body, RUN), Rejected)


@pytest.mark.parametrize("name", ["", "../x", "A", "a/b", "x" * 65])
def test_invalid_names_are_rejected(name: str) -> None:
    with pytest.raises(ConfigurationError):
        check_name(name, "queue")
