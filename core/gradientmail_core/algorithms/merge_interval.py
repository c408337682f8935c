"""How many steps lie between two merges, if the run chooses that itself (``sync_every=0``)."""

import math

SHORTEST_INTERVAL = 5
"""A full fine-tune of 100 steps gained 1.6 with merges every 5 steps, 1.4 with 10, and 0.3 with 25."""
LONGEST_INTERVAL = 500
"""Published studies found little loss up to this number of steps."""
LINK_SHARE = 0.75
"""Merges may occupy a connection for this part of the time. The rest is for full copies. If queues form, merges lag."""
WORK_SHARE = 0.75
"""The same for the thread that encodes, merges and decodes."""
SPARING_WORK_SHARE = 0.125
"""The part instead if training loses that time, as on a CPU, or if no other node needs the merges."""
STEPS_PER_INTERVAL = 100
"""The longer a model has trained, the less a step changes it. So merges may be a hundredth of the training apart."""
END_STRETCH = 0.25
"""The last interval may be longer by this part, which saves a round. The end is estimated, so it can be longer yet."""


def choose_interval(step: int, busy_steps: float = 0.0, lag_steps: float = 0.0) -> int:
    """Return after how many steps to merge again, if the run chooses the interval itself.

    * Early in a training, nodes learn most from each other if they merge often. So the interval is a hundredth of the
      ``step`` that the run has reached, and at least :data:`SHORTEST_INTERVAL`.
    * It is at least the usual ``lag_steps`` until a commit arrives: a fragment can't be published again before that.
    * It is at least the ``busy_steps`` that connection and processor need, see :func:`count_busy_seconds`.
    """
    needed = math.ceil(max(lag_steps, busy_steps))
    return min(max(step // STEPS_PER_INTERVAL, needed, SHORTEST_INTERVAL), LONGEST_INTERVAL)


def avoid_the_end(due_step: int, last_step: int | None, lag_steps: float, reached_step: int | None = None) -> int:
    """Return ``due_step``, or another step if the commit might not arrive before the training's last one.

    The last snapshots would have to wait for such a commit, and then need a round of their own. So the round is left
    out. If the wait since the ``reached_step`` would grow too much by that, it comes earlier instead.
    """
    margin = round(lag_steps) + 1  # nodes don't end at the same step
    if last_step is None or abs(due_step - last_step) > margin:
        return due_step
    earlier = last_step - margin - 1
    if reached_step is None or earlier <= reached_step + lag_steps:
        return last_step + margin + 1
    return earlier if last_step - due_step > END_STRETCH * (due_step - reached_step) else last_step + margin + 1


def count_busy_seconds(transfer_seconds: float, work_seconds: float, *, spares_processor: bool = False) -> float:
    """Return how many seconds must lie between two merges that take a node so long to transfer and compute."""
    return max(transfer_seconds / LINK_SHARE, work_seconds / (SPARING_WORK_SHARE if spares_processor else WORK_SHARE))


def lone_interval(seconds_since_join: float) -> float:
    """Return how many seconds pass between the commits of a node that trains alone: from one to ten.

    They are only needed by nodes that join, which is most likely soon after this one has. So the time grows.
    """
    return min(max(seconds_since_join / 10, 1.0), 10.0)
