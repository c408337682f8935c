"""How many steps lie between two merges, if the run chooses that itself (``sync_every=0``)."""

import math

SHORTEST_INTERVAL = 5
"""A full fine-tune of 100 steps gained 1.6 with merges every 5 steps, 1.4 with 10, and 0.3 with 25."""
LONGEST_INTERVAL = 500
"""Published studies found little loss up to this number of steps."""
LINK_SHARE = 0.75
"""Merges may occupy a connection for this part of the time. The rest is for full copies. If queues form, merges lag."""
MERGING_SHARE = 0.2
"""Merging may take this part of the time. More would delay the commits."""
SHARED_MERGING_SHARE = 0.125
"""The same on a processor that trains, too. With encoding and transfers, training loses about twice as much."""


def choose_interval(step: int, busy_steps: float = 0.0, lag_steps: float = 0.0) -> int:
    """Return after how many steps to merge again, if the run chooses the interval itself.

    * Early in a training, nodes learn most from each other if they merge often. So the interval is a hundredth of the
      ``step`` that the run has reached, and at least :data:`SHORTEST_INTERVAL`.
    * It is at least the usual ``lag_steps`` until a commit arrives: a fragment can't be published again before that.
    * It is at least the ``busy_steps`` that connection and processor need, see :func:`count_busy_seconds`.
    """
    needed = math.ceil(max(lag_steps, busy_steps))
    return min(max(step // 100, needed, SHORTEST_INTERVAL), LONGEST_INTERVAL)


def avoid_the_end(due_step: int, last_step: int | None, lag_steps: float) -> int:
    """Return ``due_step``, or a step after the training's last one if the commit might not arrive before that.

    The last snapshots would have to wait for such a commit, and then need a round of their own.
    """
    margin = round(lag_steps) + 1  # nodes don't end at the same step
    return due_step if last_step is None or abs(due_step - last_step) > margin else last_step + margin + 1


def count_busy_seconds(transfer_seconds: float, merge_seconds: float, *, trains_on_cpu: bool = False) -> float:
    """Return how many seconds must lie between two merges of a model that take so long to transfer and to compute."""
    share = SHARED_MERGING_SHARE if trains_on_cpu else MERGING_SHARE
    return max(transfer_seconds / LINK_SHARE, merge_seconds / share)


def lone_interval(seconds_since_join: float) -> float:
    """Return how many seconds pass between the commits of a node that trains alone: from one to ten.

    They are only needed by nodes that join, which is most likely soon after this one has. So the time grows.
    """
    return min(max(seconds_since_join / 10, 1.0), 10.0)
