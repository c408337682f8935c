import pytest

from gradientmail_core.algorithms.speed_up_estimate import (
    estimate_alone_seconds,
    estimate_equivalent_part,
    estimate_equivalent_steps,
)


def test_worth_grows_with_merges_and_machines_but_never_exceeds_these():
    none, few, many = (estimate_equivalent_steps(200, 100, merges) for merges in (0, 3, 30))
    assert 100 == none < few < many < 200
    worth = [estimate_equivalent_steps(machines * 2000, 2000, 100) / 2000 for machines in (1, 1.5, 2, 3, 4, 8)]
    assert worth == sorted(set(worth)) and worth[0] == 1 and worth[-1] < 8 * 0.6


def test_four_machines_gain_little_more_than_two_in_a_short_job():
    assert 1.8 * 80 < estimate_equivalent_steps(320, 80, 20) < 2.2 * 80
    assert estimate_equivalent_steps(32_000, 8000, 20) > 2.8 * 8000


def test_node_that_joins_for_the_last_tenth_finds_a_tenth_of_the_worth():
    whole = estimate_equivalent_steps(400, 200, 20)
    assert estimate_equivalent_part(400, 200, 20, 400) == whole
    assert estimate_equivalent_part(40, 20, 2, 400) == pytest.approx(whole / 10)
    assert estimate_equivalent_part(40, 20, 0, 400) == 20


@pytest.mark.parametrize(
    ("steps", "thread_seconds", "background_seconds", "alone"),
    [
        pytest.param([1.25] * 100, 100.0, 50.0, 200.0, id="one core for training and merging"),
        pytest.param([1.0] * 100, 100.0, 25.0, 200.0, id="a free core, or a thread that polls its GPU"),
        pytest.param([1.0] * 100, 2.0, 25.0, 200.0, id="a thread that sleeps while its GPU works"),
        pytest.param([1.0] * 100, 50.0, 0.0, 200.0, id="other programs slow it down, as they would alone"),
        pytest.param([0.5, 0.5, 0.5, 2.5] * 25, 100.0, 25.0, 200.0, id="steps of varying length"),
        pytest.param([61.0] + [1.0] * 99, 160.0, 25.0, 260.0, id="the first step compiles"),
        pytest.param([], 0.0, 0.0, 0.0, id="no step"),
    ],
)
def test_time_alone_leaves_out_what_the_run_has_delayed(steps, thread_seconds, background_seconds, alone):
    assert estimate_alone_seconds(steps, 200, thread_seconds, background_seconds) == pytest.approx(alone, rel=0.01)
