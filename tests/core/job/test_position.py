import pytest

from gradientmail_core.job.position import Interval, choose_position


def follow(nodes, steps, intervals):
    positions = [0]
    for trained in range(nodes, steps, nodes):
        positions.append(choose_position(positions[-1], trained, steps, intervals))
    return positions[1:]


def test_one_node_counts_each_step():
    assert follow(1, 30, [Interval(1), Interval(7), Interval(2.5, 10)]) == list(range(1, 30))


@pytest.mark.parametrize("nodes", [2, 3, 7])
def test_counter_stops_at_each_interval_and_keeps_up(nodes):
    positions = follow(nodes, 1000, [Interval(1), Interval(50), Interval(125)])

    assert {*range(50, 1000, 50), *range(125, 1000, 125)} <= set(positions)
    assert max(nodes * number - position for number, position in enumerate(positions, 1)) < nodes


def test_interval_in_batches_starts_again_with_each_epoch():
    assert [Interval(10 / 3, 8).last_until(step) for step in (3, 4, 6, 7, 11, 12)] == [0, 4, 4, 7, 8, 12]


def test_counter_that_is_ahead_stands_still_except_at_an_interval():
    assert [choose_position(previous, 5, 100, [Interval(10)]) for previous in (19, 20, 99)] == [19, 21, 99]
