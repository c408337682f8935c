"""Decides when to ask the store for commits and snapshots, from the run's own timings.

A node first asks when an object is expected, then again after growing delays. So the number of requests for a late
object grows with the logarithm of the delay. All times are in seconds on this node's clock.
"""

from gradientmail_core.clock import smooth
from gradientmail_core.diloco.latest_commit import LatestCommit
from gradientmail_core.protocol.records import Estimates

FIRST_POLL_SECONDS = 0.25
FIRST_POLL_FRACTION = 1 / 16
MIN_POLL_SECONDS = 0.02
MIN_FREE_POLL_SECONDS, MIN_PAUSED_FREE_POLL_SECONDS = 0.01, 0.002
PAUSED_POLL_GROWTH = 0.5
UNTIMED_POLL_SECONDS = 1.0
UNTIMED_FIRST_POLL_SECONDS = 0.1
LONGEST_POLL_INTERVALS = 6
"""At most how many heartbeat intervals lie between polls for something that is not expected soon."""
LAG_DECAY = 0.9
LAG_SMOOTHING = 0.5
MIN_OVERDUE_SECONDS = 5.0
OWN_UPLOAD_DELAY_FACTOR = 1.5
MIN_LONE_SECONDS, MAX_LONE_SECONDS = 1.0, 10.0
MIN_OWN_UPLOAD_DELAY_SECONDS = 2.0
QUICK_COMMIT_SECONDS = 1.0
"""If the commits of all fragments take longer together, the connection limits them, and not its latency."""
QUEUED_COMMITS, SNAPSHOTS_PER_COMMIT = 40, 4
MAX_TRANSFER_SECONDS = 3600.0


# -- commits -----------------------------------------------------------------------------------------------


def commit_expected_at(latest: LatestCommit, published_at: float | None, heartbeat_interval: float) -> float:
    """Return when to ask first for the commit after ``latest``.

    ``published_at`` is when this node published its snapshot, if it has.
    """
    if latest.poll_after is None:
        if published_at is None:
            return latest.committed_at + heartbeat_interval
        return published_at + UNTIMED_FIRST_POLL_SECONDS
    expected_at = latest.committed_at + latest.poll_after
    if published_at is None:
        return expected_at
    # After an outage the predicted interval is as long as the outage, but the next round may end soon.
    return min(expected_at, max(published_at, latest.committed_at) + heartbeat_interval)


def commit_poll_delay(polls: int, interval: float | None, late_seconds: float = 0.0) -> float:
    """Return how long to wait before asking for a commit again, after ``polls`` earlier repetitions.

    At most a quarter of the usual ``interval`` between commits, or of the time that the commit is late if that is
    longer.
    """
    if interval is None:
        return untimed_poll_delay(polls, late_seconds)
    first = min(FIRST_POLL_SECONDS, interval * FIRST_POLL_FRACTION)
    return max(min(first * 2.0 ** min(polls, 20), max(interval, late_seconds) / 4), MIN_POLL_SECONDS)


def free_poll_delay(waited_seconds: float, *, is_paused: bool = False) -> float:
    """Return how long to wait before asking again on a store that charges nothing for requests.

    ``waited_seconds`` count from when the object is expected at the earliest, and are negative before. So an object is
    found about 4 % later than it could be on average, but its readers don't keep a processor busy.
    While training ``is_paused``, the first polls take nothing from it, and follow each other more closely.
    """
    least = MIN_PAUSED_FREE_POLL_SECONDS if is_paused else MIN_FREE_POLL_SECONDS
    return min(max(waited_seconds / 12, -waited_seconds / 3, least), UNTIMED_POLL_SECONDS)


def untimed_poll_delay(polls: int, waited_seconds: float = 0.0) -> float:
    """Return how long to wait before asking again while the interval between commits is unknown.

    The delay starts at a tenth of a second and doubles with each poll, up to a second. After ten seconds of waiting, it
    is a tenth of the time waited so far, because the first merge of a large model may take an hour.
    """
    return min(UNTIMED_FIRST_POLL_SECONDS * 2.0 ** min(polls, 20), max(UNTIMED_POLL_SECONDS, waited_seconds / 10))


def paused_poll_delay(waited_seconds: float) -> float:
    """Return how long a node waits before asking again whose training has been paused for ``waited_seconds``.

    So the pause lasts at most half as long again as it has to.
    """
    return max(waited_seconds * PAUSED_POLL_GROWTH, MIN_POLL_SECONDS)


