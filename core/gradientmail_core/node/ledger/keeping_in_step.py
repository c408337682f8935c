"""Keeps the nodes of a shared job in step, so that they can merge after each one (``overlap_steps="auto"``).

Snapshots are taken between steps. If the nodes' steps end at scattered moments, a round waits most of a step for the
last one, and its commit comes too late for the first. So a node that is ahead waits for that commit. From then on, its
steps end with those of the others, and it only waits for as long as it gains on them.
"""

import math
from dataclasses import dataclass

from gradientmail_core.node.ledger.latest_commit import LatestCommit

ROUND_COMMITS = 3
"""From the last snapshot until all have the result, a round takes about three times as long as writing its commit."""
ALLOWED_STEPS, ALLOWED_SHARE = 1.0, 0.04
"""In any period, a node waits at most for the time of ``ALLOWED_STEPS``, plus ``ALLOWED_SHARE`` of the period.

The first brings it in step. The second is by how much machines of one type may differ.
"""
LONGEST_START = 60.0
"""The longest wait in seconds before a rested node starts. The step time behind it comes from the store."""
SIMILAR_SPEED = 1.1
"""How many times as long the slowest node's step may take.

The allowance can't make up for a slower node, even if some of the difference is chance.
"""


@dataclass(frozen=True, slots=True)
class Waits:
    """How much of its time allowance a node has spent on waiting to get in step with the others.

    Attributes:
        used: The seconds of the allowance that were spent at ``counted_at``. The allowance recovers over time.
        counted_at: When ``used`` was last updated. If the node waits, it began then.
        ends_at: When the current wait ends at the latest; None without a wait.
    """

    used: float = 0.0
    counted_at: float = -math.inf
    ends_at: float | None = None


def merges_within_step(latest: LatestCommit, step_seconds: float) -> bool:
    """Return whether the rounds of a job are shorter than a step, so that a node lacks a commit for only one."""
    return latest.has_job_rhythm and ROUND_COMMITS * latest.estimates.commit_seconds < step_seconds


def can_keep_in_step(latest: LatestCommit, step_seconds: float) -> bool:
    """Return whether the nodes of a job should align their steps in time, so that they can merge after each one.

    That is so if the commit shows several nodes of similar speed, a merge due at every step, and rounds that are
    shorter than a step.
    """
    estimates = latest.estimates
    is_shared = latest.record is not None and latest.record.participant_count > 1
    is_quick = merges_within_step(latest, step_seconds)
    is_similar = estimates.slowest_step_seconds <= SIMILAR_SPEED * step_seconds
    return is_shared and latest.steps_until_due == 1 and is_quick and is_similar


def is_settled(seconds_since_crash: float, step_seconds: float) -> bool:
    """Return whether the last crash of a node is long enough ago that waiting to get in step is worthwhile.

    It must be as long ago as it takes to earn the allowance for that wait. Each crash and each replacement puts the
    nodes out of step. If that happens more often, they would wait in vain.
    """
    return ALLOWED_SHARE * seconds_since_crash >= ALLOWED_STEPS * step_seconds


def count_seconds_until_step(latest: LatestCommit, now: float) -> float:
    """Return how many seconds a node that has rested waits, so that its next step begins with those of the others.

    The result is 0 if the nodes don't keep in step.
    """
    step_seconds = latest.estimates.step_seconds
    if not can_keep_in_step(latest, step_seconds):
        return 0.0
    step_ended_at = latest.committed_at - ROUND_COMMITS * latest.estimates.commit_seconds
    return min((step_ended_at - now) % step_seconds, LONGEST_START)


def start_wait(waits: Waits, now: float, step_seconds: float) -> Waits:
    """Return the state with a wait that begins ``now``, and lasts at most for the rest of the time allowance."""
    used = max(waits.used - ALLOWED_SHARE * (now - waits.counted_at), 0.0)
    return Waits(used, now, now + max(ALLOWED_STEPS * step_seconds - used, 0.0))


def end_wait(waits: Waits, now: float) -> Waits:
    """Return the state after the current wait has ended, with its duration charged to the time allowance."""
    if waits.ends_at is None:
        return waits
    ended_at = min(now, waits.ends_at)
    return Waits(waits.used + ended_at - waits.counted_at, ended_at)
