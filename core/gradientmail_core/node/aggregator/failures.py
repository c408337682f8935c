"""Decides whether an update that wasn't finite counts against its machine.

A bad sample gives NaN on any machine. So the update counts only when its steps have been merged without a skip.
:mod:`gradientmail_core.node.step_trials` has the part of the node that trains them again.
"""

from collections.abc import Collection
from dataclasses import replace

from gradientmail_core.node.aggregator.suspects import blame
from gradientmail_core.node.ledger.collected_snapshots import CollectedSnapshots
from gradientmail_core.protocol.step_sets import NO_STEPS, StepSet
from gradientmail_core.protocol.update_checks import MAX_FAILURES, MAX_SKIPPED, MAX_STEP_RANGES, Failure, UpdateChecks


def judge_failures(collected: CollectedSnapshots, merged: StepSet, nodes: Collection[str]) -> CollectedSnapshots:
    """Decide for a job's updates with NaN or infinity whether a training step or their machine is the cause.

    A failure stays undecided until its steps are trained again. It counts against its machine if they are then merged
    without a skip.

    Args:
        merged: The job's steps that earlier rounds have merged.
        nodes: The nodes that could train.

    Returns:
        ``collected`` with the undecided failures, the skipped steps and the blamed nodes in its ``checks``.
    """
    checks = collected.checks
    assert checks is not None, "the sizes are compared first"
    skipped = checks.skipped_steps
    for record in (*(snapshot.record for snapshot in collected.accepted), *collected.nonfinite):
        skipped |= record.skipped_steps or NO_STEPS
    for snapshot in collected.accepted:
        merged |= snapshot.record.job_steps or NO_STEPS

    # Earlier failures count against their nodes once all their steps are merged. But a new skip may explain any
    # failure, because NaN can reach a fragment some steps after its cause.
    earlier = checks.failures if skipped == checks.skipped_steps else ()
    failures = [_without_steps(failure, merged) for failure in earlier]
    blamed = [failure.node for failure in failures if not failure.steps]

    # The failures of this round.
    for record in collected.nonfinite:
        steps = record.job_steps or NO_STEPS
        if steps & (skipped - (record.skipped_steps or NO_STEPS)):  # its node hadn't heard of that
            continue
        failure = _without_steps(Failure(record.node, steps), merged | skipped)
        if _may_be_bad_step(failure, failures, checks):
            failures.append(failure)
        else:
            blamed.append(record.node)

    for node in blamed:
        checks = blame(checks, node, is_certain=bool({*nodes} - {node}))
    undecided = tuple(failure for failure in failures if failure.steps)[-MAX_FAILURES:]
    return replace(collected, checks=replace(checks, failures=undecided, skipped_steps=skipped))


def has_new_evidence(before: UpdateChecks, after: UpdateChecks) -> bool:
    """Return whether a commit has changed the list of undecided NaN failures, or the skipped steps."""
    return before.failures != after.failures or before.skipped_steps != after.skipped_steps


def _may_be_bad_step(failure: Failure, earlier: Collection[Failure], checks: UpdateChecks) -> bool:
    """Return whether a training step, and not the machine, may be the cause of an update that wasn't finite.

    That is ruled out if none of its steps is left to try, if its node is known to be faulty, or if the node has too
    many undecided failures among the ``earlier`` ones.
    """
    suspect = checks.find_suspect(failure.node)
    if not failure.steps or (suspect is not None and suspect.is_faulty):
        return False
    return sum(other.node == failure.node for other in earlier) < MAX_SKIPPED


def _without_steps(failure: Failure, steps: StepSet) -> Failure:
    """Return the failure without these steps, and with no more step ranges than a record may hold."""
    return replace(failure, steps=StepSet((failure.steps - steps).ranges[:MAX_STEP_RANGES]))
