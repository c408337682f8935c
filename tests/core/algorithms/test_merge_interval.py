import pytest

from gradientmail_core.algorithms.merge_interval import choose_interval, count_busy_seconds


def test_interval_grows_with_training() -> None:
    intervals = [choose_interval(step) for step in (1, 499, 1000, 5000, 10_000, 10**6)]
    assert intervals == [5, 5, 10, 50, 100, 500]


@pytest.mark.parametrize(
    ("transfer", "merge", "lag", "interval"),
    [(2.1, 0.3, 3, 5), (21.0, 0.3, 3, 42), (2.1, 3.0, 3, 15), (2.1, 0.3, 8, 10), (10_000.0, 0.3, 3, 500)],
)
def test_slowest_part_decides_the_interval(transfer, merge, lag, interval) -> None:
    assert choose_interval(20, count_busy_seconds(transfer, merge), lag) == interval
