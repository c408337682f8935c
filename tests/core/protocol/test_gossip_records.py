"""Keys and records of gossip rounds."""

import json
from dataclasses import replace

import pytest

from gradientmail_core.protocol.gossip_records import (
    METADATA,
    MeanKey,
    MeanRecord,
    Member,
    PayloadReference,
    RosterKey,
    RosterRecord,
    ShareKey,
    ShareRecord,
    parse_gossip_key,
    parse_mean,
    parse_roster,
    parse_share,
)
from gradientmail_core.protocol.keys import blob_key
from gradientmail_core.protocol.strict_json import Rejected

RUN = "5a" * 16
SHA = "3" * 64
BLOB = PayloadReference(blob_key(4, "a", SHA), SHA, "F32")
ROSTER = RosterRecord(RUN, 4, "a", "0f", "0e", (Member("a", "0a"), Member("b", "0b", True)), ("a", "b"), True)
MEAN = MeanRecord(RUN, 4, 1, "a", "0f", ("a", "b"), SHA, replace(BLOB, codec="BF16"), "4" * 64, 0.25, 64)
KEY = ShareKey(4, "start", 1, "a")
SHARE = ShareRecord(RUN, 4, "start", 1, "a", "0a", SHA, 3, SHA, "BF16", 20, 160)

KEYS = [
    RosterKey(7),
    MeanKey(7, 2),
    MeanKey(7, 2, full=True),
    ShareKey(7, "start", 2, "node-1", 3),
    ShareKey(7, "grad", 0, "a.b"),
    ShareKey(7, "mix2", 12, "a-1-001-b"),
]


@pytest.mark.parametrize("key", KEYS)
def test_gossip_keys_round_trip(key):
    assert parse_gossip_key(key.path) == key


@pytest.mark.parametrize(
    "path",
    [
        "live/gossip/0000000007/roster-2",
        "live/gossip/7/roster",
        "live/gossip/0000000007/start-0-002-Node",
        "live/gossip/0000000007/mix1-2",
        "live/deltas/0000000007/a",
        "live/gossip/0000000007/start-0-002-",
    ],
)
def test_malformed_gossip_keys_are_ignored(path):
    assert parse_gossip_key(path) is None


def test_gossip_records_round_trip():
    assert parse_roster(ROSTER.encode(), RUN, 4, 2) == ROSTER
    assert parse_mean(MEAN.encode(), RUN, MeanKey(4, 1)) == MEAN
    assert parse_share({METADATA: SHARE.encode()}, RUN, KEY, "0a") == SHARE
    full = replace(MEAN, base=None, payload=BLOB)
    assert parse_mean(full.encode(), RUN, MeanKey(4, 1, full=True)) == full
    assert isinstance(parse_mean(full.encode(), RUN, MeanKey(4, 1)), Rejected)
    assert isinstance(parse_mean(MEAN.encode(), RUN, MeanKey(4, 1, full=True)), Rejected)


def test_silent_members_are_not_active():
    assert ROSTER.active == ("a",)


@pytest.mark.parametrize(
    "change",
    [
        {"round": 5},
        {"run": "5b" * 16},
        {"averagers": ["a"]},
        {"averagers": ["a", "B!"]},
        {"members": [["a"]]},
        {"seed": "zz"},
        {"mean": 1},
        {"format": 99},
        {"members": [{"node": "a", "incarnation": "0a", "silent": False}] * 2},
    ],
)
def test_invalid_rosters_are_rejected(change):
    body = json.dumps({**json.loads(ROSTER.encode()), **change}).encode()
    assert isinstance(parse_roster(body, RUN, 4, 2), Rejected)


@pytest.mark.parametrize(
    "change",
    [
        {"fragment": 0},
        {"payload": {"key": "manifest.json", "sha256": SHA, "codec": "F32"}},
        {"base": "x"},
        {"spread": float("inf")},
        {"base": None},
        {"name": "x"},
        {"tokens": -1},
    ],
)
def test_invalid_means_are_rejected(change):
    body = json.dumps({**json.loads(MEAN.encode()), **change}).encode()
    assert isinstance(parse_mean(body, RUN, MeanKey(4, 1)), Rejected)


@pytest.mark.parametrize(
    ("key", "incarnation"),
    [
        (replace(KEY, round=5), "0a"),
        (replace(KEY, kind="grad"), "0a"),
        (replace(KEY, node="b"), "0a"),
        (replace(KEY, fragment=0), "0a"),
        (KEY, "0b"),
    ],
)
def test_share_under_another_key_is_rejected(key, incarnation):
    assert isinstance(parse_share({METADATA: SHARE.encode()}, RUN, key, incarnation), Rejected)


@pytest.mark.parametrize("metadata", [{}, {METADATA: "{"}, {METADATA: "[]"}])
def test_share_without_record_is_rejected(metadata):
    assert isinstance(parse_share(metadata, RUN, KEY, None), Rejected)


@pytest.mark.parametrize("body", [b"", b"not a record", b"{}", b"[" * 100])
def test_arbitrary_gossip_bytes_are_rejected(body):
    assert isinstance(parse_roster(body, RUN, 4, 2), Rejected)
    assert isinstance(parse_mean(body, RUN, MeanKey(4, 1)), Rejected)
