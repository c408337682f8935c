"""Which updates an aggregator refuses to merge: damaged, stale, unsigned, not finite, or far too large ones.

Each snapshot is checked by itself when it arrives. Outliers are found before the merge, in comparison with the others.
New shared jobs use :mod:`gradientmail_core.node.aggregator.suspects` for that.
"""

import hmac
import math
import statistics
from collections.abc import Sequence
from dataclasses import replace

import numpy as np

from gradientmail_core.algorithms.merge import fragment_norm
from gradientmail_core.algorithms.merge_memory import Spool
from gradientmail_core.algorithms.reduction import sum_encoded_squares
from gradientmail_core.membership.run import Run, Signer
from gradientmail_core.node.ledger.collected_snapshots import (
    AcceptedSnapshot,
    CollectedSnapshots,
    NonfiniteSnapshot,
)
from gradientmail_core.node.ledger.latest_commit import LatestCommit
from gradientmail_core.node.rounds.snapshots import (
    SIGNATURE_METADATA,
    SNAPSHOT_METADATA,
    list_delta_codecs,
    max_snapshot_bytes,
)
from gradientmail_core.protocol.records import Estimates, Refusal, RefusalReason, SnapshotRecord, digest, parse_snapshot
from gradientmail_core.protocol.strict_json import Rejected
from gradientmail_core.tensors.codec_buffers import wire_codec
from gradientmail_core.tensors.encoded_fragment import EncodedFragment, InMemoryFragment
from gradientmail_core.tensors.payload import (
    Body,
    Malformed,
    Payload,
    is_complete,
    parse_payload,
    read_metadata,
)
from gradientmail_core.tensors.zstd_compression import decompress_if_needed

USUAL_FACTOR = 10.0  # healthy nodes differ by less, unless an optimizer has just restarted
OUTLIER_FACTOR = 1000.0  # even a restarted optimizer stays below; a diverging training soon exceeds it
OUTLIER_MIN_SNAPSHOTS = 4  # with fewer, one or two bad deltas would be the median
WARMUP_VERSIONS = 3  # the first deltas differ widely in size, while the learning rate warms up

UNVERIFIABLE_REASONS: frozenset[RefusalReason] = frozenset({"corrupt", "schema", "run", "unsigned"})
"""Refusals that only an altered or forged snapshot can cause if the run has a secret."""


def without_outliers(
    collected: CollectedSnapshots, version: int, estimates: Estimates, parameter_norm: float = math.inf
) -> CollectedSnapshots:
    """Return the collection with the snapshots refused whose norm is absurdly large, but never all of them.

    The norm per sqrt(steps) may be up to a thousand times the usual one. In the first versions, no norm is usual, and
    nodes may differ for good reasons. So there the norm must exceed both a thousand times the lower median of the
    others and ``parameter_norm``, the norm of the parameters.
    """
    accepted = collected.accepted
    if len(accepted) < 2:
        return collected
    if version <= WARMUP_VERSIONS:
        kept = tuple(snapshot for snapshot in accepted if not _is_extreme(snapshot, accepted, parameter_norm))
    else:
        usual_norm = find_usual_norm(accepted, version, estimates)
        kept = tuple(snapshot for snapshot in accepted if snapshot.scaled_norm <= OUTLIER_FACTOR * usual_norm)
    if not kept:
        return collected
    outliers = [_refuse(snapshot, "outlier") for snapshot in accepted if snapshot not in kept]
    return replace(collected, accepted=kept, refused=(*collected.refused, *outliers))


def find_usual_norm(accepted: Sequence[AcceptedSnapshot], version: int, estimates: Estimates) -> float:
    """Return the usual norm per sqrt(steps): the median of the snapshots, or that of earlier rounds if there are few.

    Infinity if nothing is usual yet.
    """
    if version <= WARMUP_VERSIONS:
        return math.inf
    has_enough = len(accepted) >= OUTLIER_MIN_SNAPSHOTS
    return (_median_scaled_norm(accepted) if has_enough else estimates.delta_norm) or math.inf


