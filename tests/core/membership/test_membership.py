import pytest

from gradientmail_core.events import NodeAppeared, NodeGone
from gradientmail_core.membership.aggregator_election import rendezvous_order
from gradientmail_core.membership.membership import Membership
from gradientmail_core.membership.run import Host
from gradientmail_core.protocol.keys import HeartbeatKey, NodeState
from tests.core.membership.parts import TIMEOUTS, Place, make_run


def heartbeat(node: str, number: int = 0, state: NodeState = "t") -> HeartbeatKey:
    return HeartbeatKey(node, number, state, 0, "0" * 16)


@pytest.fixture
def host(place: Place) -> Host:
    """The process of node ``a``."""
    return place.host("a")


@pytest.fixture
def nodes(host: Host) -> Membership:
    """The nodes that node ``a`` sees."""
    return Membership(host)


async def test_states_decide_who_trains_and_aggregates(nodes: Membership) -> None:
    nodes.add_listing([heartbeat("b"), heartbeat("c", state="e"), heartbeat("d", state="l")], [])
    assert nodes.live_learners() == ("b", "d")
    assert nodes.live_aggregators() == ("b", "c")


async def test_own_heartbeat_counts_without_a_listing(nodes: Membership) -> None:
    nodes.add_own_heartbeat(heartbeat("a"))
    assert nodes.live_learners() == ("a",)


async def test_node_missing_from_a_listing_stays(host: Host, nodes: Membership) -> None:
    nodes.add_listing([heartbeat("b")], [])
    nodes.add_listing([], [])
    assert nodes.live_learners() == ("b",)
    await host.clock.sleep(TIMEOUTS.lease)
    assert nodes.live_learners() == ()


@pytest.mark.parametrize(
    ("state", "reason"), [("t", None), ("d", None), ("x", "it left"), ("l", "it does not aggregate")]
)
async def test_reason_not_to_wait_for_a_node(
    host: Host, nodes: Membership, state: NodeState, reason: str | None
) -> None:
    nodes.add_listing([heartbeat("b", state=state)], [])
    assert nodes.unavailable_reason("b", 0.0) == reason
    await host.clock.sleep(TIMEOUTS.lease)
    assert nodes.unavailable_reason("b", 0.0) == (reason or "no sign of life")


async def test_unseen_node_is_waited_for_until_its_lease_expires(host: Host, nodes: Membership) -> None:
    since = host.clock.now()
    await host.clock.sleep(TIMEOUTS.lease - 1)
    assert nodes.unavailable_reason("b", since) is None and nodes.may_be_alive("b", since)
    await host.clock.sleep(1)
    assert nodes.unavailable_reason("b", since) == "no sign of life" and not nodes.may_be_alive("b", since)


async def test_nodes_are_announced_once(place: Place, host: Host, nodes: Membership) -> None:
    nodes.add_own_heartbeat(heartbeat("a"))
    nodes.add_listing([heartbeat("a"), heartbeat("b"), heartbeat("c")], [])
    nodes.add_listing([heartbeat("b", 1), heartbeat("c", 1, "x")], [])
    await host.clock.sleep(TIMEOUTS.lease)
    nodes.add_listing([], [])
    nodes.add_listing([heartbeat("b", 2)], [])
    assert [event for _, event in place.log] == [
        NodeAppeared("b"),
        NodeAppeared("c"),
        NodeGone("c", left=True),
        NodeGone("b", left=False),
        NodeAppeared("b"),
    ]


async def test_joining_node_is_noticed(nodes: Membership) -> None:
    nodes.add_listing([], [])
    assert not nodes.has_joining_node()
    nodes.add_listing([heartbeat("z", state="j")], [])
    assert nodes.has_joining_node()


async def test_old_listing_can_hide_a_joining_node(host: Host, nodes: Membership) -> None:
    assert nodes.has_joining_node()
    nodes.add_listing([], [])
    await host.clock.sleep(TIMEOUTS.lease / 2 + 1)
    assert nodes.has_joining_node()


async def test_aggregator_candidates_are_in_rendezvous_order(nodes: Membership) -> None:
    nodes.add_listing([heartbeat(node) for node in "bcd"] + [heartbeat("e", state="d")], [])
    run = make_run()
    assert nodes.aggregator_candidates(run, 1) == rendezvous_order(run.id, 1, ["b", "c", "d"])
