"""Decides whether training waits a moment for a merge (``overlap_steps="auto"``).

Steps that are made while a merge is on its way start from stale parameters, and are worth less. That matters most at
the beginning of a training, when merges are a few steps apart. So a node waits for merges that arrive quickly, as long
as all its waits together stay short. This is for models of one fragment. Times are in seconds on this node's clock.
"""

import math
from dataclasses import dataclass, replace

LONGEST_WAIT = 0.5  # a merge that takes longer is on a slow connection, and the next one will be too
LONGEST_FIRST_WAIT = 1.5
"""Nodes never start at quite the same moment."""
ALLOWANCE, ALLOWED_SHARE = 5.0, 0.02
"""In any period, a node waits at most so many seconds, plus this share of the period."""
LONG_INTERVAL_STEPS, LONG_INTERVAL_SECONDS = 20, 1.0
"""A quick merge leaves only a small share of such an interval stale."""
SIMILAR_SPEED = 1.3  # waiting for a node that is slower than this raised the loss for a given time
BACKOFF, MOST_SKIPPED = 4, 255
"""After waits in vain a node tries ever more rarely: a crash then costs 2.5 s, not the allowance."""


@dataclass(frozen=True, slots=True)
class WaitingState:
    """How long a node may wait, and how its last waits ended.

    * ``ends_at``: when training continues at the latest; None once the commit has arrived.
    * ``allowance``: the seconds that were left when the last wait ``started_at``. The wait is deducted at its end.
    * ``skipped``, ``backoff``: for how many snapshots it won't wait from now on, and after the next wait in vain.
    """

    started_at: float = -math.inf
    ends_at: float | None = None
    allowance: float = ALLOWANCE
    skipped: int = 0
    backoff: int = 0

    def count_seconds_left(self, now: float) -> float:
        """Return for how long training is still to pause; 0 if it continues."""
        return max(self.ends_at - now, 0.0) if self.ends_at is not None else 0.0


def is_worth_waiting(steps: int, step_seconds: float, slowest_step_seconds: float) -> bool:
    """Return whether waiting pays for a snapshot of so many ``steps``.

    The times are those of a step on this node, and on the slowest one; 0 if they were not measured yet.
    """
    is_long = steps >= LONG_INTERVAL_STEPS and steps * step_seconds >= LONG_INTERVAL_SECONDS
    return not is_long and slowest_step_seconds <= SIMILAR_SPEED * (step_seconds or math.inf)


def start_wait(state: WaitingState, now: float) -> WaitingState:
    """Return the state after a snapshot that is worth waiting for, with a wait if the node may take the time."""
    if state.skipped:
        return replace(state, skipped=state.skipped - 1)
    allowance = min(state.allowance + ALLOWED_SHARE * (now - state.started_at), ALLOWANCE)
    seconds = LONGEST_FIRST_WAIT if state.started_at == -math.inf else LONGEST_WAIT
    if allowance < seconds:
        return state
    return replace(state, started_at=now, ends_at=now + seconds, allowance=allowance)


def end_wait(state: WaitingState, now: float, *, is_shared: bool = True) -> WaitingState:
    """Return the state after a commit has arrived. It ``is_shared`` if several nodes took part."""
    if (ends_at := state.ends_at) is None:
        return state
    state = replace(state, ends_at=None, allowance=state.allowance - (min(now, ends_at) - state.started_at))
    if now < ends_at and is_shared:
        return replace(state, backoff=0)
    return replace(state, skipped=state.backoff, backoff=min(BACKOFF * (state.backoff + 1) - 1, MOST_SKIPPED))
