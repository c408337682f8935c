"""Decides whether training waits a moment for a merge (``overlap_steps="auto"``).

Steps that are made while a merge is on its way start from stale parameters, and are worth less. That matters most at
the beginning of a training, when merges are a few steps apart. So a node waits for merges that arrive quickly, as long
as all its waits together stay short. Times are in seconds on this node's clock.
"""

import math
from dataclasses import dataclass, replace

LONGEST_WAIT = 0.5
LONGEST_FIRST_WAIT = 1.5
"""Nodes never start at quite the same moment."""
ALLOWANCE, ALLOWED_SHARE = 5.0, 0.02
"""In any period, a node waits at most so many seconds, plus this share of the period."""
HARMLESS_SHARE = 0.05
"""It doesn't pay to wait if no more than this share of the steps would start from stale parameters."""
BACKOFF, MOST_SKIPPED = 4, 255


@dataclass(frozen=True, slots=True)
class Wait:
    """Training pauses until a fragment's commit arrives, but not beyond ``ends_at``."""

    fragment: int
    ends_at: float


@dataclass(frozen=True, slots=True)
class WaitingState:
    """How long a node may wait, and how its last waits ended.

    * ``allowance``: the seconds that were left when the last wait ``started_at``. The ``current`` one isn't deducted.
    * ``merge_seconds``: how long the last wait took.
    * ``skipped``, ``backoff``: for how many snapshots it won't wait from now on, and after the next wait in vain.
    """

    current: Wait | None = None
    started_at: float = -math.inf
    allowance: float = ALLOWANCE
    merge_seconds: float = LONGEST_WAIT
    skipped: int = 0
    backoff: int = 0

    def count_seconds_left(self, now: float) -> float:
        """Return for how long training is still to pause; 0 if it continues."""
        return max(self.current.ends_at - now, 0.0) if self.current is not None else 0.0


def start_wait(state: WaitingState, now: float, fragment: int, steps: int, step_seconds: float) -> WaitingState:
    """Return the state after a snapshot of so many ``steps``, with a wait if that pays.

    ``step_seconds`` is the usual time of an optimizer step; 0 if it was not measured yet.
    """
    if state.count_seconds_left(now):
        return state
    if state.current is not None:
        state = end_wait(state, now, state.current.fragment)
    if state.skipped:
        return replace(state, skipped=state.skipped - 1)
    stale_steps = max(state.merge_seconds / step_seconds, 1.0) if step_seconds else steps
    allowance = min(state.allowance + ALLOWED_SHARE * (now - state.started_at), ALLOWANCE)
    seconds = LONGEST_FIRST_WAIT if state.started_at == -math.inf else LONGEST_WAIT
    if stale_steps <= HARMLESS_SHARE * steps or allowance < seconds:
        return state
    return replace(state, current=Wait(fragment, now + seconds), started_at=now, allowance=allowance)


def end_wait(state: WaitingState, now: float, fragment: int) -> WaitingState:
    """Return the state after a commit of the fragment has arrived."""
    wait = state.current
    if wait is None or wait.fragment != fragment:
        return state
    seconds = min(now, wait.ends_at) - state.started_at
    state = replace(state, current=None, allowance=state.allowance - seconds, merge_seconds=seconds)
    if now < wait.ends_at:
        return replace(state, backoff=0)
    return replace(state, skipped=state.backoff, backoff=min(BACKOFF * (state.backoff + 1) - 1, MOST_SKIPPED))
