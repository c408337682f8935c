import pytest

from gradientmail_core.job.claim_sizes import choose_claim_size, claim, compute_share, release
from gradientmail_core.protocol.job_records import Assignment, Holder, Job
from gradientmail_core.protocol.step_sets import NO_STEPS, StepSet


def holder(name, step_seconds, steps=NO_STEPS):
    return Holder(name, "0", steps, len(steps), step_seconds)


def size(own_seconds=1.0, other_seconds=1.0, **changes):
    arguments = {"free": 10**5, "steps": 10**5, "trained": 1000, "claim_seconds": 0.1} | changes
    return choose_claim_size(holder("a", own_seconds), [holder("b", other_seconds)], **arguments)


def test_share_follows_the_speeds():
    assert compute_share(holder("a", 1.0), [holder("b", 3.0)]) == pytest.approx(0.75)
    assert compute_share(holder("a", 0.0), [holder("b", 3.0)]) == pytest.approx(0.5)


def test_claims_are_limited_by_time_by_the_job_and_by_its_rest():
    assert (size(), size(steps=500), size(free=12), size(free=1), size(free=0)) == (20, 5, 3, 1, 0)


def test_first_claims_are_small():
    assert (size(own_seconds=0.0, trained=0), size(trained=2)) == (5, 5)
    assert size(own_seconds=0.0, trained=0, steps=100) == 2
    busy = holder("a", 0.0, StepSet.between(0, 2))
    assert choose_claim_size(busy, [], free=100, steps=100, trained=0, claim_seconds=0.1) == 1


def test_quick_steps_outlast_a_claim():
    assert size(0.01, 0.01, steps=500, claim_seconds=0.2) == 41


def test_claims_of_many_nodes_leave_each_its_turn():
    others = [holder(name, 0.1) for name in "bcdefgh"]
    assert choose_claim_size(holder("a", 0.1), others, free=900, steps=1000, trained=50, claim_seconds=0.2) == 16


def test_slow_node_leaves_the_last_steps_to_the_fast_one():
    assert (size(10.0, 1.0, free=4), size(10.0, 1.0, free=20), size(1.0, 10.0, free=1)) == (0, 1, 1)


def test_unmerged_steps_of_a_node_that_is_gone_are_claimed_first():
    holders = (holder("a", 1.0, StepSet.between(0, 2)), holder("gone", 1.0, StepSet.between(2, 6)))
    assignment = Assignment("0", "0", Job(10), NO_STEPS, StepSet.between(6, 10), holders)

    after = claim(release(assignment, StepSet.between(0, 4), [("gone", "0")]), holder("c", 1.0), 3)

    assert (after.holders, after.free) == ((holder("c", 1.0, StepSet.between(4, 7)),), StepSet.between(7, 10))
