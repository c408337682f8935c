import math
from dataclasses import replace

import pytest

from gradientmail_core.job.capacity import Capacity
from gradientmail_core.protocol.job_records import Holder
from gradientmail_core.protocol.records import JobMeasures
from gradientmail_core.protocol.step_sets import NO_STEPS

HOLDERS = [Holder(name, "0", NO_STEPS, since=0) for name in "abcd"]
FAST = JobMeasures(1.0, 1.0)


def view_of_last(steps, measures=FAST, since=None, **options):
    holders = [replace(holder, step_seconds=2.0) for holder in HOLDERS]
    return Capacity(steps, steps // 2, measures, replace(holders[3], since=since), holders[:3], **options)


@pytest.mark.parametrize(
    ("steps", "is_adapter", "places"),
    [(40, True, 2), (899, True, 2), (900, True, 3), (1200, True, 4), (2999, False, 2), (4000, False, 4)],
)
def test_each_of_more_than_two_nodes_needs_its_share_of_steps(steps, is_adapter, places):
    view = view_of_last(steps, has_frozen_base=is_adapter)
    assert view.find_spare_nodes()[-1:] == (() if places == 4 else ("d",))
    assert (view.count_places(), view.has_place) == (places, places == 4)


@pytest.mark.parametrize(
    ("options", "places"),
    [
        pytest.param({}, 8, id="quick merges"),
        pytest.param({"merge_seconds": 20.0}, 3, id="a slow link"),
        pytest.param({"affordable_seconds": 20.0}, 3, id="a low budget"),
        pytest.param({"measures": JobMeasures(10.0, 10.0)}, 3, id="merges that are slower than estimated"),
        pytest.param({"measures": JobMeasures(12.0, 6.5)}, 8, id="quick merges that the job spaces out"),
    ],
)
def test_more_than_two_nodes_need_many_merges(options, places):
    assert view_of_last(2400, has_frozen_base=True, **options).count_places() == places


def test_training_node_bears_merges_that_are_a_little_too_slow_but_no_job_that_is_too_short():
    slow = JobMeasures(13.0, 13.0)
    assert [view_of_last(4000, slow, since).has_place for since in (None, 1)] == [False, True]
    assert not view_of_last(3999, since=1).has_place


def test_trials_of_a_short_job_are_far_apart():
    views = (Capacity(600, 590, JobMeasures(12.0, 12.0), own, [*{*HOLDERS} - {own}]) for own in HOLDERS)
    assert [view.find_trial_step() for view in views] == [math.inf, math.inf, 0, 300]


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
    assert trains or (view.find_spare_nodes() == ("b",) and view.find_trial_step() == math.inf)
