"""The snapshots that an aggregator has collected for a round, and the times of their arrival."""

import math
from collections.abc import Sequence
from dataclasses import dataclass, field, replace

from gradientmail_core.algorithms.quorum import has_quorum
from gradientmail_core.protocol.records import Refusal, SnapshotRecord
from gradientmail_core.protocol.update_checks import UpdateChecks
from gradientmail_core.tensors.encoded_fragment import EncodedFragment


@dataclass(frozen=True, slots=True)
class AcceptedSnapshot:
    """A node's snapshot that has passed the aggregator's checks, and may be merged.

    Attributes:
        digest: The digest of its record.
        delta: The node's change of the fragment, still encoded.
        norm: The L2 norm of the delta.
        squares: The sum of squares of each of the delta's pieces (tensors, or parts of them).
        accepted_at: When it was accepted, in seconds on the aggregator's clock.
    """

    record: SnapshotRecord
    digest: str
    delta: EncodedFragment
    norm: float
    squares: tuple[float, ...] = ()
    accepted_at: float = field(default=math.inf, compare=False)

    @property
    def scaled_norm(self) -> float:
        """The norm divided by sqrt(steps), which makes snapshots of different numbers of steps comparable."""
        return self.norm / math.sqrt(self.record.steps)


@dataclass(frozen=True, slots=True)
class NonfiniteSnapshot:
    """A snapshot of a shared job with NaN or infinity. Its ``record`` names the steps that may be the cause."""

    record: SnapshotRecord
    refusal: Refusal


@dataclass(frozen=True, slots=True)
class CollectedSnapshots:
    """The snapshots of an open round that the aggregator has checked so far. Times are seconds on its clock.

    Attributes:
        accepted: The snapshots that may be merged.
        refused: The other snapshots, with the reasons.
        first_at: When the first snapshot of a node that still trains was accepted.
        quorum_at: When there were enough snapshots to merge.
        reported: The nodes of all accepted and refused snapshots.
        checks: In a shared job, the result of comparing the updates' sizes, once that is done.
        nonfinite: In a shared job, the records of the snapshots with NaN or infinity.
    """

    accepted: tuple[AcceptedSnapshot, ...] = ()
    refused: tuple[Refusal, ...] = ()
    first_at: float | None = None
    quorum_at: float | None = None
    reported: frozenset[str] = field(default_factory=frozenset)
    checks: UpdateChecks | None = None
    nonfinite: tuple[SnapshotRecord, ...] = ()

    @property
    def is_final(self) -> bool:
        """Whether there are accepted snapshots, and all of them are the last ones of nodes that leave or rest."""
        return bool(self.accepted) and all(snapshot.record.final for snapshot in self.accepted)


def with_accepted(collected: CollectedSnapshots, snapshot: AcceptedSnapshot, now: float) -> CollectedSnapshots:
    """Return the collection with one more accepted snapshot, which has arrived ``now``."""
    # The last snapshot of a leaving node may arrive at any time, so it doesn't start the measurement of the quorum.
    is_first = collected.first_at is None and not snapshot.record.has_stopped_training
    return replace(
        collected,
        accepted=(*collected.accepted, replace(snapshot, accepted_at=now)),
        reported=collected.reported | {snapshot.record.node},
        first_at=now if is_first else collected.first_at,
    )


def with_refused(collected: CollectedSnapshots, refusal: Refusal | NonfiniteSnapshot) -> CollectedSnapshots:
    """Return the collection with one more refused snapshot. Its node counts as reported."""
    if isinstance(refusal, NonfiniteSnapshot):
        collected = replace(collected, nonfinite=(*collected.nonfinite, refusal.record))
        refusal = refusal.refusal
    return replace(collected, refused=(*collected.refused, refusal), reported=collected.reported | {refusal.node})


def with_quorum(
    collected: CollectedSnapshots,
    quorum_size: int,
    now: float,
    expected_at: float,
    counting: Sequence[AcceptedSnapshot] | None = None,
) -> CollectedSnapshots:
    """Return the collection with ``quorum_at`` set to ``now``, if it has just got enough snapshots to merge.

    Args:
        expected_at: When the round is expected. Before that, snapshots that were all taken early make no quorum.
        counting: The snapshots that count; by default all accepted ones.
    """
    if collected.quorum_at is not None:
        return collected
    snapshots = collected.accepted if counting is None else counting
    are_early = [snapshot.record.early for snapshot in snapshots]
    is_reached = has_quorum(are_early, quorum_size, is_due=now >= expected_at)
    return replace(collected, quorum_at=now) if is_reached else collected
