from types import SimpleNamespace

from gradientmail_core.node.ledger.job_ledger import (
    FragmentSteps,
    JobLedger,
    add_commit,
    add_snapshot,
    add_trained,
    drop_unmerged,
)
from gradientmail_core.protocol.step_sets import NO_STEPS, StepSet

FIRST, SECOND = StepSet.between(0, 2), StepSet.between(2, 4)
EMPTY = JobLedger(FIRST | SECOND, (FragmentSteps(NO_STEPS),) * 2)
PUBLISHED = add_trained(add_snapshot(add_snapshot(add_trained(EMPTY, FIRST), 0), 1), SECOND)


def commit(ledger, fragment, steps, *, keeps_published=False, keeps_rest=True):
    latest = SimpleNamespace(fragment=fragment, record=SimpleNamespace(job_steps=steps))
    return add_commit(ledger, latest, keeps_published=keeps_published, keeps_rest=keeps_rest)


def test_step_is_done_when_every_fragment_has_it():
    one = commit(PUBLISHED, 0, FIRST | SECOND)

    assert (one.merged, one.lost, one.is_complete(0), one.is_complete(1)) == (NO_STEPS, NO_STEPS, True, False)
    assert commit(one, 1, FIRST).merged == FIRST


def test_late_snapshot_is_published_again_or_lost():
    assert commit(PUBLISHED, 0, NO_STEPS, keeps_published=True).fragments[0].unpublished == FIRST | SECOND
    assert commit(PUBLISHED, 0, NO_STEPS, keeps_rest=False).lost == FIRST | SECOND


def test_rollback_loses_only_unmerged_steps():
    assert drop_unmerged(commit(commit(PUBLISHED, 0, FIRST), 1, FIRST)).lost == SECOND
