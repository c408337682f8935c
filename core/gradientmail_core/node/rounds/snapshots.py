"""Snapshots: what a node trained on one fragment, encoded for the store.

A snapshot is a single object, so it appears in the store completely or not at all. Its payload is the delta, which is
the fragment's last committed parameters minus the trained ones (also called pseudo-gradient or outer gradient); its
record is part of the payload's metadata.
"""

from collections.abc import Collection
from dataclasses import dataclass
from functools import partial

import numpy as np

from gradientmail_core.algorithms.default_codec import EXACT, FORMATS
from gradientmail_core.algorithms.diloco import AUTOMATIC, DiLoCo
from gradientmail_core.membership.run import Host, Run
from gradientmail_core.membership.run_view import RunView
from gradientmail_core.node.learner.aligner import subtract_part
from gradientmail_core.node.learner.messages import Snapshot
from gradientmail_core.node.ledger.latest_commit import LatestCommit
from gradientmail_core.protocol.records import SnapshotRecord, digest
from gradientmail_core.protocol.strict_json import MAX_COUNT
from gradientmail_core.tensors.codec_buffers import wire_codec
from gradientmail_core.tensors.codecs import get_codec
from gradientmail_core.tensors.error_feedback import (
    ErrorFeedback,
    FeedbackEncoder,
    Residual,
    add_pending,
    allocate_residual,
    reset_feedback,
    resolve_pending,
    use_codec,
)
from gradientmail_core.tensors.model import FlatArray
from gradientmail_core.tensors.model_formats import copy_as_fp32
from gradientmail_core.tensors.payload import (
    Body,
    encode_payload,
    max_payload_bytes,
)
from gradientmail_core.tensors.schema import FragmentLayout

SNAPSHOT_METADATA = "gradientmail"  # the metadata field that holds the record
SIGNATURE_METADATA = "signature"


@dataclass(frozen=True, slots=True)
class EncodedSnapshot:
    """This node's snapshot, encoded as a delta and ready for upload.

    Attributes:
        digest: The digest of the snapshot's record, by which a commit names it.
        body: The bytes to upload, before compression.
        encoded_at: When the encoding ended, on this node's clock.
        residual: What the codec left out, if error feedback is on.
        trained: The trained parameters themselves, if they may be committed as they are.
        codec: The name of the delta's number format.
    """

    digest: str
    body: Body
    encoded_at: float
    residual: Residual | None = None
    trained: FlatArray | None = None
    codec: str = EXACT


def encode_snapshot(
    host: Host,
    run: Run,
    snapshot: Snapshot,
    feedback: ErrorFeedback | None = None,
    *,
    keep_trained: bool = False,
    delta_codec: str | None = None,
) -> EncodedSnapshot:
    """Compute a snapshot's delta, and encode it together with its record as one object for the store.

    Args:
        feedback: The error feedback, whose residual is added to the delta; None to do without.
        keep_trained: Also return a copy of the trained parameters, so that they can be committed as they are.
        delta_codec: One of :func:`list_delta_codecs`; by default the finest.
    """
    layout = run.layouts[snapshot.fragment]
    codec = wire_codec(layout, delta_codec or list_delta_codecs(run.settings)[-1])
    record_text = ""

    def make_metadata(data_digest: str) -> dict[str, str]:
        """Build the snapshot's record, sign it if the run has a secret, and leave its text in ``record_text``."""
        nonlocal record_text
        record = SnapshotRecord(
            run=run.id,
            round=(snapshot.version + 1) * run.fragment_count + snapshot.fragment,
            node=host.node,
            incarnation=host.incarnation,
            base=snapshot.record_digest,
            data=data_digest,
            codec=codec.name,
            steps=snapshot.steps,
            tokens=min(snapshot.tokens, MAX_COUNT),
            local_step=snapshot.local_step,
            step_seconds=snapshot.step_seconds,
            early=snapshot.early,
            final=snapshot.final,
            preempted=snapshot.preempted,
            commits_since_join=snapshot.age,
            run_step=snapshot.clock,
            lag_steps=snapshot.lag_steps,
            loss=host.loss.average(),
            job_steps=snapshot.job_steps,
            skipped_steps=snapshot.skipped_steps,
            rate=snapshot.rate if run.splits_work else None,
        )
        record_text = record.encode()
        signature = {} if host.signer is None else {SIGNATURE_METADATA: host.signer.sign(host.node, record_text)}
        return {SNAPSHOT_METADATA: record_text, **signature}

    compute_delta_part = partial(subtract_part, snapshot.base, snapshot.values, snapshot.rounded_spans)
    residual = None
    has_checksum = uses_checksums(host, run)
    if feedback is None:
        body = encode_payload(layout, codec, compute_delta_part, make_metadata, has_checksum=has_checksum)
    else:
        earlier_residual = use_codec(feedback, _name_residual_codec(run)).current
        residual = allocate_residual(layout.size, run.settings.residual_format)
        encoder = FeedbackEncoder(codec, earlier_residual, residual, run.settings.feedback_decay or 0.0)
        has_one_format = snapshot.values.dtype == np.uint16 or not snapshot.rounded_spans  # all bf16, or all fp32
        operands = (snapshot.base, snapshot.values) if has_one_format else None
        delta = encoder.encode(layout.size, compute_delta_part, operands)
        body = encode_payload(layout, codec, delta, make_metadata, has_checksum=has_checksum)
    trained = copy_as_fp32(snapshot.values) if keep_trained else None
    return EncodedSnapshot(digest(record_text), body, host.clock.now(), residual, trained, codec.name)


