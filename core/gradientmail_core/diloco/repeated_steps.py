"""Keeps a round from merging a step twice, which two nodes have trained because it was overdue."""

from dataclasses import replace

from gradientmail_core.diloco.collected_snapshots import CollectedSnapshots
from gradientmail_core.protocol.step_sets import NO_STEPS, StepSet


def without_repeats(collected: CollectedSnapshots, merged: StepSet) -> CollectedSnapshots:
    """Leave out the snapshots with a step that is ``merged``, or that a larger snapshot has too.

    They need no refusal: their nodes find these steps in the commit, and drop what they have trained.
    """
    kept = set()
    for snapshot in sorted(collected.accepted, key=lambda one: (-len(one.record.job_steps or ()), one.record.node)):
        if not (steps := snapshot.record.job_steps or NO_STEPS) & merged:
            merged |= steps
            kept.add(snapshot.digest)
    return replace(collected, accepted=tuple(one for one in collected.accepted if one.digest in kept))
