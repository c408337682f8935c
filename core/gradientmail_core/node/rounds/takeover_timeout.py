"""How long a round may take until another node takes it over, from the run's own timings."""

import math
from typing import Final

from gradientmail_core.node.ledger.latest_commit import LatestCommit
from gradientmail_core.protocol.records import Estimates

MIN_OVERDUE_SECONDS: Final = 5.0
"""A busy store or a repeated request delays a quick round by about as much."""
QUEUED_COMMITS: Final = 40
"""A snapshot may wait behind this many commits, or come over a connection that is as many times slower."""
MAX_TRANSFER_SECONDS: Final = 3600.0
"""Bounds what a false timing in a commit can make nodes wait."""


def estimate_round_seconds(estimates: Estimates) -> float:
    """Return how long a round may usually take from its first snapshot to its commit."""
    return estimates.quorum_seconds + estimates.grace_seconds + estimates.commit_seconds


def overdue_after(latest: LatestCommit, lease_timeout: float) -> float:
    """Return how many seconds after reaching its quorum the round after ``latest`` counts as overdue.

    That is three times the usual time to aggregate a round, at least 5 s and at most half of the lease time-out, which
    bounds how long the run may wait for a node. While the usual time is unknown, it is the lease time-out.
    """
    if latest.estimates.commit_seconds <= 0:
        return lease_timeout
    return min(max(3 * estimate_round_seconds(latest.estimates), MIN_OVERDUE_SECONDS), lease_timeout / 2)


def own_upload_delay(latest: LatestCommit, lease_timeout: float) -> float:
    """Return how long an aggregator waits for the round to end before it uploads its own snapshot.

    That is half of the time until other nodes would take over, and need it.
    """
    return overdue_after(latest, math.inf if latest.estimates.commit_seconds > 0 else lease_timeout) / 2


def estimate_transfer_seconds(estimates: Estimates, nodes: int, fragments: int = 1) -> float:
    """Return how many seconds the snapshots of all ``nodes`` may need to reach the aggregator; 0 for small models.

    The usual upload of a commit shows how slow connections are for this fragment, as far as the commits of all
    fragments take more than a second: less is latency. The aggregator also downloads all snapshots, each of which is at
    least a quarter of a commit. A generous time costs little, because a round waits only for nodes that train.
    """
    upload_seconds = max(estimates.commit_seconds - 1.0 / fragments, 0.0)
    return min(upload_seconds * (QUEUED_COMMITS + nodes / 4), MAX_TRANSFER_SECONDS)
