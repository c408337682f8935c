import errno
import json
import struct
import tempfile
from dataclasses import replace
from typing import Any

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from gradientmail_core.algorithms.merge import fragment_norm, piece_squares
from gradientmail_core.algorithms.merge_memory import Spool
from gradientmail_core.membership.run import Run
from gradientmail_core.node.aggregator.rejected_updates import check_snapshot
from gradientmail_core.node.ledger.collected_snapshots import AcceptedSnapshot
from gradientmail_core.node.rounds.snapshots import (
    SNAPSHOT_METADATA,
)
from gradientmail_core.protocol.records import Refusal, digest
from gradientmail_core.tensors.codecs import get_codec
from gradientmail_core.tensors.encoded_fragment import InMemoryFragment
from gradientmail_core.tensors.payload import Malformed, encode_payload, parse_payload
from gradientmail_core.tensors.zstd_compression import compress, element_bytes
from tests.core.membership.parts import SETTINGS, make_host, make_latest_commit, make_run, make_snapshot_body
from tests.core.node.rounds.test_snapshots import LATEST, LAYOUT, RUN, SIZE, metadata_text

# -- checking ----------------------------------------------------------------------------------------------


def make_body(node: str = "a", delta: Any = 0.5, run: Run = RUN, **changes: Any) -> bytes:
    """Return a snapshot of a node for the open round."""
    return make_snapshot_body(run, make_latest_commit(run), make_host(node), delta, **changes)


def alter_record(body: bytes, **changes: Any) -> bytes:
    """Return the snapshot with other fields in its record."""
    codec = get_codec("F32")
    payload = parse_payload(body, LAYOUT, codec)
    assert not isinstance(payload, Malformed)
    text = json.dumps({**json.loads(metadata_text(body)), **changes})
    return bytes(encode_payload(LAYOUT, codec, payload.parts[0].view("<f4"), lambda _: {SNAPSHOT_METADATA: text}))


def check(body: bytes, node: str = "a", run: Run = RUN) -> AcceptedSnapshot | Refusal:
    return check_snapshot(body, node, make_latest_commit(run), run)


def accept(body: bytes, run: Run = RUN) -> AcceptedSnapshot:
    accepted = check(body, run=run)
    assert isinstance(accepted, AcceptedSnapshot), accepted
    return accepted


def test_valid_snapshot_is_accepted() -> None:
    body = make_body()
    accepted = accept(body)
    assert accepted.digest == digest(metadata_text(body))
    assert (accepted.record.node, accepted.record.steps, accepted.record.tokens) == ("a", 20, 160)
    assert accepted.norm == pytest.approx(0.5 * SIZE**0.5)
    squares = piece_squares(accepted.delta.read, LAYOUT)
    assert accepted.squares == tuple(squares.tolist()) and accepted.norm == fragment_norm(squares)


@pytest.mark.parametrize(
    ("reason", "body"),
    [
        ("zero_steps", make_body(steps=0)),
        ("stale", make_body(record_digest="9" * 64)),
        ("nonfinite", make_body(delta=np.nan)),
        ("nonfinite", make_body(delta=np.inf)),
        ("nonfinite", make_body(delta=np.where(np.arange(SIZE) == 7, -np.inf, 0))),
        ("corrupt", b""),
        ("corrupt", b"\xff" * 1000),
        ("corrupt", make_body()[:-4]),
        ("corrupt", make_body() + b"\0" * 4),
        ("corrupt", alter_record(make_body(), data="0" * 64)),
        ("run", make_body("b")),
        ("run", alter_record(make_body(), run="6b" * 16)),
        ("run", alter_record(make_body(), round=LATEST.next_round + RUN.fragment_count)),
        ("run", alter_record(make_body(), format=99)),
        ("run", alter_record(make_body(), steps=-1)),
        ("run", alter_record(make_body(), steps=2**31 + 1)),
        ("run", alter_record(make_body(), step_seconds="fast")),
    ],
)
def test_refusal_reasons(reason: str, body: bytes) -> None:
    refusal = check(body)
    assert isinstance(refusal, Refusal) and (refusal.node, refusal.reason) == ("a", reason)


def test_snapshot_without_record_is_refused() -> None:
    body = bytes(encode_payload(LAYOUT, get_codec("F32"), np.zeros(SIZE, np.float32), lambda _: {"x": "y"}))
    assert check(body) == Refusal("a", "", "", "run")


def test_other_fragment_or_codec_is_refused_as_schema() -> None:
    body = make_body()
    snapshot = digest(metadata_text(body))
    other_fragment, bf16_run = make_latest_commit(RUN, 1), make_run(replace(SETTINGS, delta_codec="BF16"))
    for refusal in (check_snapshot(body, "a", other_fragment, RUN), check(body, run=bf16_run)):
        assert isinstance(refusal, Refusal) and (refusal.reason, refusal.snapshot) == ("schema", snapshot)
    assert check_snapshot(body, "b", other_fragment, RUN) == Refusal("b", "", "", "schema")
    truncated = check_snapshot(body[:-1], "a", other_fragment, RUN)
    assert isinstance(truncated, Refusal) and (truncated.reason, truncated.snapshot) == ("corrupt", snapshot)


