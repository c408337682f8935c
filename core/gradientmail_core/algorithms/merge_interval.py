"""How many steps lie between two merges, if the run chooses that itself (``sync_every=0``)."""

import math

SHORTEST_INTERVAL = 5
"""A full fine-tune of 100 steps gained 1.6 with merges every 5 steps, 1.4 with 10, and 0.3 with 25."""
LONGEST_INTERVAL = 500
"""Published studies found little loss up to this number of steps."""
LINK_SHARE = 0.75
"""Merges may occupy a connection for this part of the time. The rest is for full copies. If queues form, merges lag."""
MERGING_SHARE = 0.2
"""The merges that a node aggregates may take this part of its time. More would delay the commits."""
LEAST_AGGREGATED = 0.5
"""No node counts as aggregating less of the model: each encodes and applies all of it, which takes about as long."""
SHARED_MERGING_SHARE = 0.125
"""The same for a merge of the whole model, on a processor that trains, too. With encoding and transfers, training
loses about twice as much, however many nodes share the aggregating."""
EARLY_STEPS, MAX_THRIFT = 80, 2.0
"""After so many steps, that share falls, down to half. Early merges are worth their time: a job of 80 steps for each
node lost more than it saved by merging a third less often. One of 240 steps hardly lost anything by fewer late ones."""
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
    return min(max(step // 100, needed, SHORTEST_INTERVAL), LONGEST_INTERVAL)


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


def count_busy_seconds(
    transfer_seconds: float, merge_seconds: float, *, trains_on_cpu: bool = False, step: int = 0, aggregators: int = 1
) -> float:
    """Return how many seconds must lie between two merges of a model that take so long to transfer and to compute.

    So many ``aggregators`` share its fragments.
    """
    if trains_on_cpu:
        share = SHARED_MERGING_SHARE / min(max(step / EARLY_STEPS, 1.0), MAX_THRIFT)
    else:
        share = MERGING_SHARE / max(1 / aggregators, LEAST_AGGREGATED)
    return max(transfer_seconds / LINK_SHARE, merge_seconds / share)


def lone_interval(seconds_since_join: float) -> float:
    """Return how many seconds pass between the commits of a node that trains alone: from one to ten.

    They are only needed by nodes that join, which is most likely soon after this one has. So the time grows.
    """
    return min(max(seconds_since_join / 10, 1.0), 10.0)