def select_for_quorum(
    collected: CollectedSnapshots, version: int, estimates: Estimates, parameter_norm: float = math.inf
) -> tuple[AcceptedSnapshot, ...]:
    """Return the accepted snapshots that count for a quorum, which outliers don't.

    A single snapshot is compared with the usual norm, or in the first versions with a thousand times
    ``parameter_norm``. If it is far larger, it is still merged when no other arrives, but the round waits for others.
    """
    if len(collected.accepted) != 1:
        return without_outliers(collected, version, estimates, parameter_norm).accepted
    (snapshot,) = collected.accepted
    if version <= WARMUP_VERSIONS:
        is_usual = snapshot.norm <= OUTLIER_FACTOR * (parameter_norm or math.inf)
    else:
        is_usual = snapshot.scaled_norm <= USUAL_FACTOR * (estimates.delta_norm or math.inf)
    return (snapshot,) if is_usual else ()


def refuse_all(collected: CollectedSnapshots) -> CollectedSnapshots:
    """Return the collection with all accepted snapshots refused, because their merged result is not finite."""
    refused = [_refuse(snapshot, "nonfinite") for snapshot in collected.accepted]
    return replace(collected, accepted=(), refused=(*collected.refused, *refused), quorum_at=None)


def _refuse(snapshot: AcceptedSnapshot, reason: RefusalReason) -> Refusal:
    """Return the entry by which a commit's record refuses this snapshot."""
    return Refusal(snapshot.record.node, snapshot.record.incarnation, snapshot.digest, reason)


def _median_scaled_norm(accepted: Sequence[AcceptedSnapshot]) -> float:
    """Return the median of the deltas' norms, each divided by the square root of its steps."""
    return statistics.median(snapshot.scaled_norm for snapshot in accepted)


def _is_extreme(snapshot: AcceptedSnapshot, accepted: Sequence[AcceptedSnapshot], parameter_norm: float) -> bool:
    """Return whether a delta's norm exceeds both a thousand times the others' median and the parameters' norm."""
    others = [other.norm for other in accepted if other is not snapshot and other.norm > 0]
    if not others:
        return False
    return snapshot.norm > max(OUTLIER_FACTOR * statistics.median_low(others), parameter_norm)


def _find_codec(plain: Body, run: Run) -> str:
    """Return the number format that a snapshot's record names, if the run allows it; otherwise the finest allowed one.

    Args:
        plain: The snapshot's bytes, after decompression.
    """
    codecs = list_delta_codecs(run.settings)
    metadata = read_metadata(plain) if len(codecs) > 1 else {}
    record = None if isinstance(metadata, Malformed) else parse_snapshot(metadata.get(SNAPSHOT_METADATA, ""), run.id)
    return record.codec if isinstance(record, SnapshotRecord) and record.codec in codecs else codecs[-1]


