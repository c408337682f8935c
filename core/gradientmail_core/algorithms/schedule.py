"""At which steps each fragment is merged.

With ``P`` fragments that are merged every ``H`` steps, fragment ``p`` is due at the steps ``k*H + floor((p+1)*H/P)``
for ``k = 0, 1, 2, ...`` (Streaming DiLoCo, arXiv 2501.18512, section 2.2). So each fragment is due once in every ``H``
steps, and uploads are spread evenly over time. All nodes compute the same schedule without communicating.
"""

import math

from gradientmail_core.errors import ConfigurationError

SHORTEST_INTERVAL = 5
"""A full fine-tune of 100 steps gained 1.6 with merges every 5 steps, 1.4 with 10, and 0.3 with 25."""
LONGEST_INTERVAL = 500
"""Published studies found little loss up to this number of steps."""
LONGEST_AFFORDABLE_INTERVAL = 20_000
"""A budget stretches the interval at most this far. Nodes that merge more rarely would train separate models."""
LAG_FACTOR = 1.25
"""A fragment can't be published again before its commit has arrived, and that time varies."""
LINK_SHARE = 0.5
"""Merges may occupy a connection for this part of the time. The rest is for full copies, and keeps queues short."""
MERGING_SHARE = 0.2
"""Merging may take this part of the time. A machine that trains on its processor loses about half as much."""


def offset_in_cycle(fragment: int, fragments: int, sync_every: int) -> int:
    """Return the fragment's first due step.

    Raises :class:`ConfigurationError` if there is no such fragment, or ``sync_every`` is below 1.
    """
    if not 0 <= fragment < fragments or sync_every < 1:
        raise ConfigurationError(
            f"Fragment {fragment} of {fragments} can't be merged every {sync_every} steps.",
            "Use at least one fragment, and sync_every=1 or more.",
        )
    return (fragment + 1) * sync_every // fragments


def first_due_after(step: int, fragment: int, fragments: int, sync_every: int) -> int:
    """Return the fragment's first due step after ``step``."""
    offset = offset_in_cycle(fragment, fragments, sync_every)
    cycle = max(0, (step - offset) // sync_every + 1)
    return cycle * sync_every + offset


def is_due(step: int, fragment: int, fragments: int, sync_every: int) -> bool:
    """Return True if the fragment is due at ``step``."""
    return first_due_after(step - 1, fragment, fragments, sync_every) == step


def choose_interval(step: int, busy_steps: float = 0.0, lag_steps: float = 0.0) -> int:
    """Return after how many steps to merge again, if the run chooses the interval itself.

    * Early in a training, nodes learn most from each other if they merge often. So the interval is a hundredth of the
      ``step`` that the run has reached, and at least :data:`SHORTEST_INTERVAL`.
    * It is longer than the usual ``lag_steps`` until a commit arrives.
    * It is at least the ``busy_steps`` that connection and processor need, see :func:`count_busy_seconds`.
    """
    needed = math.ceil(max(LAG_FACTOR * lag_steps, busy_steps))
    return min(max(step // 100, needed, SHORTEST_INTERVAL), LONGEST_INTERVAL)


def count_busy_seconds(transfer_seconds: float, merge_seconds: float) -> float:
    """Return how many seconds must lie between two merges of a model that take so long to transfer and to compute."""
    return max(transfer_seconds / LINK_SHARE, merge_seconds / MERGING_SHARE)


def choose_due_step(step: int, fragment: int, fragments: int, interval: int) -> int:
    """Return at which step a fragment is merged next, after a merge at ``step``, if the ``interval`` may have changed.

    One of several fragments moves towards its own place in the cycle, by at most an eighth of the interval.
    """
    distance = (offset_in_cycle(fragment, fragments, interval) - step + interval // 2) % interval - interval // 2
    most = interval // 8 if fragments > 1 else 0
    return step + interval + min(max(distance, -most), most)
