"""When a shared job merges: as often as connections, processors and budget allow, down to every step.

A node trains without the other nodes' unmerged steps, which harms the model. So the interval counts the steps of all
nodes: five on each of eight are 40 of the job.
"""

import math
from collections.abc import Callable, Sequence
from itertools import pairwise

from gradientmail_core.algorithms.due_steps import choose_due_step
from gradientmail_core.algorithms.max_cost import LONGEST_AFFORDABLE_INTERVAL
from gradientmail_core.algorithms.merge_interval import LONGEST_INTERVAL, STEPS_PER_INTERVAL
from gradientmail_core.protocol.records import Estimates

ListSteps = Callable[[int, int], Sequence[int]]
"""Returns the steps of the job, between two given ones, at which it evaluates."""
FORESIGHT = 10
"""The model changes fastest at first. So the interval grows during the first tenth of the job, a usual warmup."""
ROUND_REQUEST_SECONDS = 0.016
"""The processor time of a node's requests in one round: eight of 2 ms. For a small model, that is most of a merge."""


def estimate_request_seconds(fragments: int, latency: float) -> float:
    """Return the processor time that a node spends on mailbox requests to merge all fragments once.

    Each fragment counts for at most the store's ``latency`` in seconds, because a directory needs almost no time.
    """
    return fragments * min(latency, ROUND_REQUEST_SECONDS)


def find_wanted_interval(
    job_steps: int, nodes: int, list_evaluations: ListSteps = lambda *_: (), total: int = 0
) -> int:
    """Return how many of its own steps a node should train between two merges, if merges cost nothing.

    In that time, all nodes together train up to a hundredth of the job, and less near its start. The result is at least
    1 and at most :data:`LONGEST_INTERVAL`.

    Args:
        job_steps: The steps that all nodes together have trained so far.
        nodes: The number of training nodes.
        list_evaluations: Returns the steps in a range at which the job evaluates. Each evaluation needs a new merge,
            and some merges come late, so the interval leaves at least two merges between two evaluations.
        total: The length of the job in steps; 0 if it is unknown.
    """
    longest_span = LONGEST_INTERVAL * max(nodes, 1)
    # A job whose hundredth exceeds the longest interval may be endless, so only its steps so far count.
    has_plausible_end = total <= STEPS_PER_INTERVAL * longest_span
    foreseen_steps = min(total, FORESIGHT * job_steps) if has_plausible_end else 0
    span = min(max(job_steps, foreseen_steps) // STEPS_PER_INTERVAL, longest_span)

    evaluations = list_evaluations(job_steps - 2 * span, job_steps + 2 * span)
    half_gaps = ((later - earlier) // 2 for earlier, later in pairwise(evaluations))
    return max(min([span, *half_gaps]) // max(nodes, 1), 1)


def find_usual_interval(total: int, nodes: int, shortest: float) -> int:
    """Return a node's steps between two merges in the middle of a job, without regard to the budget.

    Args:
        total: The length of the job in steps.
        nodes: The number of training nodes.
        shortest: The steps that a merge itself needs. The interval is at least that, up to :data:`LONGEST_INTERVAL`.
    """
    return max(find_wanted_interval(total // 2, nodes, total=total), min(math.ceil(shortest), LONGEST_INTERVAL))


def choose_interval(wanted: int, step_seconds: float, busy_seconds: float, affordable_seconds: float) -> int:
    """Return a node's steps between two merges: the ``wanted`` number, or more if a merge is too slow or expensive.

    Args:
        wanted: The interval if merges cost nothing.
        step_seconds: The time of one training step; 0 if it is unknown, which gives ``wanted``.
        busy_seconds: The time between merges that the connection and the processor need.
        affordable_seconds: The time between merges that the budget needs.
    """
    if step_seconds <= 0:
        return wanted
    # The busy time has a margin, so it may be rounded down. The budget may not.
    busy_steps = round(min(busy_seconds / step_seconds, LONGEST_INTERVAL))
    affordable_steps = math.ceil(min(affordable_seconds / step_seconds, LONGEST_AFFORDABLE_INTERVAL))
    return max(wanted, busy_steps, affordable_steps)


def find_next_step(published_step: int, fragment: int, fragments: int, interval: int, estimates: Estimates) -> int:
    """Return the step at which a fragment is due again: about ``interval`` steps after its last snapshots.

    Fragments are shifted a little, so that they aren't due together. That is left out if commits take the whole
    interval to arrive, because a fragment is then due as soon as its commit is there.
    """
    if interval <= estimates.lag_steps:
        return published_step + interval
    return choose_due_step(published_step, fragment, fragments, interval)
