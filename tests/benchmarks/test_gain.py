"""The gain of merging."""

from dataclasses import replace
from statistics import mean

import pytest

from benchmarks.gain.merges import CONSTANT_METHODS, Merges
from benchmarks.gain.studies import (
    COMBINATIONS,
    INTERVALS,
    LONG,
    NODES,
    REAL,
    average_seeds,
    compute_gain,
    compute_worth,
    pair,
    read_losses,
)
from benchmarks.gain.training import train_all

LOSS = average_seeds(read_losses())


def test_gain_and_worth_compare_with_longer_training() -> None:
    two = pair("text", 100)
    losses = {two.alone: 3.0, two.longer: 2.0, replace(two, nodes=4).longer: 1.5, two: 1.75, two.synchronous: 4.0}
    trainings = two, two.synchronous
    assert [compute_gain(losses.__getitem__, each) for each in trainings] == [1.25, -1.0]
    assert [compute_worth(losses.__getitem__, each) for each in trainings] == pytest.approx([8**0.5, 0.5])


def test_second_node_helps_as_the_log_says() -> None:
    two = pair("table", 100)
    losses = dict(train_all([two, two.alone, two.longer, two.synchronous], Merges))
    assert compute_gain(losses.__getitem__, two) > compute_gain(losses.__getitem__, two.synchronous) > 0.3
    assert losses[two] == pytest.approx(read_losses()[two], rel=0.01)


def test_results_support_the_default() -> None:
    gains = [compute_gain(LOSS, training) for training in (*COMBINATIONS, *REAL)]
    assert mean(gains) >= 0.6 and min(gains) >= 0.3


def test_more_nodes_reach_a_lower_loss() -> None:
    for training in COMBINATIONS:
        losses = [LOSS(replace(training, nodes=nodes)) for nodes in NODES]
        assert losses == sorted(losses, reverse=True), training


@pytest.mark.parametrize("interval", INTERVALS)
def test_no_constant_outer_step_is_clearly_better(interval: int) -> None:
    for training in (replace(long, interval=interval) for long in LONG):
        assert LOSS(training) <= 1.01 * min(LOSS(replace(training, method=name)) for name in CONSTANT_METHODS)
