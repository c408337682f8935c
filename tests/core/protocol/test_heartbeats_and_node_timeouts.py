"""Which nodes are up and make progress, from the observer's point of view."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from gradientmail_core.protocol.heartbeats_and_node_timeouts import (
    KnownNodes,
    Timeouts,
    is_alive,
    is_any_joining,
    live_aggregators,
    live_learners,
    mark_alive,
    mark_progress,
    observe_heartbeats,
)
from gradientmail_core.protocol.keys import HeartbeatKey, NodeState

TIMEOUTS = Timeouts(lease=120.0, progress=300.0)


def heartbeat(
    node: str, number: int, state: NodeState = "t", step: int = 0, incarnation: str = "0" * 16
) -> HeartbeatKey:
    return HeartbeatKey(node, number, state, step, incarnation)


def observe(*heartbeats: tuple[float, HeartbeatKey]) -> KnownNodes:
    """Observe one heartbeat after the other, each at the given time."""
    known = KnownNodes()
    for now, key in heartbeats:
        known = observe_heartbeats(known, [key], now, TIMEOUTS)
    return known


def test_timeout_starts_when_heartbeat_is_seen() -> None:
    known = observe((1000.0, heartbeat("a", 0)), (1100.0, heartbeat("a", 0)))
    assert live_learners(known, 1119.0, TIMEOUTS) == ("a",)
    assert live_learners(known, 1120.0, TIMEOUTS) == ()


def test_new_heartbeat_restarts_timeout() -> None:
    known = observe((0.0, heartbeat("a", 0)), (100.0, heartbeat("a", 1)))
    assert live_learners(known, 219.0, TIMEOUTS) == ("a",)


def test_missing_heartbeat_changes_nothing() -> None:
    known = observe_heartbeats(observe((0.0, heartbeat("a", 5))), [], 50.0, TIMEOUTS)
    assert known.nodes["a"].heartbeat.number == 5
    assert live_learners(known, 119.0, TIMEOUTS) == ("a",)
    assert live_learners(known, 120.0, TIMEOUTS) == ()


def test_older_heartbeat_is_ignored() -> None:
    known = observe((0.0, heartbeat("a", 5, step=50)), (100.0, heartbeat("a", 4, "x")))
    assert known.nodes["a"].heartbeat == heartbeat("a", 5, step=50)
    assert not live_learners(known, 120.0, TIMEOUTS)


def test_newest_listed_heartbeat_counts() -> None:
    known = observe_heartbeats(
        KnownNodes(), [heartbeat("a", 2), heartbeat("a", 3, "x"), heartbeat("a", 1)], 0.0, TIMEOUTS
    )
    assert not is_alive(known.nodes["a"], 1.0, TIMEOUTS)


def test_node_that_left_is_down() -> None:
    known = observe((0.0, heartbeat("a", 0)), (1.0, heartbeat("a", 1, "x")))
    assert not live_learners(known, 1.0, TIMEOUTS) and not live_aggregators(known, 1.0, TIMEOUTS)


def test_node_can_return_after_leaving() -> None:
    known = observe(
        (0.0, heartbeat("a", 1, "x")),
        (500.0, heartbeat("a", 2, "j", incarnation="1" * 16)),
        (501.0, heartbeat("a", 3, "t")),
    )
    assert live_learners(known, 501.0, TIMEOUTS) == ("a",)


def test_returning_node_may_count_from_zero() -> None:
    for last in (heartbeat("a", 50, "x"), heartbeat("a", 50, "t")):
        known = observe((0.0, last), (500.0, heartbeat("a", 0, "t", incarnation="1" * 16)))
        assert live_learners(known, 501.0, TIMEOUTS) == ("a",)


def test_old_incarnation_does_not_replace_live_one() -> None:
    known = observe((0.0, heartbeat("a", 50, incarnation="1" * 16)), (100.0, heartbeat("a", 49, "x")))
    assert live_learners(known, 101.0, TIMEOUTS) == ("a",)
    assert known.nodes["a"].seen_at == 0.0


def test_old_heartbeat_does_not_revive_node() -> None:
    known = observe((0.0, heartbeat("a", 50, "x")), (500.0, heartbeat("a", 49, "t")))
    assert not live_learners(known, 501.0, TIMEOUTS)


def test_published_work_restarts_timeouts() -> None:
    known = mark_progress(observe((0.0, heartbeat("a", 0))), ["a"], 350.0)
    assert live_learners(known, 469.0, TIMEOUTS) == ("a",)


def test_work_of_unknown_node_is_ignored() -> None:
    assert mark_progress(KnownNodes(), ["ghost"], 1.0) == KnownNodes()


def test_published_work_does_not_revive_node() -> None:
    known = mark_progress(observe((0.0, heartbeat("a", 0, "x"))), ["a"], 1.0)
    assert not live_learners(known, 1.0, TIMEOUTS)


def observe_steps(state: NodeState, steps: list[int]) -> KnownNodes:
    return observe(*((100.0 * number, heartbeat("a", number, state, step)) for number, step in enumerate(steps)))


def test_stuck_node_is_up_but_not_waited_for() -> None:
    known = observe_steps("t", [7, 7, 7, 7])
    assert live_learners(known, 299.0, TIMEOUTS) == ("a",)
    assert live_learners(known, 301.0, TIMEOUTS) == ()
    assert live_aggregators(known, 301.0, TIMEOUTS) == ("a",)
    assert live_learners(observe_heartbeats(known, [heartbeat("a", 9, "t", 8)], 302.0, TIMEOUTS), 302.0, TIMEOUTS) == (
        "a",
    )


def test_waiting_node_needs_no_progress() -> None:
    assert live_learners(observe_steps("w", [0, 0, 0, 0]), 301.0, TIMEOUTS) == ("a",)


def test_restart_counts_as_progress() -> None:
    known = observe_heartbeats(
        observe_steps("t", [7, 7, 7]), [heartbeat("a", 9, "t", 7, incarnation="1" * 16)], 300.0, TIMEOUTS
    )
    assert live_learners(known, 310.0, TIMEOUTS) == ("a",)


@pytest.mark.parametrize(
    ("state", "learns", "aggregates", "joins"),
    [
        ("j", False, False, True),
        ("t", True, True, False),
        ("w", True, True, False),
        ("e", False, True, False),
        ("s", False, True, False),
        ("d", False, False, False),
        ("x", False, False, False),
    ],
)
def test_roles_of_each_state(state: NodeState, learns: bool, aggregates: bool, joins: bool) -> None:
    known = observe((0.0, heartbeat("a", 0, state)))
    assert bool(live_learners(known, 1.0, TIMEOUTS)) == learns
    assert bool(live_aggregators(known, 1.0, TIMEOUTS)) == aggregates
    assert is_any_joining(known, 1.0, TIMEOUTS) == joins


def test_only_syncers_aggregate_while_one_is_up() -> None:
    known = observe((0.0, heartbeat("a", 0)), (60.0, heartbeat("b", 0)), (0.0, heartbeat("s", 0, "s")))
    assert live_aggregators(known, 61.0, TIMEOUTS) == ("s",)
    assert live_aggregators(known, 121.0, TIMEOUTS) == ("b",)


def test_joining_protects_payloads_for_ten_leases() -> None:
    known = observe(*((20.0 * number, heartbeat("a", number, "j")) for number in range(61)))
    assert is_any_joining(known, 1199.0, TIMEOUTS)
    assert not is_any_joining(known, 1201.0, TIMEOUTS)


def test_dead_joiner_protects_payloads_for_two_leases() -> None:
    known = observe((0.0, heartbeat("a", 0, "j")))
    assert is_any_joining(known, 239.0, TIMEOUTS)
    assert not is_any_joining(known, 241.0, TIMEOUTS)


def test_nodes_are_in_name_order() -> None:
    known = observe_heartbeats(KnownNodes(), [heartbeat(name, 0) for name in ("c", "a", "b")], 0.0, TIMEOUTS)
    assert live_learners(known, 0.0, TIMEOUTS) == live_aggregators(known, 0.0, TIMEOUTS) == ("a", "b", "c")


def test_updates_return_new_values() -> None:
    before = observe((0.0, heartbeat("a", 0)))
    observe_heartbeats(before, [heartbeat("b", 0)], 1.0, TIMEOUTS)
    mark_progress(before, ["a"], 9.0)
    assert before == observe((0.0, heartbeat("a", 0)))


STATES: list[NodeState] = ["t", "w", "x"]
HEARTBEATS = st.lists(
    st.builds(
        heartbeat, st.sampled_from(["a", "b"]), st.integers(0, 5), state=st.sampled_from(STATES), step=st.integers(0, 3)
    ),
    max_size=8,
)


@given(HEARTBEATS, st.floats(0, 1e6))
@settings(deadline=None)
def test_listing_order_does_not_matter(listed: list[HeartbeatKey], now: float) -> None:
    unique = list({(key.node, key.number): key for key in listed}.values())
    assert observe_heartbeats(KnownNodes(), unique, now, TIMEOUTS) == observe_heartbeats(
        KnownNodes(), reversed(unique), now, TIMEOUTS
    )


@given(HEARTBEATS, st.floats(0, 1e6), st.floats(0, 1e6))
@settings(deadline=None)
def test_only_clock_differences_matter(listed: list[HeartbeatKey], start: float, passed: float) -> None:
    ages = [
        {
            node: now - presence.seen_at
            for node, presence in observe_heartbeats(KnownNodes(), listed, begin, TIMEOUTS).nodes.items()
        }
        for begin, now in ((0.0, passed), (start, start + passed))
    ]
    assert ages[0].keys() == ages[1].keys()
    assert all(abs(ages[0][node] - ages[1][node]) < 1e-6 for node in ages[0])


@pytest.mark.parametrize(("lease", "period"), [(120.0, 20.0), (1200.0, 200.0), (12.0, 2.0)])
def test_heartbeat_interval_fits_the_lease(lease: float, period: float) -> None:
    timeouts = Timeouts(lease)
    assert timeouts.heartbeat_interval == period and 2 * timeouts.heartbeat_interval <= lease / 3


def test_aggregating_is_not_training_progress() -> None:
    first = HeartbeatKey("a", 0, "t", 7, "0a" * 8)
    timeouts = Timeouts(lease=50.0, progress=30.0)
    known = observe_heartbeats(KnownNodes(), [first], 0.0, timeouts)
    known = mark_alive(known, ["a", "unknown"], 40.0)
    assert live_aggregators(known, 80.0, timeouts) == ("a",)
    assert live_learners(known, 80.0, timeouts) == ()
