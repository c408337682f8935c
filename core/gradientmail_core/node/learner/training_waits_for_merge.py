"""Decides whether training waits a moment for a merge (``overlap_steps="auto"``).

Steps that are made while a merge is on its way start from stale parameters, and are worth less. That matters most at
the beginning of a training, when merges are a few steps apart. So a node waits while merges arrive quickly, as long
as all its waits together stay short. This is for models of one fragment. Times are in seconds on this node's clock.
"""

import math
from dataclasses import dataclass, replace

LONGEST_WAIT = 0.5  # a merge that takes longer is on a slow connection, and the next one will be too
LONGEST_FIRST_WAIT = 1.5
"""The first wait may be longer, because nodes never start at quite the same moment."""
ALLOWANCE, ALLOWED_SHARE = 5.0, 0.02
"""In any period, a node waits at most ``ALLOWANCE`` seconds, plus ``ALLOWED_SHARE`` of the period."""
LONG_INTERVAL_STEPS, LONG_INTERVAL_SECONDS = 20, 1.0
"""A node doesn't wait if merges are this far apart. A quick merge leaves only a small share of such steps stale."""
SIMILAR_SPEED = 1.3  # waiting for a node that is slower than this raised the loss for a given time


@dataclass(frozen=True, slots=True)
class WaitingState:
    """A node's time budget for pausing its training during merges, and how its last pauses ended.

    Attributes:
        started_at: When the last wait began.
        ends_at: When training continues at the latest; None once the commit has arrived.
        allowance: The seconds of budget that were left when the last wait began. The wait is deducted at its end.
        published_at: When the node took the snapshot whose commit it expects, whether it waits for that or not.
        were_quick: Whether each of the last two merges came soon enough, and included other nodes. One slow merge may
            be chance.
    """

    started_at: float = -math.inf
    ends_at: float | None = None
    allowance: float = ALLOWANCE
    published_at: float | None = None
    were_quick: tuple[bool, bool] = (True, True)

    def count_seconds_left(self, now: float) -> float:
        """Return for how long training is still to pause; 0 if it continues."""
        return max(self.ends_at - now, 0.0) if self.ends_at is not None else 0.0


def is_worth_waiting(steps: int, step_seconds: float, slowest_step_seconds: float) -> bool:
    """Return whether it pays to pause training for a snapshot's merge: merges are frequent, and no node is much slower.

    Args:
        steps: The steps in the snapshot.
        step_seconds: The time of a step on this node; 0 if it wasn't measured yet.
        slowest_step_seconds: The same on the slowest node.
    """
    is_long = steps >= LONG_INTERVAL_STEPS and steps * step_seconds >= LONG_INTERVAL_SECONDS
    return not is_long and slowest_step_seconds <= SIMILAR_SPEED * (step_seconds or math.inf)


def start_wait(state: WaitingState, now: float) -> WaitingState:
    """Return the state after a snapshot that is worth waiting for.

    A wait begins only if enough of the time budget is left, and one of the last two merges was quick.
    """
    state = replace(state, published_at=now)
    allowance = min(state.allowance + ALLOWED_SHARE * (now - state.started_at), ALLOWANCE)
    seconds = LONGEST_FIRST_WAIT if state.started_at == -math.inf else LONGEST_WAIT
    if allowance < seconds or not any(state.were_quick):
        return state
    return replace(state, started_at=now, ends_at=now + seconds, allowance=allowance)


def end_wait(state: WaitingState, now: float, committed_at: float, *, is_shared: bool = True) -> WaitingState:
    """Return the state after a commit has arrived: deduct the time waited, and note whether the merge was quick.

    Args:
        committed_at: When the commit was probably made.
        is_shared: Whether several nodes took part in the merge.
    """
    if state.published_at is None:
        return state
    if state.ends_at is None:  # the commit would have needed about as long for its way back
        is_quick = 2 * (committed_at - state.published_at) < LONGEST_WAIT
        waited = 0.0
    else:
        is_quick = now < state.ends_at
        waited = min(now, state.ends_at) - state.started_at
    were_quick = state.were_quick[-1], is_quick and is_shared
    return WaitingState(state.started_at, allowance=state.allowance - waited, were_quick=were_quick)
