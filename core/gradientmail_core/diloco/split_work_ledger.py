"""Follows the steps of a shared job from a node's training into the commits.

A step is done when every fragment has merged it. A step that the node has trained is *lost* if some fragment has
neither merged it nor still holds it. The node then trains it again.
"""

from collections.abc import Iterable
from dataclasses import dataclass, replace
from functools import reduce

from gradientmail_core.diloco.latest_commit import LatestCommit
from gradientmail_core.protocol.step_sets import NO_STEPS, StepSet


@dataclass(frozen=True, slots=True)
class FragmentSteps:
    """The steps in a fragment's last commit, in the node's outstanding snapshot, and only in its model.

    After a rollback, the model no longer ``has_published`` steps, although they may still be merged.
    """

    merged: StepSet
    published: StepSet = NO_STEPS
    unpublished: StepSet = NO_STEPS
    has_published: bool = True


@dataclass(frozen=True, slots=True)
class JobLedger:
    """The steps that the run has to merge, those that this node has ``trained``, and where they are."""

    wanted: StepSet
    fragments: tuple[FragmentSteps, ...]
    trained: StepSet = NO_STEPS

    @property
    def merged(self) -> StepSet:
        """The steps that are done."""
        return intersect(fragment.merged for fragment in self.fragments)

    @property
    def lost(self) -> StepSet:
        return self.trained - intersect(one.merged | one.published | one.unpublished for one in self.fragments)

    def is_complete(self, fragment: int) -> bool:
        """Return whether the fragment has merged the whole job. Then no node publishes it, so its commit is final."""
        return not self.wanted - self.fragments[fragment].merged


def intersect(sets: Iterable[StepSet]) -> StepSet:
    """Return the steps that are in all ``sets``."""
    return reduce(StepSet.__and__, dict.fromkeys(sets))


def read_merged_steps(latest: LatestCommit) -> StepSet:
    """Return the steps that a fragment has merged up to this commit."""
    return (latest.record.job_steps if latest.record is not None else None) or NO_STEPS


def add_trained(ledger: JobLedger, steps: StepSet) -> JobLedger:
    """Record that the model was trained on ``steps``."""
    fragments = tuple(replace(one, unpublished=one.unpublished | steps) for one in ledger.fragments)
    return replace(ledger, fragments=fragments, trained=(ledger.trained - ledger.merged) | steps)


def add_snapshot(ledger: JobLedger, fragment: int) -> JobLedger:
    """Record that a snapshot of the fragment was taken."""
    steps = ledger.fragments[fragment]
    return _replace_fragment(ledger, fragment, FragmentSteps(steps.merged, published=steps.unpublished))


def add_commit(ledger: JobLedger, latest: LatestCommit, *, keeps_published: bool, keeps_rest: bool) -> JobLedger:
    """Record a commit, after which the model still has the training in its last snapshot or since then, or not."""
    steps = ledger.fragments[latest.fragment]
    keeps_published = keeps_published and steps.has_published
    kept = (steps.published if keeps_published else NO_STEPS) | (steps.unpublished if keeps_rest else NO_STEPS)
    return _replace_fragment(ledger, latest.fragment, FragmentSteps(read_merged_steps(latest), unpublished=kept))


def roll_back(ledger: JobLedger) -> JobLedger:
    """Record that the model was set back to its commits. Outstanding snapshots are lost only if they aren't merged."""
    fragments = (FragmentSteps(one.merged, one.published, has_published=False) for one in ledger.fragments)
    return replace(ledger, fragments=tuple(fragments))


def drop_unmerged(ledger: JobLedger) -> JobLedger:
    """Record that the model has nothing but its commits."""
    return replace(ledger, fragments=tuple(FragmentSteps(one.merged) for one in ledger.fragments))


def _replace_fragment(ledger: JobLedger, fragment: int, steps: FragmentSteps) -> JobLedger:
    return replace(ledger, fragments=(*ledger.fragments[:fragment], steps, *ledger.fragments[fragment + 1 :]))
