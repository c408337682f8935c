import random
from collections import Counter
from collections.abc import Iterable

import pytest

from gradientmail_core.membership.aggregator_election import (
    choose_next_aggregator,
    choose_single_aggregator,
    rendezvous_order,
)

NODES = [f"n{number}" for number in range(8)]


def next_aggregator(
    me: str, fragment: int, aggregators: dict[int, str], live: Iterable[str], leaving: bool = False
) -> str:
    return choose_next_aggregator(
        me, run="r", fragment=fragment, aggregators=aggregators, live=tuple(live), leaving=leaving
    )


def test_order_does_not_depend_on_the_listing() -> None:
    shuffled = random.Random(0).sample(NODES, len(NODES))
    assert rendezvous_order("r", 0, NODES) == rendezvous_order("r", 0, shuffled)
    assert sorted(rendezvous_order("r", 0, NODES)) == NODES


def test_missing_node_leaves_the_order_of_others() -> None:
    for fragment in range(20):
        order = rendezvous_order("r", fragment, NODES)
        assert rendezvous_order("r", fragment, [node for node in NODES if node != order[0]]) == order[1:]


def test_first_choices_are_spread_evenly() -> None:
    first = Counter(rendezvous_order("r", fragment, NODES)[0] for fragment in range(400))
    assert set(first) == set(NODES)
    assert max(first.values()) < 3 * min(first.values())


def test_runs_have_different_orders() -> None:
    assert len({rendezvous_order(f"run {number}", 0, NODES) for number in range(20)}) > 15


def test_last_node_keeps_all_fragments() -> None:
    aggregators = dict.fromkeys(range(4), "a")
    assert next_aggregator("a", 0, aggregators, ["a"]) == "a"
    assert next_aggregator("a", 0, aggregators, ["a"], leaving=True) == "a"
    assert next_aggregator("a", 0, aggregators, []) == "a"


def test_fair_share_is_kept() -> None:
    aggregators = {0: "a", 1: "a", 2: "b", 3: "b"}
    assert next_aggregator("a", 0, aggregators, ["a", "b"]) == "a"


def test_surplus_goes_to_a_node_with_fewer_fragments() -> None:
    aggregators = {0: "a", 1: "a", 2: "a", 3: "b"}
    assert [next_aggregator("a", fragment, aggregators, ["a", "b"]) for fragment in range(3)] == ["a", "b", "a"]


@pytest.mark.parametrize("creator", "abc")
def test_neighboring_fragments_go_to_different_nodes(creator):
    aggregators = dict.fromkeys(range(6), creator)
    for fragment in range(6):
        aggregators[fragment] = next_aggregator(creator, fragment, aggregators, "cab")
    assert "".join(aggregators.values()) == "abcabc"


def test_rendezvous_order_decides_if_the_node_in_turn_has_enough() -> None:
    aggregators = {**dict.fromkeys(range(6), "a"), 6: "b", 7: "b"}
    for fragment in (1, 5):
        assert next_aggregator("a", fragment, aggregators, "abcd") == rendezvous_order("r", fragment, ["c", "d"])[0]


def test_uneven_remainder_stays() -> None:
    aggregators = {0: "a", 1: "a", 2: "b", 3: "b", 4: "c"}
    assert all(next_aggregator("a", fragment, aggregators, ["a", "b", "c"]) == "a" for fragment in (0, 1))


def test_leaving_node_names_another() -> None:
    aggregators = {0: "a", 1: "b", 2: "b", 3: "b"}
    assert next_aggregator("a", 0, aggregators, ["a", "b"], leaving=True) == "b"
    assert next_aggregator("a", 0, aggregators, ["b"], leaving=True) == "b"


def test_only_live_nodes_are_named() -> None:
    aggregators = dict.fromkeys(range(8), "a")
    assert {next_aggregator("a", fragment, aggregators, ["a", "b"]) for fragment in range(8)} == {"a", "b"}
    for leaving in (False, True):
        assert next_aggregator("a", 1, aggregators, ["a", "c"], leaving) == "c"


@pytest.mark.parametrize(("fragments", "nodes"), [(1, 3), (4, 2), (4, 8), (7, 3), (24, 5)])
def test_fragments_spread_and_then_stay(fragments: int, nodes: int) -> None:
    live = NODES[:nodes]
    aggregators = dict.fromkeys(range(fragments), live[0])
    moves = []
    for _ in range(fragments + 2):
        moved = 0
        for fragment in range(fragments):
            named = next_aggregator(aggregators[fragment], fragment, aggregators, live)
            moved += named != aggregators[fragment]
            aggregators[fragment] = named
        moves.append(moved)
    share = -(-fragments // nodes)
    assert max(Counter(aggregators.values()).values()) <= share
    assert moves[0] == fragments - min(share, fragments)
    assert not any(moves[1:])


def single_aggregator(me: str, aggregators: dict[int, str], live: str, leaving: bool = False) -> str:
    return choose_single_aggregator(me, run="r", aggregators=aggregators, live=tuple(live), leaving=leaving)


def test_single_aggregator_stays() -> None:
    for me in "abc":
        assert single_aggregator(me, dict.fromkeys(range(4), me), "abc") == me


def test_two_single_aggregators_agree_on_one() -> None:
    aggregators = {0: "a", 1: "c", 2: "dead"}
    assert (
        single_aggregator("a", aggregators, "abc")
        == single_aggregator("c", aggregators, "abc")
        == rendezvous_order("r", 0, "ac")[0]
    )


def test_single_aggregator_leaves_to_another_node() -> None:
    assert single_aggregator("a", {0: "a"}, "abc", leaving=True) == rendezvous_order("r", 0, "bc")[0]
    assert single_aggregator("a", {0: "a"}, "s") == "s"
    assert single_aggregator("a", {0: "a"}, "a", leaving=True) == single_aggregator("a", {0: "a"}, "") == "a"


@pytest.mark.parametrize("fragment", range(6))
def test_node_that_missed_the_round_is_a_last_resort(fragment):
    def choose(live, leaving):
        aggregators = dict.fromkeys(range(6), "a")
        return choose_next_aggregator(
            "a", run="r", fragment=fragment, aggregators=aggregators, live=live, leaving=leaving, absent={"b"}
        )

    assert choose("ab", leaving=False) == "a"
    assert choose("abc", leaving=False) == "acc"[fragment % 3]
    assert choose("abc", leaving=True) == "c"
    assert choose("ab", leaving=True) == "b"
