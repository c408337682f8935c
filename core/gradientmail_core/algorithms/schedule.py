"""At which steps each fragment is merged.

With ``P`` fragments that are merged every ``H`` steps, fragment ``p`` is due at the steps ``k*H + floor((p+1)*H/P)``
for ``k = 0, 1, 2, ...`` (Streaming DiLoCo, arXiv 2501.18512, section 2.2). So each fragment is due once in every ``H``
steps, and uploads are spread evenly over time. All nodes compute the same schedule without communicating.
"""

import math

from gradientmail_core.errors import ConfigurationError

SHORTEST_INTERVAL = 5
LAG_FACTOR = 2
LONGEST_INTERVAL = 500
"""Published studies found little loss up to this number of steps."""
ENOUGH_MERGES = 32
"""A shared job makes so many merges if it can. A full fine-tune of 100 steps gained six times as much from 20 merges
as from four. The number also bounds what the additional ones cost."""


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


def choose_interval(
    step: int, shortest: int, step_seconds: float = 0.0, cycle_seconds: float = 0.0, lag_steps: float = 0.0
) -> int:
    """Return after how many steps to merge again, if the run chooses the interval itself.

    * Early in a training, nodes learn most from each other if they merge often. So the interval is a hundredth of the
      ``step`` that the run has reached, and at least ``shortest``.
    * A merge is worth less if nodes have trained on in the meantime. So the interval is at least :data:`LAG_FACTOR`
      times as long as the usual ``lag_steps`` until a commit arrives.
    * It is longer if merging all fragments takes a large part of that time (``cycle_seconds``), because the model is
      large or a connection slow, but never longer than :data:`LONGEST_INTERVAL`.

    ``step_seconds`` is the usual time of an optimizer step; 0 if it was not measured yet.
    """
    interval = max(step // 100, math.ceil(LAG_FACTOR * lag_steps), shortest)
    if step_seconds > 0:
        # Short merges may follow each other closely, because they cost little. Long ones occupy the connection.
        least_seconds = cycle_seconds * min(max(10.0 * cycle_seconds, 2.0), 20.0)
        interval = max(interval, math.ceil(least_seconds / step_seconds))
    return min(interval, max(LONGEST_INTERVAL, shortest))


def shorten_for_job(interval: int, last_step: int, shortest: int, busy_steps: float, lag_steps: float) -> int:
    """Return the ``interval``, or a shorter one if a job that ends at ``last_step`` would have too few merges.

    A job is over too soon to spare the connection. Only what can't be helped limits it: the ``busy_steps`` that the
    commits of all fragments take, and the ``lag_steps`` until one arrives.
    """
    possible = max(shortest, math.ceil(busy_steps), math.ceil(LAG_FACTOR * lag_steps))
    return min(interval, max(possible, last_step // ENOUGH_MERGES))


def choose_due_step(step: int, fragment: int, fragments: int, interval: int) -> int:
    """Return at which step a fragment is merged next, after a merge at ``step``, if the ``interval`` may have changed.

    If there are several fragments, this is between half an interval and one and a half later, so that they stay evenly
    distributed.
    """
    if fragments == 1:
        return step + interval
    return first_due_after(step + interval // 2, fragment, fragments, interval)
