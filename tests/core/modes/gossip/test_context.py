import numpy as np
import pytest

from gradientmail_core.modes.gossip.context import MEANS_HELD, MeanCache, MeanValues, RoundTimings


def test_newest_means_are_kept():
    means = MeanCache()
    for round in (5, 3, 9, 7):
        means.add(MeanValues(0, round, f"{round}", np.zeros(1, np.float32)))
    assert means.newest(0).round == 9 and means.newest(1) is None
    assert [round for round in (3, 5, 7, 9) if means.find(0, f"{round}")] == [5, 7, 9][-MEANS_HELD:]


@pytest.mark.parametrize(("seconds", "pause"), [(None, 1.0), (2.0, 0.25), (40.0, 2.0), (1000.0, 5.0)])
def test_polling_follows_the_length_of_a_round(seconds, pause):
    assert RoundTimings(round=seconds).max_poll_seconds == pytest.approx(pause)


def test_pauses_grow_with_the_wait():
    pauses = [RoundTimings(round=40.0).pause(waited) for waited in (0.0, 1.0, 3.0, 60.0)]
    assert pauses == pytest.approx([0.4, 0.4, 1.2, 2.0])


def test_timings_are_smoothed():
    timings = RoundTimings()
    for seconds in (10.0, 20.0):
        timings.add_round(seconds)
        timings.add_mean(seconds / 2)
    assert 10.0 < timings.round < 20.0 and timings.mean == timings.round / 2