def estimate_commit_time(now: float, polled_at: float, interval: float | None) -> float:
    """Return when a commit was probably made that was found ``now``, but not by the last poll.

    If the first poll finds the commit, ``polled_at`` is ``-inf``. The result is then a little before ``now``, so that
    the next first poll comes earlier and a follower doesn't fall behind.
    """
    if polled_at > float("-inf"):
        earliest = polled_at
    else:
        earliest = now - max((interval or 0.0) * FIRST_POLL_FRACTION, MIN_POLL_SECONDS) * 2
    return max((now + earliest) / 2, now - UNTIMED_POLL_SECONDS)


def overdue_after(latest: LatestCommit, lease_timeout: float) -> float:
    """Return how many seconds after a quorum of snapshots is known the round after ``latest`` is overdue.

    Three times the usual time to aggregate a round, at least 5 s and at most half of the lease time-out, which bounds
    how long the run may wait for a node. While the usual time is unknown, the lease time-out.
    """
    estimates = latest.estimates
    if estimates.commit_seconds <= 0:
        return lease_timeout
    usual = 3 * (estimates.quorum_seconds + estimates.grace_seconds + estimates.commit_seconds)
    return min(max(usual, MIN_OVERDUE_SECONDS), lease_timeout / 2)


def allow_for_transfers(estimates: Estimates, nodes: int, fragments: int = 1) -> float:
    """Return how many seconds the snapshots of so many nodes may need to reach the aggregator; 0 for small models.

    The usual upload of a commit shows how slow connections are for this fragment. A snapshot may wait behind many such
    uploads, or come over a far slower connection, and the aggregator downloads all snapshots. A generous time costs
    little, because a round waits only for nodes that are up and train.
    """
    upload_seconds = max(estimates.commit_seconds - QUICK_COMMIT_SECONDS / fragments, 0.0)
    return min(upload_seconds * (QUEUED_COMMITS + nodes / SNAPSHOTS_PER_COMMIT), MAX_TRANSFER_SECONDS)


def lone_interval(seconds_since_join: float) -> float:
    """Return how many seconds pass between the commits of a node that trains alone.

    They are only needed by nodes that join, which is most likely soon after this one has. So the time grows.
    """
    return min(max(seconds_since_join / 10, MIN_LONE_SECONDS), MAX_LONE_SECONDS)


# -- snapshots ---------------------------------------------------------------------------------------------


def snapshots_due_at(latest: LatestCommit, published_at: float | None) -> float:
    """Return when the median learner should publish for the next round, or when this node did if that was earlier."""
    estimates = latest.estimates
    until_due = max((latest.expected_interval or 0.0) - estimates.quorum_seconds - estimates.commit_seconds, 0.0)
    due_at = latest.committed_at + until_due
    return due_at if published_at is None else min(due_at, published_at)


def snapshots_expected_at(
    latest: LatestCommit, published_at: float | None, some_listed: bool, heartbeat_interval: float, usual_lag: float
) -> float:
    """Return when an aggregator asks first for the snapshots of the next round.

    ``usual_lag`` is how many seconds after this node the others usually publish.
    """
    if some_listed:
        return latest.committed_at
    if latest.expected_interval is None:
        latest_at = latest.committed_at + heartbeat_interval
        return latest_at if published_at is None else min(latest_at, published_at)
    return snapshots_due_at(latest, published_at) + usual_lag


def snapshot_poll_delay(polls: int, interval: float | None, grace: float | None, waited_seconds: float = 0.0) -> float:
    """Return how long to wait before asking for snapshots again: at most a quarter of the grace period, if one runs.

    ``waited_seconds`` only matters while the ``interval`` between commits is unknown.
    """
    delay = untimed_poll_delay(polls, waited_seconds) if interval is None else commit_poll_delay(polls, interval)
    return delay if grace is None else max(min(delay, grace / 4), MIN_POLL_SECONDS)


def update_lag(usual_lag: float, polls: int, last_poll_after: float, poll_before_after: float) -> float:
    """Return the usual lag after a round whose last snapshots were found by the last of so many polls.

    The last poll and the one before came so many seconds after the snapshots were due. If the first poll found
    everything, the lag may be shorter, and decreases a little.
    """
    if polls <= 1:
        return usual_lag * LAG_DECAY
    return smooth(usual_lag, (last_poll_after + max(poll_before_after, 0.0)) / 2, LAG_SMOOTHING)


def own_upload_delay(latest: LatestCommit) -> float | None:
    """Return how long an aggregator waits for the round to end before it uploads its own snapshot.

    None while the usual time to aggregate a round is unknown.
    """
    estimates = latest.estimates
    if estimates.commit_seconds <= 0:
        return None
    usual = OWN_UPLOAD_DELAY_FACTOR * (estimates.quorum_seconds + estimates.grace_seconds + estimates.commit_seconds)
    return max(usual, MIN_OWN_UPLOAD_DELAY_SECONDS)
