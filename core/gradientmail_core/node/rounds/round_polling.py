"""When to ask the store for commits and snapshots, from the run's own timings.

A node first asks when an object is expected, and then by the rule in ``utils/polling.py``. All times are in
seconds on this node's clock.
"""

import math
from dataclasses import dataclass

from gradientmail_core.node.ledger.latest_commit import LatestCommit
from gradientmail_core.utils.polling import FREE, PAID, PAUSED, Polling


@dataclass(frozen=True, slots=True)
class PollSchedule:
    """The polling schedule for an object that a round still lacks, such as its commit or a snapshot.

    Attributes:
        usual: The seconds to wait before the first request. In earlier rounds, the object didn't arrive sooner.
        asked_at: When the last request was sent.
        missed_at: When the last request was sent that found nothing.
    """

    usual: float = 0.0
    asked_at: float = -math.inf
    missed_at: float = -math.inf

    def next_request_at(self, since: float, polling: Polling, ceiling: float) -> float:
        """Return the time of the next request to the store.

        Args:
            since: When this node began to wait for the object.
            polling: The rule for the pauses between requests.
            ceiling: The longest pause, in seconds.
        """
        if self.asked_at < since + self.usual:
            return since + self.usual
        return self.asked_at + polling.pause(self.asked_at - since, ceiling)

    def for_next_round(self, since: float, ceiling: float) -> "PollSchedule":
        """Return the schedule for the next round, whose first request is timed by how long this round's wait took.

        Args:
            since: When the wait began that has just ended.
            ceiling: The longest delay before the first request, in seconds.
        """
        if self.missed_at < since:  # the object may have been there long before the first request
            return PollSchedule(self.usual / 2)
        # Asking too late delays a merge, and asking too early only costs a request. So one slow round changes little.
        return PollSchedule(min((1 - PAUSED.share) * (self.missed_at - since), 2 * self.usual + PAID.floor, ceiling))


def snapshots_due_at(latest: LatestCommit, heartbeat_interval: float) -> float:
    """Return the time at which a typical node is expected to publish its snapshot for the round after ``latest``."""
    if latest.expected_interval is None:
        return latest.committed_at + heartbeat_interval
    estimates = latest.estimates
    return latest.committed_at + max(latest.expected_interval - estimates.quorum_seconds - estimates.commit_seconds, 0)


def estimate_commit_time(now: float, missed_at: float, interval: float | None) -> float:
    """Estimate when a commit was made: halfway between the last request that missed it and the one that found it.

    Args:
        now: When the commit was found.
        missed_at: When the last request found nothing. A request from long ago counts as a recent one.
        interval: The expected seconds between two commits, if known.
    """
    return (now + max(missed_at, now - 2 * FREE.pause(interval or 0.0, ceiling=1.0))) / 2
