"""Decides which deltas are too large to be the result of a healthy training."""

import math
import statistics
from collections.abc import Sequence
from dataclasses import replace

from gradientmail_core.diloco.collected_snapshots import (
    AcceptedSnapshot,
    CollectedSnapshots,
)
from gradientmail_core.protocol.records import Estimates, Refusal, RefusalReason

USUAL_FACTOR = 10.0  # healthy nodes differ by less, unless an optimizer has just restarted
OUTLIER_FACTOR = 1000.0  # even a restarted optimizer stays below; a diverging training soon exceeds it
OUTLIER_MIN_SNAPSHOTS = 4  # with fewer, one or two bad deltas would be the median
WARMUP_VERSIONS = 3  # the first deltas differ widely in size, while the learning rate warms up


def without_outliers(
    collected: CollectedSnapshots, version: int, estimates: Estimates, parameter_norm: float = math.inf
) -> CollectedSnapshots:
    """Refuse accepted snapshots whose norm is absurdly large, but never all of them.

    The norm per sqrt(steps) may be up to a thousand times the usual one. In the first versions, no norm is usual,
    and nodes may differ for good reasons. So there the norm must exceed both a thousand times the lower median of the
    others and ``parameter_norm``, the norm of the parameters.
    """
    accepted = collected.accepted
    if len(accepted) < 2:
        return collected
    if version <= WARMUP_VERSIONS:
        kept = tuple(snapshot for snapshot in accepted if not _is_extreme(snapshot, accepted, parameter_norm))
    else:
        usual = find_usual_norm(accepted, version, estimates)
        kept = tuple(snapshot for snapshot in accepted if snapshot.scaled_norm <= OUTLIER_FACTOR * usual)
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
    many = len(accepted) >= OUTLIER_MIN_SNAPSHOTS
    return (_median_scaled_norm(accepted) if many else estimates.delta_norm) or math.inf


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
    """Refuse what was accepted because the merged result is not finite."""
    refused = [_refuse(snapshot, "nonfinite") for snapshot in collected.accepted]
    return CollectedSnapshots(
        refused=(*collected.refused, *refused), reported=collected.reported, first_at=collected.first_at
    )


def _refuse(snapshot: AcceptedSnapshot, reason: RefusalReason) -> Refusal:
    return Refusal(snapshot.record.node, snapshot.record.incarnation, snapshot.digest, reason)


def _median_scaled_norm(accepted: Sequence[AcceptedSnapshot]) -> float:
    return statistics.median(snapshot.scaled_norm for snapshot in accepted)


def _is_extreme(snapshot: AcceptedSnapshot, accepted: Sequence[AcceptedSnapshot], parameter_norm: float) -> bool:
    others = [other.norm for other in accepted if other is not snapshot and other.norm > 0]
    if not others:
        return False
    return snapshot.norm > max(OUTLIER_FACTOR * statistics.median_low(others), parameter_norm)
