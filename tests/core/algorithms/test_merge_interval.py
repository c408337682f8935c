import pytest

from gradientmail_core.algorithms.merge_interval import avoid_the_end, choose_interval, count_busy_seconds


def test_interval_grows_with_training() -> None:
    intervals = [choose_interval(step) for step in (1, 499, 1000, 5000, 10_000, 10**6)]
    assert intervals == [5, 5, 10, 50, 100, 500]


@pytest.mark.parametrize(
    ("transfer", "merge", "lag", "interval"),
    [(2.1, 0.3, 3, 5), (21.0, 0.3, 3, 28), (2.1, 3.0, 3, 15), (2.1, 0.3, 8, 8), (10_000.0, 0.3, 3, 500)],
)
def test_slowest_part_decides_the_interval(transfer, merge, lag, interval) -> None:
    assert choose_interval(20, count_busy_seconds(transfer, merge), lag) == interval


def test_no_round_is_due_whose_commit_would_come_after_the_last_step() -> None:
    due_steps = [avoid_the_end(step, 100, lag_steps=2.2) for step in (96, 97, 100, 103, 104, 150)]
    assert due_steps == [96, 104, 104, 104, 104, 150]
    assert avoid_the_end(100, None, lag_steps=2.2) == 100


def test_processor_that_trains_merges_more_rarely() -> None:
    assert [count_busy_seconds(0.0, 1.0, trains_on_cpu=on_cpu) for on_cpu in (False, True)] == [5.0, 8.0]
