"""Decides how long a round waits for more snapshots.

A round is merged once every live learner has reported, or a grace period after ``quorum_size`` snapshots were accepted.
"""

import math
from collections.abc import Collection

from gradientmail_core.algorithms.alignment import Overwrite
from gradientmail_core.algorithms.diloco import DiLoCo
from gradientmail_core.node.ledger.collected_snapshots import CollectedSnapshots
from gradientmail_core.node.rounds.estimates import median_step_seconds
from gradientmail_core.node.rounds.takeover_timeout import estimate_transfer_seconds
from gradientmail_core.protocol.records import Estimates

MIN_GRACE_SECONDS = 0.25
"""Even nodes of equal speed never publish at the same moment, and on a busy machine steps vary by about as much."""
FIRST_GRACE_SECONDS = 30.0
"""A node that starts a moment later would otherwise be left out. Its first steps take long, and change the most."""
LEAST_GRACE_STEPS = 2
"""A commit reaches one node just before the end of a step, and another just after. And steps differ in length."""
GRACE_COMMITS = 4
"""Other nodes find and download a commit, and their next snapshots travel up and down: four transfers like its own."""
TRANSFER_MARGIN = 2
"""A node's transfers vary, and one that has missed a round has two commits to download."""


def compute_merge_time(
    collected: CollectedSnapshots,
    live_learners: Collection[str],
    settings: DiLoCo,
    estimates: Estimates,
    *,
    is_first: bool = False,
    usual: float | None = None,
) -> float:
    """Return the time at which to merge a round if no more snapshots arrive.

    That is ``-inf`` (now) if all ``live_learners`` have reported, ``inf`` while there is no quorum, and otherwise the
    end of the grace period.

    Args:
        is_first: Whether the run is just starting, which lengthens an automatic grace period.
        usual: The run's grace period in seconds; by default that of :func:`compute_grace`.
    """
    reported = collected.reported
    if reported and len(reported) >= len(live_learners) and reported >= set(live_learners):
        return -math.inf
    if collected.quorum_at is None:
        return math.inf

    is_automatic = settings.grace_seconds is None
    if usual is None:
        usual = compute_grace(settings, estimates, median_step_seconds(collected, estimates))
    for_starting = FIRST_GRACE_SECONDS if is_automatic and is_first else 0.0
    # The aggregator's own snapshot is there at once. On a slow connection, it would always merge that one alone.
    is_generous = is_automatic and _is_waiting_free(settings)
    for_transfers = estimate_transfer_seconds(estimates, len(live_learners), settings.fragments) if is_generous else 0.0
    return collected.quorum_at + max(usual, for_starting, for_transfers)


def compute_grace(settings: DiLoCo, estimates: Estimates, step_seconds: float, *, is_patient: bool = False) -> float:
    """Return how many seconds to wait for more snapshots after the quorum: ``grace_seconds`` if it is set.

    Otherwise half of the time for which training can continue without this round's commit, but no longer than from one
    round to the next (Decoupled DiLoCo's adaptive grace, arXiv 2604.21428).

    Args:
        is_patient: Go by the time between this fragment's own rounds, and not between those of any fragments.
    """
    if settings.grace_seconds is not None:
        return settings.grace_seconds
    steps_between_rounds = settings.sync_every / (1 if is_patient else settings.fragments)
    seconds_between_rounds = steps_between_rounds * step_seconds
    if seconds_between_rounds < MIN_GRACE_SECONDS:
        return MIN_GRACE_SECONDS
    steps_ahead = settings.in_flight * steps_between_rounds
    min_seconds = 0.0
    if settings.overlap_limit is not None:  # there may be no slack at all, and then only the first node would be merged
        steps_ahead = min(steps_ahead, settings.overlap_limit)
        min_seconds = max(MIN_GRACE_SECONDS, seconds_between_rounds / 10)
    slack = steps_ahead * step_seconds - (estimates.quorum_seconds + estimates.commit_seconds)
    return min(max(slack / 2, min_seconds), seconds_between_rounds)


def compute_job_grace(
    steps_until_due: int, estimates: Estimates, step_seconds: float, transfer_seconds: float = 0.0
) -> float:
    """Return how many seconds to wait for more snapshots after the quorum, in a job that merges as often as it can.

    The time is limited, because a node with much slower steps mustn't set the pace of all. One with a slower connection
    must: otherwise its snapshots would always be for a round that is over.

    Args:
        transfer_seconds: The longest time that another node takes to download a commit and to upload its snapshot. The
            aggregator's own times don't show that if the mailbox is on its machine.
    """
    for_transfers = max(GRACE_COMMITS * estimates.commit_seconds, TRANSFER_MARGIN * transfer_seconds)
    return max(max(steps_until_due, LEAST_GRACE_STEPS) * step_seconds + for_transfers, MIN_GRACE_SECONDS)


def _is_waiting_free(settings: DiLoCo) -> bool:
    """Return whether a longer round costs no training, because nodes neither pause for it nor overwrite their steps."""
    return settings.overlap_limit is None and not isinstance(settings.alignment, Overwrite)
