"""Snapshots: encoding, the aggregator's check, and error feedback."""

from dataclasses import replace
from typing import Any

import numpy as np
import pytest

from gradientmail_core.membership.run import Run
from gradientmail_core.membership.run_view import RunView
from gradientmail_core.node.aggregator.rejected_updates import check_snapshot
from gradientmail_core.node.learner.messages import Snapshot
from gradientmail_core.node.ledger.collected_snapshots import AcceptedSnapshot
from gradientmail_core.node.rounds.snapshots import (
    SNAPSHOT_METADATA,
    EncodedSnapshot,
    FragmentFeedback,
    SavedResidual,
    encode_snapshot,
)
from gradientmail_core.protocol.records import SnapshotRecord, digest, parse_snapshot
from gradientmail_core.tensors.codecs import get_codec
from gradientmail_core.tensors.error_feedback import ErrorFeedback, Residual
from gradientmail_core.tensors.payload import Body, Malformed, parse_payload, read_metadata
from tests.core.membership.parts import SETTINGS, make_host, make_latest_commit, make_run

RUN = make_run()
LATEST = make_latest_commit(RUN)
LAYOUT = RUN.layouts[0]
SIZE = LAYOUT.size


def trained_snapshot(run: Run = RUN, **changes: Any) -> Snapshot:
    """Return a snapshot that was trained from 2.0 to 1.25."""
    base, trained = np.full(SIZE, 2.0, np.float32), np.full(SIZE, 1.25, np.float32)
    snapshot = Snapshot(
        fragment=0, version=0, record_digest=run.digest, base=base, values=trained, steps=10, tokens=80, local_step=12,
        step_seconds=0.25, early=True, clock=15,
    )  # fmt: skip
    return replace(snapshot, **changes)


def encode(snapshot: Snapshot, run: Run = RUN, feedback: ErrorFeedback | None = None) -> EncodedSnapshot:
    return encode_snapshot(make_host("n1"), run, snapshot, feedback)


def metadata_text(body: Body) -> str:
    metadata = read_metadata(body)
    assert not isinstance(metadata, Malformed)
    return metadata[SNAPSHOT_METADATA]


def read_record(body: Body) -> SnapshotRecord:
    record = parse_snapshot(metadata_text(body), RUN.id)
    assert isinstance(record, SnapshotRecord)
    return record


# -- encoding ----------------------------------------------------------------------------------------------


def test_payload_is_base_minus_trained() -> None:
    snapshot = trained_snapshot()
    payload = parse_payload(encode(snapshot).body, LAYOUT, get_codec("F32"))
    assert not isinstance(payload, Malformed)
    assert (payload.parts[0].view("<f4") == 0.75).all()
    assert (snapshot.base == 2.0).all()
    assert (snapshot.values == 1.25).all(), "the learner still needs them"


def test_record_describes_training() -> None:
    own = encode(trained_snapshot())
    record = read_record(own.body)
    assert (record.run, record.round, record.node, record.base) == (RUN.id, 2, "n1", RUN.digest)
    assert (record.steps, record.tokens, record.local_step, record.run_step) == (10, 80, 12, 15)
    assert (record.step_seconds, record.early, record.codec) == (0.25, True, "F32")
    assert own.digest == digest(record.encode())
    payload = parse_payload(own.body, LAYOUT, get_codec("F32"))
    assert not isinstance(payload, Malformed) and payload.has_digest(record.data)


def test_equal_values_differ_by_record_only() -> None:
    first, second = encode(trained_snapshot()), encode(trained_snapshot(tokens=81))
    assert first.digest != second.digest
    assert read_record(first.body).data == read_record(second.body).data


@pytest.mark.parametrize("codec", ["F32", "BF16", "INT8", "TOPK(64/4096,INT2)"])
def test_encoded_snapshot_is_accepted(codec: str) -> None:
    run = make_run(replace(SETTINGS, delta_codec=codec.lower()))
    own = encode(trained_snapshot(run), run)
    accepted = check_snapshot(own.body, "n1", make_latest_commit(run), run)
    assert isinstance(accepted, AcceptedSnapshot) and accepted.digest == own.digest
    assert accepted.record.codec == codec


# -- error feedback ----------------------------------------------------------------------------------------

FEEDBACK_RUN = make_run(replace(SETTINGS, delta_codec="INT4", error_feedback=True))
RESIDUAL = Residual(np.array([1.5, -0.0, 3e-30], np.float32))


def test_residual_is_added_to_next_delta() -> None:
    run = make_run(replace(SETTINGS, delta_codec="INT2", error_feedback=0.5))
    codec, delta = get_codec("INT2"), np.linspace(-1.0, 1.0, SIZE, dtype=np.float32)
    decoded, feedback, residual = [], ErrorFeedback("INT2"), Residual()
    for _ in range(2):
        own = encode(trained_snapshot(run, values=2.0 - delta), run, feedback)
        payload = parse_payload(own.body, LAYOUT, codec)
        assert not isinstance(payload, Malformed) and own.residual is not None
        decoded.append(np.empty(SIZE, np.float32))
        codec.decode(payload.parts, 0, SIZE, decoded[-1])
        residual = own.residual
        feedback = ErrorFeedback("INT2", residual)
    left_out = delta - decoded[0]
    assert np.abs(left_out).max() > 0.05
    assert residual.values is not None
    np.testing.assert_allclose(residual.values, delta + 0.5 * left_out - decoded[1], atol=1e-6)


def test_residual_of_other_codec_is_not_added() -> None:
    run = make_run(replace(SETTINGS, delta_codec="INT2", error_feedback=True))
    delta = np.linspace(-1.0, 1.0, SIZE, dtype=np.float32)
    fresh = encode(trained_snapshot(run, values=2.0 - delta), run, ErrorFeedback("INT2"))
    other = ErrorFeedback("INT4", Residual(np.ones(SIZE, np.float32)))
    assert encode(trained_snapshot(run, values=2.0 - delta), run, other).digest == fresh.digest


def test_no_residual_without_error_feedback() -> None:
    assert encode(trained_snapshot()).residual is None
    assert FragmentFeedback(RUN, RunView(make_host())).current is None


def make_feedback(residual: Residual | None = None) -> FragmentFeedback:
    feedback = FragmentFeedback(FEEDBACK_RUN, RunView(make_host()))
    if residual is not None:
        feedback.add_snapshot(EncodedSnapshot("c" * 64, bytearray(), 0.0, residual))
        feedback.resolve({"c" * 64})
    return feedback


def test_checkpoint_restores_residual() -> None:
    saved = make_feedback(RESIDUAL).save(LATEST)
    restored = make_feedback()
    restored.restore(saved, LATEST, 3)
    assert restored.current is not None and restored.current.current is RESIDUAL
    assert make_feedback().save(LATEST) is None, "there is no residual yet"


@pytest.mark.parametrize(
    ("codec", "record_digest", "size"),
    [("INT4", "b" * 64, 3), ("INT2", LATEST.digest, 3), ("INT4", LATEST.digest, 4)],
)
def test_residual_of_other_commit_codec_or_size_is_dropped(codec: str, record_digest: str, size: int) -> None:
    feedback = make_feedback()
    feedback.restore(SavedResidual(record_digest, codec, RESIDUAL), LATEST, size)
    assert feedback.current is not None and feedback.current.current.values is None
