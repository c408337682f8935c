"""Notices that a node's training has stood still for too long, for any reason.

Only the node itself can tell a long step from a wait for the store, and knows which of its steps are on their way into
a merge. So its event loop watches the training thread, and offers the other steps to the nodes that run out of work.
"""

from collections.abc import Sequence
from itertools import takewhile
from statistics import median
from typing import Final

from gradientmail_core.protocol.heartbeats_and_node_timeouts import Timeouts
from gradientmail_core.protocol.job_records import Holder

LEAST_PATIENCE: Final = 10.0
"""A checkpoint, a start of a loader's workers or a busy machine holds up even quick steps for some seconds."""
LONGEST_STEP: Final = 2.0
"""Batches differ in length, so a healthy step may take so many times as long as the usual one."""
FIRST_STEPS, FIRST_FACTOR = 2, 3.0
"""The first steps compile the model, and say nothing about each other."""
COPY_SECONDS: Final = 5e-9
"""For each parameter, what a step takes longer if it publishes and loads all fragments, with a slow disk."""
MUCH_SLOWER: Final = 5.0
"""A node that is so much slower than the fastest one adds less to a round than it costs to wait for its step."""
SLOWDOWN_FACTOR, SLOWDOWN_SECONDS = 3.0, 5.0
"""Several steps in a row that are so much slower than usual, and so long together, are no accident."""


def choose_patience(
    own: Holder, others: Sequence[Holder], trained: int, parameters: float, timeouts: Timeouts
) -> float:
    """Return after how many seconds without a step a node is late, which has ``trained`` so many."""
    least = min(LEAST_PATIENCE, timeouts.progress / 2)
    fastest = min((one.step_seconds for one in others if one.step_seconds > 0), default=own.step_seconds)
    usual = own.step_seconds
    if not usual or usual > max(MUCH_SLOWER * fastest, 2 * least):
        usual = fastest
    if not usual:
        return timeouts.progress
    floor = least * (FIRST_FACTOR if trained < FIRST_STEPS else 1.0)
    return max(LONGEST_STEP * usual + least / 2, floor) + COPY_SECONDS * parameters


def follow_slowdown(step_times: Sequence[float]) -> Sequence[float]:
    """Return the times that still describe a node. Their median alone would take many slow steps to follow."""
    limit = SLOWDOWN_FACTOR * median(step_times)
    slow = list(takewhile(lambda seconds: seconds > limit, reversed(step_times)))
    return slow[::-1] if len(slow) > 1 and sum(slow) - max(slow) >= SLOWDOWN_SECONDS else step_times
