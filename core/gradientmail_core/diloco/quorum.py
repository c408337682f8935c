"""Decides when a round is merged, and from which snapshots.

A round is merged once every live learner has reported, or a grace period after ``quorum_size`` snapshots were accepted.
"""

import math
import statistics
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field, replace
from typing import Protocol, TypeVar

from gradientmail_core.algorithms.alignment import Overwrite
from gradientmail_core.algorithms.diloco import AUTOMATIC, DiLoCo
from gradientmail_core.clock import smooth
from gradientmail_core.diloco.timing import allow_for_transfers
from gradientmail_core.protocol.limits import limit_training
from gradientmail_core.protocol.records import Estimates, Refusal, RefusalReason, SnapshotRecord
from gradientmail_core.tensors.encoded_fragment import EncodedFragment

GRACE_FRACTION = 0.5
MIN_GRACE_SECONDS = 0.25
LEAST_SLACK_SHARE = 0.2
FIRST_GRACE_SECONDS = 30.0
USUAL_FACTOR = 10.0
OUTLIER_FACTOR = 1000.0
OUTLIER_MIN_SNAPSHOTS = 4
WARMUP_VERSIONS = 3
WARMUP_OUTLIER_FACTOR = 1000.0
ESTIMATES_SMOOTHING = 0.1
SHORTER_TIMES_SMOOTHING = 0.5
MIXED_UNITS_RATIO = 100.0