def uses_checksums(host: Host, run: Run) -> bool:
    """Return whether this node names its deltas and changes by a checksum, which is far quicker than their sha256.

    A checksum finds accidents, but not forgeries. So it is for runs without a secret, where whoever can forge a payload
    can forge its record too.
    """
    return host.signer is None and run.manifest.conventions.has_payload_checksums


def list_delta_codecs(settings: DiLoCo) -> tuple[str, ...]:
    """Return the formats that a run's deltas may have, the largest last."""
    return FORMATS if settings.delta_codec == AUTOMATIC else (settings.delta_codec,)


def max_snapshot_bytes(layout: FragmentLayout, settings: DiLoCo) -> int:
    """Return the largest size of a valid snapshot."""
    return max(max_payload_bytes(layout, wire_codec(layout, codec)) for codec in list_delta_codecs(settings))


def _name_residual_codec(run: Run) -> str:
    """Return the name under which a residual is kept. With ``"auto"``, it outlasts changes of the format."""
    return AUTOMATIC if run.settings.delta_codec == AUTOMATIC else get_codec(run.settings.delta_codec).name


# -- error feedback ----------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True, eq=False)
class SavedResidual:
    """A fragment's residual in a checkpoint, with the digest of the commit that it belongs to."""

    record_digest: str
    codec: str
    residual: Residual


class FragmentFeedback:
    """The error feedback of one fragment: keeps what compression left out of a delta, to add it to the next one.

    That *residual* only counts once its snapshot has been merged.
    """

    def __init__(self, run: Run, run_view: RunView) -> None:
        self._run_view = run_view
        self._is_on = run.settings.feedback_decay is not None
        self._feedback = ErrorFeedback(_name_residual_codec(run))
        self._rollbacks_seen = 0
        # By default it is a third of the last few steps, and would add two bytes a parameter to each checkpoint.
        self._is_in_checkpoints = run.settings.error_feedback is not None

    @property
    def current(self) -> ErrorFeedback | None:
        """The feedback for the next snapshot, reset if the model was rolled back; None if it is turned off."""
        if not self._is_on:
            return None
        if self._rollbacks_seen != self._run_view.rollbacks:  # the residual is that of a model that was thrown away
            self._rollbacks_seen = self._run_view.rollbacks
            self.reset()
        return self._feedback

    def add_snapshot(self, snapshot: EncodedSnapshot) -> None:
        """Remember what compression left out of a snapshot, until :meth:`resolve` says whether it was merged."""
        if snapshot.residual is not None:
            self._feedback = add_pending(self._feedback, snapshot.digest, snapshot.residual)

    def resolve(self, merged: Collection[str]) -> None:
        """After a commit, adopt the last snapshot's residual if that was merged, and otherwise keep the one before.

        Args:
            merged: The digests of the snapshots in the commit.
        """
        self._feedback = resolve_pending(self._feedback, merged)

    def reset(self) -> None:
        """Discard the residual, so that nothing is added to the next delta."""
        self._feedback = reset_feedback(self._feedback)

    def save(self, latest: LatestCommit) -> SavedResidual | None:
        """Return the residual for a checkpoint; None if there is none, or ``error_feedback`` wasn't set explicitly."""
        feedback = self.current
        if feedback is None or feedback.current.values is None or not self._is_in_checkpoints:
            return None
        return SavedResidual(latest.digest, feedback.codec, feedback.current)

    def restore(self, saved: SavedResidual | None, latest: LatestCommit, size: int) -> None:
        """Adopt a checkpoint's residual if it matches the ``latest`` commit, this codec and ``size``."""
        if not self._is_on or saved is None or saved.residual.values is None:
            return
        is_current = saved.record_digest == latest.digest and saved.codec == self._feedback.codec
        if is_current and saved.residual.values.size == size:
            self._feedback = ErrorFeedback(saved.codec, saved.residual)
