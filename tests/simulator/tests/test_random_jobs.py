from unittest.mock import AsyncMock

import pytest

from gradientmail_core import DiLoCo
from gradientmail_core.job.claims import JobClaims
from gradientmail_core.node.aggregator import full_copy_upload
from gradientmail_core.node.job_worker import JobWorker
from gradientmail_core.node.ledger import job_ledger
from tests.simulator.random_jobs import draw_scenario
from tests.simulator.scenario import PoisonModel
from tests.simulator.search import run_seed


def find_violation(seeds):
    return next((text for seed in seeds for text in run_seed(seed, "split_work").violations), None)


@pytest.mark.sweep(first=3)
@pytest.mark.parametrize("seed", [*range(4), 21, 35, 72, 202, 470])
def test_jobs_survive_faults(seed):
    """In 21, two nodes always miss each other's rounds. In 35 and 72, a commit lands after a crash.

    In 470, a lone node is restarted, and finds its earlier snapshot and no free step. In 202, a node is killed
    while it frees the steps of a frozen one.
    """
    assert find_violation([seed]) is None


@pytest.mark.sweep(first=1)
@pytest.mark.parametrize("seed", [77, 482, 500, 325])
def test_jobs_end_although_nodes_without_steps_wait_for_each_other(seed):
    """In 77 and 482, the quorum needs such a node. In 500, it aggregates a round with its own earlier snapshot.

    In 325, a restarted node misses the claims of its earlier process, whose last commit lands late.
    """
    assert find_violation([seed]) is None


def test_node_that_was_gone_before_keeps_its_steps_until_its_newer_snapshots_are_merged():
    """A node is cut off, comes back, and is then preempted. Another one claims nothing in between."""
    assert find_violation([142]) is None


def test_commit_that_lands_a_whole_lease_after_its_node_crashed_repeats_no_step():
    """The store has no snapshot for that round, because the node merged its own from memory."""
    assert find_violation([627]) is None


def test_job_with_the_default_outer_step_and_scaling_survives_faults():
    assert draw_scenario(44).settings.outer == DiLoCo().outer
    assert find_violation([44]) is None


def test_job_in_which_a_node_asks_for_copies_survives_faults(monkeypatch):
    record_copy = AsyncMock(wraps=full_copy_upload.record_copy)
    monkeypatch.setattr(full_copy_upload, "record_copy", record_copy)
    assert find_violation([173]) is None
    assert record_copy.called


@pytest.mark.soak
@pytest.mark.parametrize("seed", range(4, 200))
def test_many_jobs_survive_faults(seed):
    assert find_violation([seed]) is None


@pytest.mark.soak
def test_dropped_training_that_counts_as_done_is_found(monkeypatch):
    add_commit = job_ledger.add_commit
    monkeypatch.setattr(
        job_ledger, "add_commit", lambda *both, **_: add_commit(*both, keeps_published=True, keeps_rest=True)
    )
    monkeypatch.setattr(job_ledger, "drop_unmerged", lambda ledger: ledger)
    # Training is dropped if a model diverges. Few seeds show that, so the search begins with one that does.
    seeds = [
        seed for seed in range(126, 500) if any(isinstance(fault, PoisonModel) for fault in draw_scenario(seed).faults)
    ]
    assert any("lacks the steps" in text for seed in seeds for text in run_seed(seed, "split_work").violations)


@pytest.mark.soak
def test_step_that_changes_a_fragment_twice_is_found(monkeypatch):
    monkeypatch.setattr(JobWorker, "prepare_step", lambda worker, step: None)
    assert "wrong count" in find_violation(range(30))


def test_merged_step_that_is_trained_again_is_found(monkeypatch):
    take = JobClaims.take
    review = JobClaims.review

    async def take_first_again(claims, lost):
        return 0 if claims.trained == 10 else await take(claims, lost)

    async def keep_all(claims, upcoming):
        return upcoming if 0 in upcoming else await review(claims, upcoming)

    monkeypatch.setattr(JobClaims, "review", keep_all)
    monkeypatch.setattr(JobClaims, "take", take_first_again)
    assert "repeated step 0" in find_violation(range(30))
