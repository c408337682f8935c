"""What a shared job chooses differently: its fragments, and how often it merges."""

import pytest

from gradientmail_core import DiLoCo
from gradientmail_core.protocol.records import Estimates

SLOW_LINK = Estimates(step_seconds=1.0, commit_seconds=12.0, lag_steps=4.0)


@pytest.mark.parametrize(
    ("parameters", "alone", "in_job"), [(10**5, 1, 1), (5 * 10**6, 1, 4), (10**8, 2, 4), (10**9, 15, 15)]
)
def test_large_model_has_at_least_four_fragments(parameters, alone, in_job):
    assert DiLoCo().for_size(parameters).fragments == alone
    assert DiLoCo().for_size(parameters, splits_work=True).fragments == in_job


def test_named_settings_hold():
    assert DiLoCo(fragments=1).for_size(10**7, splits_work=True).fragments == 1
    assert DiLoCo(sync_every=2).for_size(10**7, splits_work=True).fragments == 2
    assert DiLoCo(sync_every=50, fragments=1).choose_due_step(50, 0, SLOW_LINK, job_end=100) == 100


@pytest.mark.parametrize(("job_end", "interval"), [(None, 240), (10**5, 240), (3200, 100), (100, 12)])
def test_short_job_merges_as_often_as_its_connection_allows(job_end, interval):
    assert DiLoCo(fragments=1).choose_due_step(10, 0, SLOW_LINK, job_end=job_end) == 10 + interval


def test_late_commits_and_the_budget_still_slow_a_job_down():
    late = Estimates(step_seconds=1.0, commit_seconds=2.0, lag_steps=9.0)
    assert DiLoCo(fragments=1).choose_due_step(10, 0, late, job_end=100) == 10 + 18
    assert DiLoCo(fragments=1).choose_due_step(10, 0, late, least_seconds=60.0, job_end=100) == 10 + 60
