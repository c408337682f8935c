"""Shares of the global batch add up, follow the speeds, and ignore noise."""

import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gradientmail_core.algorithms.global_batch import (
    BatchPart,
    Division,
    advance_divisions,
    current_shares,
    divide_batch,
    update_shares,
)
from gradientmail_core.protocol.records import BatchShare

NAMES = st.text("abcdef", min_size=1, max_size=3)
SPEEDS = st.dictionaries(NAMES, st.just(0.0) | st.floats(1e-3, 1e6), min_size=1, max_size=8)

SIZES = st.lists(st.integers(1, 9), min_size=1, max_size=5).map(tuple)


@given(st.integers(1, 5000), SPEEDS)
def test_batch_shares_add_up(whole: int, speeds: dict[str, float]) -> None:
    parts = divide_batch(whole, speeds)
    assert parts.keys() == speeds.keys() and min(parts.values()) >= 1
    assert sum(parts.values()) == max(whole, len(speeds))
    assert divide_batch(whole, dict(reversed(speeds.items()))) == parts


def test_batch_shares_follow_speed() -> None:
    assert divide_batch(103, {"a": 10.0, "b": 30.0, "c": 60.0}) == {"a": 11, "b": 31, "c": 61}
    assert divide_batch(63, {"a": 10.0, "b": 30.0, "new": 0.0}) == {"a": 11, "b": 31, "new": 21}
    assert divide_batch(10, {"a": 0.0, "b": 0.0, "c": 0.0}) == {"a": 4, "b": 3, "c": 3}


def test_batch_shares_ignore_noise() -> None:
    noise, shares = random.Random(0), update_shares(120, (), {"a": 10.0, "b": 20.0}, ("a", "b"))
    assert {share.node: share.samples for share in shares} == {"a": 40, "b": 80}
    for _ in range(200):
        measured = {"a": 10.0 * noise.uniform(0.9, 1.1), "b": 20.0 * noise.uniform(0.9, 1.1)}
        newer = update_shares(120, shares, measured, ("a", "b"))
        assert [share.samples for share in newer] == [40, 80]
        shares = newer


def test_batch_shares_adapt_to_new_speed() -> None:
    shares = update_shares(120, (), {"a": 10.0, "b": 10.0}, ("a", "b"))
    seen = []
    for _ in range(30):
        shares = update_shares(120, shares, {"a": 20.0, "b": 10.0}, ("a", "b"))
        seen.append(shares[0].samples)
    assert seen[0] > 60 and abs(seen[-1] - 80) <= 8 and len(set(seen)) <= 4
    assert seen == sorted(seen)


def test_batch_shares_change_with_the_nodes() -> None:
    shares = update_shares(90, (), {"a": 10.0, "b": 20.0}, ("a", "b"))
    assert [share.samples for share in update_shares(90, shares, {}, ("a", "b", "c"))] == [20, 40, 30]
    assert [share.samples for share in update_shares(90, shares, {}, ("b",))] == [90]


@pytest.mark.parametrize("live", [("a", "b"), ("a", "b", "c"), ("a",), ("c", "d")])
def test_batch_shares_add_up_for_other_live_nodes(live: tuple[str, ...]) -> None:
    shares = (BatchShare("a", 31, 10.0), BatchShare("b", 59, 20.0))
    parts = current_shares(90, shares, live)
    assert parts.keys() == set(live) and sum(parts.values()) == 90
    assert live != ("a", "b") or parts == {"a": 31, "b": 59}


def test_batch_shares_that_do_not_add_up_are_ignored() -> None:
    forged = (BatchShare("a", 2**31, 1.0), BatchShare("b", 1, 1.0))
    assert current_shares(64, forged, ("a", "b")) == {"a": 32, "b": 32}


@given(SIZES, st.integers(0, 20))
def test_each_place_has_one_owner(sizes, pass_number):
    parts = [BatchPart(sizes, number) for number in range(len(sizes))]
    owned = [[place for place in range(sum(sizes)) if part.owns(place, pass_number)] for part in parts]
    assert tuple(map(len, owned)) == sizes
    assert sorted(place for places in owned for place in places) == list(range(sum(sizes)))


def test_node_gets_other_places_in_the_next_pass():
    part = BatchPart((4, 4), 0)
    assert [[place for place in range(8) if part.owns(place, number)] for number in (0, 1)] == [
        [0, 2, 4, 6],
        [1, 3, 5, 7],
    ]


def test_batches_add_up_to_the_part():
    assert [BatchPart((5, 4), 0).size_of_batch(batch, 2) for batch in range(4)] == [2, 3, 2, 3]
    assert [BatchPart((1, 1), 0).size_of_batch(batch, 2) for batch in range(2)] == [1, 1]
    assert [BatchPart((5,), 0).size_of_batch(batch, 2) for batch in range(2)] == [3, 3]


def test_node_that_is_behind_keeps_the_old_division():
    both, alone = Division(0, {"b": 4, "a": 4}), Division(100, {"b": 8})
    divisions = advance_divisions(advance_divisions((), both, 0), alone, 50)
    assert divisions[0].part_of("b") == BatchPart((4, 4), 1)
    assert advance_divisions(divisions, Division(120, {"b": 8}), 100) == (alone,)