@dataclass(frozen=True, slots=True)
class AcceptedSnapshot:
    """A snapshot that may be merged.

    ``digest`` is that of its record, ``norm`` the L2 norm of its delta, and ``squares`` the sums of squares of the
    delta's pieces. ``accepted_at`` is in seconds on the aggregator's clock.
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
class CollectedSnapshots:
    """The snapshots of an open round that have been checked.

    ``reported`` names the nodes of all of them. ``first_at`` and ``quorum_at`` are when the first was accepted and when
    there was a quorum (seconds, aggregator's clock).
    """

    accepted: tuple[AcceptedSnapshot, ...] = ()
    refused: tuple[Refusal, ...] = ()
    first_at: float | None = None
    quorum_at: float | None = None
    reported: frozenset[str] = field(default_factory=frozenset)

    @property
    def is_final(self) -> bool:
        """True if only leaving nodes take part."""
        return bool(self.accepted) and all(snapshot.record.final for snapshot in self.accepted)


def with_accepted(collected: CollectedSnapshots, snapshot: AcceptedSnapshot, now: float) -> CollectedSnapshots:
    """Add an accepted snapshot."""
    # The last snapshot of a leaving node may arrive at any time, so it doesn't start the measurement of the quorum.
    is_first = collected.first_at is None and not snapshot.record.has_stopped_training
    return replace(
        collected,
        accepted=(*collected.accepted, replace(snapshot, accepted_at=now)),
        reported=collected.reported | {snapshot.record.node},
        first_at=now if is_first else collected.first_at,
    )


def with_refused(collected: CollectedSnapshots, refusal: Refusal) -> CollectedSnapshots:
    """Add a refused snapshot. Its node counts as reported."""
    return replace(collected, refused=(*collected.refused, refusal), reported=collected.reported | {refusal.node})


def with_quorum(
    collected: CollectedSnapshots,
    quorum_size: int,
    now: float,
    expected_at: float,
    counting: Sequence[AcceptedSnapshot] | None = None,
) -> CollectedSnapshots:
    """Set ``quorum_at`` if there is a quorum now.

    ``counting`` are the snapshots that count, by default all accepted ones. If all of them were taken early, there is
    no quorum before the round is ``expected_at``.
    """
    # Nodes publish early so as not to miss a round. If early snapshots could complete a round among themselves, each
    # round would bring the next one forward, and rounds would run ahead of the training.
    counting = collected.accepted if counting is None else counting
    if collected.quorum_at is not None or len(counting) < quorum_size:
        return collected
    is_on_time = any(not snapshot.record.early for snapshot in counting)
    return replace(collected, quorum_at=now) if is_on_time or now >= expected_at else collected


def compute_merge_time(
    collected: CollectedSnapshots,
    live_learners: Collection[str],
    settings: DiLoCo,
    estimates: Estimates,
    *,
    is_first: bool = False,
    splits_work: bool = False,
) -> float:
    """Return when to merge if no more snapshots arrive: ``-inf`` for now, ``inf`` while there is no quorum.

    The first merge of a run waits longer.
    """
    if (
        collected.reported
        and len(collected.reported) >= len(live_learners)
        and collected.reported >= set(live_learners)
    ):
        return -math.inf
    if collected.quorum_at is None:
        return math.inf
    # A node that starts a moment later would otherwise be left out. Its first steps take long, and change the most.
    least = FIRST_GRACE_SECONDS if is_first and settings.grace_seconds is None else 0.0
    is_waiting_free = settings.overlap_limit is None and not isinstance(settings.alignment, Overwrite)
    if settings.grace_seconds is None and is_waiting_free:
        # The aggregator's own snapshot is there at once. On a slow connection, it would always merge that one alone.
        least = max(least, allow_for_transfers(estimates, len(live_learners), settings.fragments))
    grace = compute_grace(settings, estimates, median_step_seconds(collected, estimates), splits_work=splits_work)
    return collected.quorum_at + max(grace, least)


def compute_grace(settings: DiLoCo, estimates: Estimates, step_seconds: float, *, splits_work: bool = False) -> float:
    """Return how many seconds to wait for more snapshots after the quorum: ``grace_seconds`` if it is set.

    Otherwise half of the time for which training can continue without this round's commit, but no longer than from one
    round to the next (Decoupled DiLoCo's adaptive grace, arXiv 2604.21428). If rounds follow each other faster than
    :data:`MIN_GRACE_SECONDS`, it is that long: on a busy machine, steps of milliseconds vary by far more.

    In a shared job, the rounds of other fragments don't shorten it: every node should be in every merge.
    """
    if settings.grace_seconds is not None:
        return settings.grace_seconds
    steps_between_rounds = settings.sync_every / (1 if splits_work else settings.fragments)
    steps_ahead = settings.in_flight * steps_between_rounds
    if settings.overlap_limit is not None:
        steps_ahead = min(steps_ahead, settings.overlap_limit)
    slack = max(steps_ahead * step_seconds - (estimates.quorum_seconds + estimates.commit_seconds), 0.0)
    seconds_between_rounds = steps_between_rounds * step_seconds
    if seconds_between_rounds < MIN_GRACE_SECONDS:
        return MIN_GRACE_SECONDS
    if settings.overlap_limit is not None:
        # Even nodes of equal speed never publish at the same moment. Without any grace, only the first one is merged.
        slack = max(slack, MIN_GRACE_SECONDS / GRACE_FRACTION, LEAST_SLACK_SHARE * seconds_between_rounds)
    return min(GRACE_FRACTION * slack, seconds_between_rounds)


def median_step_seconds(collected: CollectedSnapshots, estimates: Estimates) -> float:
    """Return the median step time of the accepted snapshots, or the usual one if there are none."""
    measured = [snapshot.record.step_seconds for snapshot in collected.accepted if snapshot.record.step_seconds > 0]
    return statistics.median(measured) if measured else estimates.step_seconds


def estimate_newest_step(collected: CollectedSnapshots, settings: DiLoCo, estimates: Estimates, now: float) -> int:
    """Return the furthest step on the run's clock that a participant has probably reached by ``now``.

    This only decides when the next round is due. The run's clock itself counts steps that were trained.
    """
    # A node continues to train after it has published. If its clock counted as of then, nodes that are merged late in
    # the grace period would stay behind by as many steps.
    step_seconds, max_steps = median_step_seconds(collected, estimates), settings.sync_every
    if settings.overlap_limit is not None:
        max_steps = min(max_steps, settings.overlap_limit)

    def estimate_clock(snapshot: AcceptedSnapshot) -> int:
        usually_waits = settings.overlap_steps == AUTOMATIC and snapshot.record.lag_steps == 0
        if step_seconds <= 0 or snapshot.record.has_stopped_training or usually_waits:
            return snapshot.record.run_step
        return snapshot.record.run_step + int(min(max(now - snapshot.accepted_at, 0.0) / step_seconds, max_steps))

    return max(map(estimate_clock, collected.accepted), default=0)


# -- outliers ----------------------------------------------------------------------------------------------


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
        is_usual = snapshot.norm <= WARMUP_OUTLIER_FACTOR * (parameter_norm or math.inf)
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
    return snapshot.norm > max(WARMUP_OUTLIER_FACTOR * statistics.median_low(others), parameter_norm)


# -- weights and estimates ---------------------------------------------------------------------------------


class CountedWork(Protocol):
    """A node's training for a round, as a snapshot or a commit describes it."""

    @property
    def node(self) -> str: ...
    @property
    def steps(self) -> int: ...
    @property
    def tokens(self) -> int: ...


W = TypeVar("W", bound=CountedWork)


def _limit_influence(snapshot: AcceptedSnapshot, largest_norm: float) -> float:
    return 1.0 if snapshot.scaled_norm <= largest_norm else (largest_norm / snapshot.scaled_norm) ** 2


def find_mixed_units(work: Sequence[W]) -> tuple[W, W] | None:
    """Return the nodes that count the least and the most per step, if they probably use different units.

    That is if the ratio is above 100, as between samples and tokens. Otherwise None.
    """
    counted = [each for each in work if each.tokens > 0]
    if not counted:
        return None
    least, most = min(counted, key=count_per_step), max(counted, key=count_per_step)
    return (least, most) if count_per_step(most) > MIXED_UNITS_RATIO * count_per_step(least) else None


def count_per_step(work: CountedWork) -> float:
    """Return how many tokens (or samples) a node counted for each step."""
    return work.tokens / work.steps


def compute_merge_weights(
    accepted: Sequence[AcceptedSnapshot],
    joiner_ramp: int = 0,
    planned_steps: int = 2**31,
    usual_norm: float = math.inf,
) -> tuple[float, ...]:
    """Return the weight of each snapshot, tokens² / steps, as a share of the sum.

    Both count only as far as :func:`limit_training` allows; ``planned_steps`` lie between this round and the one
    before. If nodes count in different units, their steps are the weights. In its first ``joiner_ramp`` rounds a new
    node counts for 1, 2, ... of ``joiner_ramp + 1`` parts of its weight.

    The larger a delta is beyond ten times the ``usual_norm``, the less it can change the result. A node that has just
    restarted its optimizer takes such steps. It would take them again and again if it were refused for them.
    """
    records = [snapshot.record for snapshot in accepted]
    has_mixed_units = find_mixed_units(records) is not None
    training = limit_training([(record.tokens, record.steps) for record in records], planned_steps)
    weights = [
        (steps if has_mixed_units else max(tokens, 1) ** 2 / steps)
        * (min(record.commits_since_join, joiner_ramp) + 1)
        / (joiner_ramp + 1)
        * _limit_influence(snapshot, USUAL_FACTOR * usual_norm)
        for (tokens, steps), record, snapshot in zip(training, records, accepted, strict=True)
    ]
    total = math.fsum(weights)
    return tuple(weight / total for weight in weights)


def measure_speeds(accepted: Sequence[AcceptedSnapshot]) -> dict[str, float]:
    """Return the samples per second of each node that has measured its steps."""
    return {
        snapshot.record.node: snapshot.record.tokens / snapshot.record.steps / snapshot.record.step_seconds
        for snapshot in accepted
        if snapshot.record.step_seconds > 0 and snapshot.record.tokens > 0
    }


def update_estimates(estimates: Estimates, collected: CollectedSnapshots, *, grace: float, sync: float) -> Estimates:
    """Return the fragment's usual timings and norm after a round that took ``sync`` seconds to merge and commit."""

    def update(usual: float, measured: float) -> float:
        # The first round can take much longer than the others, and any round can be held up. If that were remembered
        # for long, the run would merge too rarely.
        weight = ESTIMATES_SMOOTHING if measured > usual else SHORTER_TIMES_SMOOTHING
        return smooth(usual if usual > 0 else None, float(measured), weight)

    if not collected.accepted or collected.first_at is None:
        return estimates
    quorum = max((collected.quorum_at or collected.first_at) - collected.first_at, 0.0)
    lag_steps = update(estimates.lag_steps, statistics.median_low(one.record.lag_steps for one in collected.accepted))
    return Estimates(
        step_seconds=update(estimates.step_seconds, median_step_seconds(collected, estimates)),
        quorum_seconds=update(estimates.quorum_seconds, quorum),
        commit_seconds=update(estimates.commit_seconds, sync),
        grace_seconds=grace,
        delta_norm=update(estimates.delta_norm, statistics.median_low(one.scaled_norm for one in collected.accepted)),
        lag_steps=round(lag_steps, 1),  # estimates may only grow by a factor, so a tiny one would stay small for long
        slowest_step_seconds=max(one.record.step_seconds for one in collected.accepted),
    )
