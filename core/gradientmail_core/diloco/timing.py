"""When to ask the store for commits and snapshots, and when a round is overdue, from the run's own timings.

A node first asks when an object is expected, and then by the rule in :mod:`gradientmail_core.polling`. All times are in
seconds on this node's clock.
"""

import math
from dataclasses import dataclass
from typing import Final

from gradientmail_core.diloco.latest_commit import LatestCommit
from gradientmail_core.polling import FREE, PAID, PAUSED, Polling
from gradientmail_core.protocol.records import Estimates

MIN_OVERDUE_SECONDS: Final = 5.0
"""A busy store or a repeated request delays a quick round by about as much."""
QUEUED_COMMITS: Final = 40
"""A snapshot may wait behind so many commits, or come over a connection that is as many times slower."""
MAX_TRANSFER_SECONDS: Final = 3600.0
"""Bounds what a false timing in a commit can make nodes wait."""


@dataclass(frozen=True, slots=True)
class Lookout:
    """The requests for what a round still lacks.

    It doesn't arrive sooner than ``usual`` seconds after the wait for it begins, as far as earlier rounds show. The
    last request was sent at ``asked_at``, and the last one that found nothing at ``missed_at``.
    """

    usual: float = 0.0
    asked_at: float = -math.inf
    missed_at: float = -math.inf

    def next_request_at(self, since: float, polling: Polling, ceiling: float) -> float:
        """Return when to ask for something that this node has waited for ``since`` then."""
        if self.asked_at < since + self.usual:
            return since + self.usual
        return self.asked_at + polling.pause(self.asked_at - since, ceiling)

    def for_next_round(self, since: float, ceiling: float) -> "Lookout":
        """Return the lookout for the next round, after this one's wait that began at ``since`` has ended."""
        if self.missed_at < since:  # the object may have been there long before the first request
            return Lookout(self.usual / 2)
        # Asking too late delays a merge, and asking too early only costs a request. So one slow round changes little.
        return Lookout(min((1 - PAUSED.share) * (self.missed_at - since), 2 * self.usual + PAID.floor, ceiling))


def snapshots_due_at(latest: LatestCommit, heartbeat_interval: float) -> float:
    """Return when the median learner should publish for the next round."""
    if latest.expected_interval is None:
        return latest.committed_at + heartbeat_interval
    estimates = latest.estimates
    return latest.committed_at + max(latest.expected_interval - estimates.quorum_seconds - estimates.commit_seconds, 0)


def estimate_commit_time(now: float, missed_at: float, interval: float | None) -> float:
    """Return when a commit was probably made that a request found ``now``, and the one at ``missed_at`` didn't."""
    return (now + max(missed_at, now - 2 * FREE.pause(interval or 0.0, ceiling=1.0))) / 2


def estimate_round_seconds(estimates: Estimates) -> float:
    """Return how long a round may usually take from its first snapshot to its commit."""
    return estimates.quorum_seconds + estimates.grace_seconds + estimates.commit_seconds


def overdue_after(latest: LatestCommit, lease_timeout: float) -> float:
    """Return how many seconds after a quorum of snapshots is known the round after ``latest`` is overdue.

    Three times the usual time to aggregate a round, at least 5 s and at most half of the lease time-out, which bounds
    how long the run may wait for a node. While the usual time is unknown, the lease time-out.
    """
    if latest.estimates.commit_seconds <= 0:
        return lease_timeout
    return min(max(3 * estimate_round_seconds(latest.estimates), MIN_OVERDUE_SECONDS), lease_timeout / 2)


def own_upload_delay(latest: LatestCommit) -> float | None:
    """Return how long an aggregator waits for the round to end before it uploads its own snapshot.

    That is half of the time until other nodes would take over, and need it. None while the usual time is unknown.
    """
    return overdue_after(latest, math.inf) / 2 if latest.estimates.commit_seconds > 0 else None


def allow_for_transfers(estimates: Estimates, nodes: int, fragments: int = 1) -> float:
    """Return how many seconds the snapshots of so many nodes may need to reach the aggregator; 0 for small models.

    The usual upload of a commit shows how slow connections are for this fragment, as far as the commits of all
    fragments take more than a second: less is latency. The aggregator also downloads all snapshots, each of which is
    at least a quarter of a commit. A generous time costs little, because a round waits only for nodes that train.
    """
    upload_seconds = max(estimates.commit_seconds - 1.0 / fragments, 0.0)
    return min(upload_seconds * (QUEUED_COMMITS + nodes / 4), MAX_TRANSFER_SECONDS)


def lone_interval(seconds_since_join: float) -> float:
    """Return how many seconds pass between the commits of a node that trains alone: from one to ten.

    They are only needed by nodes that join, which is most likely soon after this one has. So the time grows.
    """
    return min(max(seconds_since_join / 10, 1.0), 10.0)
