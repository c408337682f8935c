"""Keys are parsed as they were built; all others are ignored."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from gradientmail_core.mailbox.base import is_valid_key
from gradientmail_core.protocol.keys import (
    MANIFEST,
    ClaimKey,
    CommitHintKey,
    HeartbeatKey,
    LiveKey,
    SnapshotKey,
    blob_key,
    blob_prefix,
    commit_key,
    creation_key,
    is_blob_key,
    parse_live_key,
)

NODES = st.from_regex(r"[a-z0-9]([a-z0-9._-]{0,62}[a-z0-9])?", fullmatch=True)
ROUNDS = st.integers(0, 10**10 - 1)
HEARTBEATS = st.builds(
    HeartbeatKey,
    node=NODES,
    number=ROUNDS,
    state=st.sampled_from(["j", "t", "w", "e", "s", "d", "x"]),
    step=st.integers(0, 10**15 - 1),
    incarnation=st.from_regex(r"[0-9a-f]{16}", fullmatch=True),
)
LIVE: st.SearchStrategy[LiveKey] = (
    HEARTBEATS
    | st.builds(CommitHintKey, st.integers(0, 999), ROUNDS)
    | st.builds(ClaimKey, ROUNDS, st.integers(0, 999))
    | st.builds(SnapshotKey, ROUNDS, NODES)
)
SIMILAR_TEXTS = st.from_regex(
    r"live/(heartbeats|latest|claims|deltas)/[a-z0-9٠-٣_.]{1,12}/[0-9٠-٣]{1,11}(-[tx]\d{0,3}-[0-9a-f]{16})?"
)


@given(LIVE)
@settings(deadline=None)
def test_live_keys_round_trip(key: LiveKey) -> None:
    assert parse_live_key(key.path) == key
    assert is_valid_key(key.path)


@given(st.text(max_size=60) | SIMILAR_TEXTS)
@settings(deadline=None)
def test_parsed_keys_have_one_spelling(text: str) -> None:
    key = parse_live_key(text)
    assert key is None or key.path == text


@pytest.mark.parametrize(
    "text",
    [
        "",
        "live/",
        "live/latest/000/0000000001\n",
        "live/latest/٠٠٠/0000000001",
        "live/latest/00/0000000001",
        "live/latest/000/00000000001",
        "live/claims/0000000001/1",
        "live/deltas/0000000001/Node",
        "live/deltas/0000000001/../x",
        "live/deltas/0000000001/.hidden",
        "live/deltas/0000000001/" + "n" * 65,
        "live/heartbeats/a/0000000001-q5-" + "0" * 16,
        "live/heartbeats/a/0000000001-t-" + "0" * 16,
        "live/heartbeats/a/0000000001-t05-" + "0" * 16,
        "live/heartbeats/a/0000000001-t-5-" + "0" * 16,
        "live/heartbeats/a/0000000001-t5-" + "0" * 15,
        "live/heartbeats/a/b/0000000001-t5-" + "0" * 16,
    ],
)
def test_malformed_live_keys_are_ignored(text: str) -> None:
    assert parse_live_key(text) is None


@given(ROUNDS, ROUNDS)
@settings(deadline=None)
def test_keys_sort_by_number(one: int, other: int) -> None:
    assert (commit_key(one, 0) < commit_key(other, 0)) == (one < other)
    assert (blob_prefix(one) < blob_prefix(other)) == (one < other)
    assert (SnapshotKey(one, "a").path < SnapshotKey(other, "a").path) == (one < other)


def test_commits_are_grouped_by_ten_thousand() -> None:
    assert commit_key(9_999, 0) == "commits/000000/0000009999-0"
    assert commit_key(10_000, 3) == "commits/000001/0000010000-3"


@given(ROUNDS, NODES, st.integers(0, 999))
@settings(deadline=None)
def test_all_keys_are_valid_in_mailboxes(round: int, node: str, number: int) -> None:
    keys = (MANIFEST, creation_key(number), commit_key(round, number), blob_key(round, node, "0" * 64))
    assert all(map(is_valid_key, keys))
    assert blob_key(round, node, "0" * 64).startswith(blob_prefix(round))
    assert is_blob_key(blob_key(round, node, "0" * 64))


@pytest.mark.parametrize(
    "key",
    [
        "",
        "manifest.json",
        "blobs/0000000001",
        "blobs/0000000001/a.safetensors",
        "blobs/1/a-" + "0" * 64 + ".safetensors",
        "blobs/0000000001/../a-" + "0" * 64 + ".safetensors",
        "blobs/0000000001/A-" + "0" * 64 + ".safetensors",
        "blobs/0000000001/a-" + "0" * 64 + ".safetensors\n",
        "live/deltas/0000000001/a",
    ],
)
def test_malformed_payload_keys_are_rejected(key: str) -> None:
    assert not is_blob_key(key)
