"""Notices that a node's training has stood still for too long, for any reason.

Only the node itself can tell a long step from a wait for the store, and knows which of its steps are on their way into
a merge. So its event loop watches the training thread, and offers the other steps to the nodes that run out of work.
"""

from collections.abc import Callable, Sequence
from typing import Final

from gradientmail_core.job.capacity import CLEARLY_FASTER, QUICK_MERGE_SECONDS
from gradientmail_core.job.claims import JobClaims
from gradientmail_core.membership.run_view import RunView
from gradientmail_core.protocol.heartbeats_and_node_timeouts import Timeouts
from gradientmail_core.protocol.job_records import Holder
from gradientmail_core.protocol.step_sets import NO_STEPS, StepSet

LEAST_PATIENCE: Final = 10.0
"""The shortest pause that makes a node late, in seconds.

A checkpoint, a start of a loader's workers or a busy machine holds up even quick steps for some seconds.
"""
LONGEST_STEP: Final = 2.0
"""Batches differ in length, so a healthy step may take longer than the usual one by this factor."""
FIRST_STEPS = 2
"""A node's first steps compile the model, and say nothing about each other."""
FIRST_FACTOR = 3.0
"""During the ``FIRST_STEPS``, the least patience is longer by this factor."""
COPY_SECONDS: Final = 5e-9
"""The extra time per parameter of a step that publishes and loads all fragments, with a slow disk."""
MUCH_SLOWER: Final = 5.0
"""A node that is slower than the fastest one by this factor adds less to a round than the wait for its step costs."""


def choose_patience(
    own: Holder, others: Sequence[Holder], trained: int, parameters: float, timeouts: Timeouts
) -> float:
    """Return after how many seconds without a step this node counts as late, so that others may take its steps.

    That is about twice its usual step time. If that is unknown or far too slow, the fastest node's counts instead.

    Args:
        own: This node's entry in the job, with its step time.
        others: The entries of the other working nodes.
        trained: How many steps this node has trained. The first ones get more time.
        parameters: The number of the model's trained parameters. Copying them takes extra time.
    """
    min_patience = min(LEAST_PATIENCE, timeouts.progress / 2)
    fastest = min((other.step_seconds for other in others if other.step_seconds > 0), default=own.step_seconds)
    step_seconds = own.step_seconds
    if not step_seconds or step_seconds > max(MUCH_SLOWER * fastest, 2 * min_patience):
        step_seconds = fastest
    if not step_seconds:
        return timeouts.progress
    floor = min_patience * (FIRST_FACTOR if trained < FIRST_STEPS else 1.0)
    return max(LONGEST_STEP * step_seconds + min_patience / 2, floor) + COPY_SECONDS * parameters


async def watch_training(
    claims: JobClaims,
    run_view: RunView,
    parameters: float,
    is_blocked: Callable[[], bool],
    find_sent: Callable[[], StepSet],
) -> None:
    """Watch the training thread, and mark this node as late in the job's assignment if no step ends for too long.

    It runs on the engine thread until the node leaves. At each heartbeat it reads the assignment, and also corrects the
    node's speed there if that has changed much. Waits for the run or the store don't make the node late.

    Args:
        parameters: The number of the model's trained parameters.
        is_blocked: Returns whether training is waiting for a merge.
        find_sent: Returns this node's steps that are on their way into a merge.
    """
    clock = run_view.host.clock
    pulse = run_view.pulse_seconds
    times = claims.times
    while not run_view.leaving:
        await clock.sleep(pulse)
        if not claims.others.find_working_nodes() and claims.sent is None:
            continue  # no other node could take steps over

        started_at = clock.now()
        await claims.refresh(pulse / 2)
        own = claims.describe_own(claims.assignment)
        others = claims.others.find_working(claims.assignment)
        patience = choose_patience(own, others, claims.trained, parameters, run_view.host.timeouts)
        is_store_down = clock.now() - started_at > patience / 2
        if is_blocked() or claims.is_asking or is_store_down:
            times.asked_at = clock.now()  # the time without a step starts again

        is_late = clock.now() - times.asked_at > patience and claims.taken > 0
        sent = find_sent() if is_late else None
        if sent is not None and sent != claims.sent:
            await claims.report_late(sent)
        elif _has_new_speed(own, claims.assignment.holders) or _has_slower_link(own, claims.assignment.holders):
            await claims.give_back(NO_STEPS)  # only updates this node's entry


def _has_new_speed(own: Holder, holders: Sequence[Holder]) -> bool:
    """Return whether this node prefetches steps, and its step time in ``holders`` differs clearly from its current one.

    Such a node claims too rarely to correct its speed in that way.
    """
    published = [holder.step_seconds for holder in holders if holder.process == own.process and holder.prefetched]
    current = own.step_seconds
    return any(max(seconds, current) > CLEARLY_FASTER * min(seconds, current) for seconds in published)


def _has_slower_link(own: Holder, holders: Sequence[Holder]) -> bool:
    """Return whether this node rests, and its transfers are slow and take clearly longer than ``holders`` says.

    Such a node makes no claims that would correct it. It doesn't report shorter times, because the merges that were
    spaced out for it are their usual cause.
    """
    published = [holder.transfer_seconds for holder in holders if holder.process == own.process and holder.is_resting]
    return any(own.transfer_seconds > max(CLEARLY_FASTER * seconds, QUICK_MERGE_SECONDS) for seconds in published)