def check_snapshot(
    body: Body,
    node: str,
    latest: LatestCommit,
    run: Run,
    spool: Spool | None = None,
    signer: Signer | None = None,
    *,
    is_own: bool = False,
) -> AcceptedSnapshot | NonfiniteSnapshot | Refusal:
    """Parse and check a snapshot of ``node`` for the round after ``latest``: accept it for merging, or say why not.

    The result depends only on the arguments, so every aggregator decides alike.

    Args:
        spool: Where to keep the accepted delta, which stays encoded. It may move it to disk.
        signer: Checks the node's signature, if the run has a secret.
        is_own: Whether this process has just encoded ``body`` itself, so that its digest needn't be computed again.

    Returns:
        The accepted snapshot, or a refusal. In a shared job, a snapshot with NaN or infinity also keeps its record.
    """
    # Parse the payload and its record. Until that has worked, a refusal can't name the process or the snapshot.
    layout = run.layouts[latest.fragment]
    plain = decompress_if_needed(body, max_snapshot_bytes(layout, run.settings))
    if isinstance(plain, Malformed):
        return Refusal(node, "", "", "corrupt")
    codec = wire_codec(layout, _find_codec(plain, run))
    payload = parse_payload(plain, layout, codec)
    if isinstance(payload, Malformed):
        return _refuse_malformed(plain, node, run)
    record_text = payload.metadata.get(SNAPSHOT_METADATA, "")
    if signer is not None and not _is_signed(payload, node, record_text, signer):
        return Refusal(node, "", "", "unsigned")
    record = parse_snapshot(record_text, run.id)
    if isinstance(record, Rejected):
        return Refusal(node, "", "", "run")

    # Check what it says, and its values.
    reason = _find_refusal_reason(record, node, latest, is_intact=is_own or payload.has_digest(record.data))
    if reason is not None:
        return Refusal(node, record.incarnation, digest(record_text), reason)
    delta = InMemoryFragment(codec, payload.parts)
    squares = sum_encoded_squares(delta, layout)
    norm = fragment_norm(squares)
    if not np.isfinite(norm):
        refusal = Refusal(node, record.incarnation, digest(record_text), "nonfinite")
        return NonfiniteSnapshot(record, refusal) if run.splits_work else refusal
    record = _limit_claims(replace(record, codec=codec.name), latest, run)
    return AcceptedSnapshot(record, digest(record_text), _spool_delta(delta, spool), norm, tuple(squares.tolist()))


def _is_signed(payload: Payload, node: str, text: str, signer: Signer) -> bool:
    """Return whether the payload carries ``node``'s valid signature of its record's ``text``."""
    signature = signer.sign(node, text)
    return signature != "" and hmac.compare_digest(
        payload.metadata.get(SIGNATURE_METADATA, "").encode(), signature.encode()
    )


def _refuse_malformed(plain: Body, node: str, run: Run) -> Refusal:
    """Refuse a payload that doesn't fit the fragment, with the snapshot's digest if its record can be read."""
    metadata = read_metadata(plain)
    reason: RefusalReason = "schema" if is_complete(plain) else "corrupt"
    text = "" if isinstance(metadata, Malformed) else metadata.get(SNAPSHOT_METADATA, "")
    record = parse_snapshot(text, run.id)
    if isinstance(record, Rejected) or record.node != node:
        return Refusal(node, "", "", reason)
    return Refusal(node, record.incarnation, digest(text), reason)


def _find_refusal_reason(
    record: SnapshotRecord, node: str, latest: LatestCommit, *, is_intact: bool
) -> RefusalReason | None:
    """Return why a snapshot doesn't belong into the round after ``latest``, or None if it does.

    It may name another node or round, not match its digest, be trained from another commit, or contain no steps.
    """
    if record.node != node or record.round != latest.next_round:
        return "run"
    if not is_intact:
        return "corrupt"
    if record.base != latest.digest:
        return "stale"
    return "zero_steps" if record.steps == 0 else None


def _limit_claims(record: SnapshotRecord, latest: LatestCommit, run: Run) -> SnapshotRecord:
    """Return a snapshot's record with its tokens and its step of the run capped at what is plausible."""
    tokens = min(record.tokens, record.steps * run.settings.tokens_per_step_max)
    most_trained = latest.newest_step + record.steps + run.settings.longest_interval
    return replace(record, tokens=tokens, run_step=min(record.run_step, most_trained, latest.schedule.latest_step()))


def _spool_delta(delta: InMemoryFragment, spool: Spool | None) -> EncodedFragment:
    """Return the delta as stored in the spool, which may use the disk; unchanged without a spool or disk space."""
    if spool is None:
        return delta
    try:
        return spool.store(delta)
    except OSError as error:  # the disk is full: keep it in memory
        spool.warn_disk_full(error)
        return delta
