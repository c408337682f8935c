import pytest

from gradientmail_core.algorithms.merge_interval import avoid_the_end, choose_interval, count_busy_seconds


def test_interval_grows_with_training() -> None:
    intervals = [choose_interval(step) for step in (1, 499, 1000, 5000, 10_000, 10**6)]
    assert intervals == [5, 5, 10, 50, 100, 500]


@pytest.mark.parametrize(
    ("transfer", "merge", "lag", "interval"),
    [(2.1, 0.3, 3, 5), (21.0, 0.3, 3, 28), (2.1, 9.0, 3, 12), (2.1, 0.3, 8, 8), (10_000.0, 0.3, 3, 500)],
)
def test_slowest_part_decides_the_interval(transfer, merge, lag, interval) -> None:
    assert choose_interval(20, count_busy_seconds(transfer, merge), lag) == interval


def test_no_round_is_due_whose_commit_would_come_after_the_last_step() -> None:
    due_steps = [avoid_the_end(step, 100, lag_steps=2.2) for step in (96, 97, 100, 103, 104, 150)]
    assert due_steps == [96, 104, 104, 104, 104, 150]
    assert avoid_the_end(100, None, lag_steps=2.2) == 100


@pytest.mark.parametrize(("reached", "due", "expected"), [(92, 97, 96), (93, 99, 104), (80, 97, 104), (95, 97, 104)])
def test_a_round_near_the_end_comes_earlier_if_the_last_one_would_be_much_longer(reached, due, expected) -> None:
    assert avoid_the_end(due, 100, 2.2, reached) == expected


def test_processor_that_trains_merges_more_rarely() -> None:
    assert [count_busy_seconds(0.0, 3.0, spares_processor=on_cpu) for on_cpu in (False, True)] == [4.0, 24.0]
