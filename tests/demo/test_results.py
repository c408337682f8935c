"""Means over runs."""

import pytest

from demo.results import mean, ratio
from tests.demo.outcomes import RESULTS


def test_mean_over_runs() -> None:
    assert mean(RESULTS.alone, lambda run: run.loss) == pytest.approx(2.6)


def test_ratio_compares_with_one_node() -> None:
    assert ratio(RESULTS, lambda run: run.seconds) == pytest.approx(0.55)