def test_refusal_names_snapshot_and_process() -> None:
    body = make_body(steps=0)
    refusal = check(body)
    assert isinstance(refusal, Refusal)
    assert refusal.snapshot == digest(metadata_text(body))
    assert refusal.incarnation == json.loads(metadata_text(body))["incarnation"]


def test_tokens_are_limited_by_steps() -> None:
    run = make_run(replace(SETTINGS, tokens_per_step_max=10))
    accepted = accept(make_body(tokens=10**12, run=run), run)
    assert accepted.record.tokens == 200
    assert accepted.digest == digest(replace(accepted.record, tokens=10**12).encode()), "as the node wrote it"
    assert accept(make_body(tokens=199, run=run), run).record.tokens == 199


@pytest.mark.parametrize(("claimed", "counted"), [(30, 30), (110, 110), (140, 140), (141, 140), (2**53, 140)])
def test_clock_is_limited_by_steps(claimed: int, counted: int) -> None:
    accepted = check_snapshot(make_body(clock=claimed), "a", replace(LATEST, newest_step=100), RUN)
    assert isinstance(accepted, AcceptedSnapshot) and accepted.record.run_step == counted


@given(st.binary(max_size=400))
@settings(deadline=None)
def test_random_bytes_are_refused(body: bytes) -> None:
    assert isinstance(check(body), Refusal)


BODY = make_body()


@given(st.integers(0, len(BODY) - 1), st.integers(1, 255))
@settings(max_examples=200, deadline=None)
def test_flipped_byte_never_changes_delta(position: int, flip: int) -> None:
    body = bytearray(BODY)
    body[position] ^= flip
    checked = check(bytes(body))
    if isinstance(checked, AcceptedSnapshot):
        assert checked.norm == pytest.approx(0.5 * SIZE**0.5)
        assert (checked.delta.read(0, SIZE, np.empty(SIZE, np.float32)) == 0.5).all()


@given(st.dictionaries(st.sampled_from(list(json.loads(metadata_text(BODY)))), st.none() | st.text() | st.integers()))
@settings(max_examples=100, deadline=None)
def test_altered_record_never_raises(changes: dict[str, object]) -> None:
    assert isinstance(check(alter_record(BODY, **changes)), AcceptedSnapshot | Refusal)


@pytest.mark.parametrize("codec", ["F32", "F16", "BF16", "F8_E4M3", "F4", "INT8", "INT4", "INT2", "TOPK(64/4096,INT2)"])
def test_random_data_in_any_codec_is_refused(codec: str) -> None:
    run = make_run(replace(SETTINGS, delta_codec=codec))
    layout, noise = run.layouts[0], np.random.default_rng(0)
    body = make_body(run=run, delta=noise.standard_normal(layout.size, np.float32))
    header = 8 + struct.unpack_from("<Q", body)[0]
    for _ in range(20):
        random = body[:header] + noise.bytes(len(body) - header)
        payload = parse_payload(random, layout, get_codec(codec))
        assert not isinstance(payload, Malformed)
        piece_squares(InMemoryFragment(get_codec(codec), payload.parts).read, layout)
        assert isinstance(check(random, run=run), Refusal)


@pytest.mark.parametrize("codec", ["F32", "BF16", "INT4"])
def test_compressed_snapshot_is_checked_like_plain(codec: str) -> None:
    run = make_run(replace(SETTINGS, delta_codec=codec))
    plain = make_body(run=run)
    packed = bytes(compress(plain, element_bytes(get_codec(codec))))
    first, second = accept(plain, run), accept(packed, run)
    assert (first.digest, first.norm, first.squares) == (second.digest, second.norm, second.squares)
    assert isinstance(check(packed[:-2], run=run), Refusal)


def test_compressed_bomb_is_refused() -> None:
    bomb = compress(bytes(2**26), 4)
    assert len(bomb) < 2**20
    assert check(bytes(bomb)) == Refusal("a", "", "", "corrupt")


def test_full_disk_keeps_deltas_in_memory(monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> None:
    def fail(prefix: str) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(tempfile, "TemporaryFile", fail)
    spool = Spool(0)
    checked = [check_snapshot(make_body(node), node, LATEST, RUN, spool) for node in "bcd"]
    assert all(isinstance(snapshot, AcceptedSnapshot) for snapshot in checked) and spool.bytes_on_disk == 0
    warnings = [record.message for record in caplog.records if record.levelname == "WARNING"]
    assert len(warnings) == 1 and "merge_memory" in warnings[0] and "TMPDIR" in warnings[0]
    assert "No space left" in warnings[0]
