"""Each fragment is due once in every cycle, at evenly spread steps."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from gradientmail_core.algorithms.due_steps import (
    choose_due_step,
    choose_first_step,
    first_due_after,
    is_due,
    offset_in_cycle,
)
from gradientmail_core.errors import ConfigurationError


@st.composite
def grids(draw: st.DrawFn) -> tuple[int, int]:
    """A number of fragments, and a cycle that is long enough for them."""
    fragments = draw(st.integers(1, 40))
    return fragments, draw(st.integers(fragments, 300))


def test_schedule_matches_the_paper() -> None:
    due = [first_due_after(step, 0, 2, 100) for step in (0, 49, 50, 51, 150)]
    assert due == [50, 50, 150, 150, 250]
    assert first_due_after(0, 1, 2, 100) == 100


@settings(deadline=None)
@given(grids(), st.integers(0, 5000), st.data())
def test_next_due_step(grid: tuple[int, int], step: int, data: st.DataObject) -> None:
    fragments, cycle = grid
    fragment = data.draw(st.integers(0, fragments - 1))
    due = first_due_after(step, fragment, fragments, cycle)
    assert step < due
    assert due >= offset_in_cycle(fragment, fragments, cycle)
    assert (due - offset_in_cycle(fragment, fragments, cycle)) % cycle == 0
    assert due - step <= cycle or due == offset_in_cycle(fragment, fragments, cycle)
    assert is_due(due, fragment, fragments, cycle)
    assert not any(is_due(between, fragment, fragments, cycle) for between in range(step + 1, due))


@settings(deadline=None)
@given(grids(), st.integers(0, 1000))
def test_every_fragment_is_due_once_per_cycle(grid: tuple[int, int], start: int) -> None:
    fragments, cycle = grid
    window = range(cycle + start + 1, 2 * cycle + start + 1)
    due = [fragment for step in window for fragment in range(fragments) if is_due(step, fragment, fragments, cycle)]
    assert sorted(due) == list(range(fragments))


@settings(deadline=None)
@given(grids())
def test_due_steps_are_spread_evenly(grid: tuple[int, int]) -> None:
    fragments, cycle = grid
    steps = [first_due_after(0, fragment, fragments, cycle) for fragment in range(fragments)]
    gaps = {later - earlier for earlier, later in zip([0, *steps], steps, strict=False)}
    assert steps[-1] == cycle
    assert min(gaps) >= 1
    assert max(gaps) - min(gaps) <= 1


@pytest.mark.parametrize(("fragment", "fragments", "cycle"), [(2, 2, 10), (-1, 2, 10), (0, 0, 10), (0, 1, 0)])
def test_invalid_schedules_are_rejected(fragment: int, fragments: int, cycle: int) -> None:
    with pytest.raises(ConfigurationError):
        first_due_after(0, fragment, fragments, cycle)


def test_fragments_stay_distributed_when_the_interval_grows() -> None:
    due = {fragment: first_due_after(0, fragment, 4, 8) for fragment in range(4)}
    for interval in (5, 8, 40, 40, 40, 200, 200, 200, 200):
        later = {fragment: choose_due_step(step, fragment, 4, interval) for fragment, step in due.items()}
        assert all(abs(later[fragment] - due[fragment] - interval) <= max(interval / 8, 1) for fragment in due)
        due = later
    assert sorted(step % 200 for step in due.values()) == [0, 50, 100, 150]


def test_fragments_that_are_due_together_spread_out_in_a_short_interval() -> None:
    due = dict.fromkeys(range(4), 100)
    for _ in range(3):
        due = {fragment: choose_due_step(step, fragment, 4, 5) for fragment, step in due.items()}
    assert len({step % 5 for step in due.values()}) == 4


@pytest.mark.parametrize(("fragments", "steps"), [(1, [5]), (4, [1, 2, 3, 4]), (8, [1, 1, 2, 2, 3, 3, 4, 4])])
def test_first_merges_of_several_fragments_are_due_early(fragments, steps):
    assert [choose_first_step(fragment, fragments, 5) for fragment in range(fragments)] == steps
