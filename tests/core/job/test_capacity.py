from dataclasses import replace

import pytest

from gradientmail_core.job.capacity import Capacity
from gradientmail_core.protocol.job_records import Holder
from gradientmail_core.protocol.records import JobMeasures
from gradientmail_core.protocol.step_sets import NO_STEPS

HOLDERS = [Holder(name, "0", NO_STEPS, since=0) for name in "abcd"]


@pytest.mark.parametrize(("trend", "overlap", "trains"), [(-0.05, 0.02, True), (0.0, 0.2, False), (0.1, 0.2, True)])
def test_node_rests_if_deltas_overlap_and_longer_steps_do_not_help(trend, overlap, trains):
    assert Capacity(300, 100, JobMeasures(1.0, 1.0, trend, overlap), HOLDERS[3], HOLDERS[:3]).has_place == trains


@pytest.mark.parametrize(("free", "delay", "trusted"), [(290, 1.0, 0.1), (100, 1.0, 0.3), (100, 6.0, 0.1)])
def test_trend_counts_for_less_during_warm_up_and_with_slow_merges(free, delay, trusted):
    capacity = Capacity(300, free, JobMeasures(delay, delay, 0.3), HOLDERS[0], HOLDERS[1:])
    assert capacity.find_trusted_trend() == pytest.approx(trusted)


def test_trials_of_a_short_job_are_far_apart():
    def count_trials(free):
        views = (Capacity(300, free, JobMeasures(12.0, 12.0), own, [*{*HOLDERS} - {own}]) for own in HOLDERS)
        return sum(view.needs_trial(0) for view in views)

    assert [count_trials(free) for free in (300, 290, 180, 170)] == [0, 1, 1, 2]


@pytest.mark.parametrize(
    ("free", "trend", "overlap", "trains"),
    [(790, 0.3, 0.1, False), (600, 0.3, 0.2, False), (600, -0.1, 0.1, True)],
)
def test_with_slow_merges_only_the_overlap_counts_and_most_at_first(free, trend, overlap, trains):
    assert Capacity(800, free, JobMeasures(3.0, 2.5, trend, overlap), HOLDERS[3], HOLDERS[:3]).has_place == trains


def view_beside_one(steps, merge_seconds, own_seconds=0.0, other_seconds=1.0, since=None):
    own = replace(HOLDERS[1], step_seconds=own_seconds, since=since)
    other = replace(HOLDERS[0], step_seconds=other_seconds)
    return Capacity(steps, steps - 10, JobMeasures(), own, [other], merge_seconds=merge_seconds)


@pytest.mark.parametrize(
    ("view", "trains"),
    [
        pytest.param(view_beside_one(120, 10.0), False, id="six merges"),
        pytest.param(view_beside_one(200, 10.0), True, id="ten merges"),
        pytest.param(view_beside_one(120, 10.0, other_seconds=2.0), True, id="longer steps"),
        pytest.param(view_beside_one(120, 10.0, other_seconds=0.0), False, id="no step yet"),
        pytest.param(view_beside_one(190, 10.0, 1.0, since=1), True, id="it trains, and they are nearly enough"),
        pytest.param(view_beside_one(120, 10.0, 0.5), True, id="it is clearly faster"),
        pytest.param(view_beside_one(20, 2.0), True, id="a job of seconds"),
    ],
)
def test_second_node_rests_if_merges_are_too_few(view, trains):
    assert view.has_place == trains
    assert trains or (view.find_spare_nodes() == ("b",) and not view.needs_trial(0))
