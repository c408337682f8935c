import asyncio

import pytest

from gradientmail_core.errors import RunMismatch
from gradientmail_core.events import NodeWaiting, ObjectIgnored
from gradientmail_core.membership.min_nodes import wait_for_nodes
from gradientmail_core.membership.presence import MAX_LATE_HEARTBEATS, Heartbeats
from gradientmail_core.membership.roles import Role
from gradientmail_core.membership.run_view import RunView
from gradientmail_core.protocol.keys import HEARTBEATS, LIVE, HeartbeatKey, parse_live_key
from tests.core.membership.parts import TIMEOUTS, Place
from tests.simulator.node import wait_until_done

OTHER_INCARNATION = "0b" * 8


@pytest.fixture
def run_view(place: Place) -> RunView:
    """What node ``a`` sees."""
    return RunView(place.host("a"))


@pytest.fixture
def heartbeats(run_view: RunView) -> Heartbeats:
    """The heartbeats of node ``a`` at its local step 7."""
    return Heartbeats(run_view, lambda: 7)


def numbers(place: Place, node: str = "a") -> list[int]:
    keys = [parse_live_key(path) for path in place.listed(LIVE)]
    return [key.number for key in keys if isinstance(key, HeartbeatKey) and key.node == node]


async def put_heartbeat(place: Place, node: str, number: int = 0, state: str = "t", incarnation: str = "") -> None:
    key = HeartbeatKey(node, number, state, 0, incarnation or OTHER_INCARNATION)  # type: ignore[arg-type]  # a state
    await place.mailbox.put(key.path, b"{}")


async def test_numbers_continue_and_two_heartbeats_stay(
    place: Place, run_view: RunView, heartbeats: Heartbeats
) -> None:
    earlier = [HeartbeatKey("a", number, "t", 3, OTHER_INCARNATION) for number in (5, 4)]
    for key in earlier:
        await place.mailbox.put(key.path, b"{}")
    heartbeats.continue_from([*earlier, HeartbeatKey("b", 99, "t", 3, OTHER_INCARNATION)])
    await heartbeats.send()
    assert numbers(place) == [5, 6] and heartbeats.newest.state == "j"
    await heartbeats.send("t")
    assert numbers(place) == [6, 7]
    assert heartbeats.newest == HeartbeatKey("a", 7, "t", 7, run_view.host.incarnation)


@pytest.mark.parametrize(("role", "state"), [("both", "t"), ("learner", "l"), ("syncer", "s")])
async def test_role_decides_the_written_state(heartbeats: Heartbeats, role: Role, state: str) -> None:
    heartbeats.role = role
    await heartbeats.send("t")
    assert heartbeats.newest.state == state


async def test_gets_ahead_of_a_dead_process(place: Place, heartbeats: Heartbeats) -> None:
    await heartbeats.send()
    await put_heartbeat(place, "a", 3)
    await heartbeats.list_nodes()
    assert heartbeats.newest.number == 3 + MAX_LATE_HEARTBEATS
    await heartbeats.list_nodes()
    await put_heartbeat(place, "a", 90, state="x", incarnation="0c" * 8)
    await heartbeats.list_nodes()


async def test_second_process_of_a_node_is_refused(place: Place, heartbeats: Heartbeats) -> None:
    await heartbeats.send()
    await put_heartbeat(place, "a", 3)
    await heartbeats.list_nodes()
    await put_heartbeat(place, "a", 9)
    with pytest.raises(RunMismatch, match="Another process runs as node 'a'"):
        await heartbeats.list_nodes()


async def test_late_heartbeat_is_deleted(place: Place, run_view: RunView, heartbeats: Heartbeats) -> None:
    for _ in range(4):
        await heartbeats.send("t")
    await put_heartbeat(place, "a", 1, incarnation=run_view.host.incarnation)
    await heartbeats.list_nodes()
    await heartbeats.delete_late_heartbeats()
    assert numbers(place) == [2, 3]


async def test_interrupted_heartbeat_is_deleted_once_replaced(
    place: Place, heartbeats: Heartbeats, monkeypatch: pytest.MonkeyPatch
) -> None:
    put = place.mailbox.put

    async def put_and_cancel(key: str, body: bytes) -> None:
        await put(key, body)
        raise asyncio.CancelledError

    await heartbeats.send()
    with monkeypatch.context() as patch, pytest.raises(asyncio.CancelledError):
        patch.setattr(place.mailbox, "put", put_and_cancel)
        await heartbeats.send()
    await heartbeats.send("t")
    await heartbeats.list_nodes()
    await heartbeats.delete_late_heartbeats()
    assert numbers(place) == [1, 2]
    await heartbeats.send("t")
    assert numbers(place) == [2, 3]


async def test_published_snapshot_replaces_a_heartbeat(place: Place, run_view: RunView, heartbeats: Heartbeats) -> None:
    sending = asyncio.ensure_future(heartbeats.keep_sending())
    await asyncio.sleep(1.5 * TIMEOUTS.heartbeat_interval)
    assert numbers(place) == [0]
    run_view.published_at = run_view.host.clock.now() + TIMEOUTS.heartbeat_interval
    await asyncio.sleep(TIMEOUTS.heartbeat_interval)
    assert numbers(place) == [0]
    sending.cancel()


async def test_waits_for_nodes_and_reports_it(place: Place, run_view: RunView, heartbeats: Heartbeats) -> None:
    waiting = asyncio.ensure_future(wait_for_nodes(run_view, heartbeats, 2))
    await put_heartbeat(place, "refused", state="x")
    await asyncio.sleep(5.0)
    assert not waiting.done() and heartbeats.state == "w"
    await put_heartbeat(place, "b", state="w")
    await waiting
    assert "waiting for 1 more machine, because min_nodes is 2; here: a." in str(place.events(NodeWaiting)[0])
    assert run_view.nodes.active_nodes() == ["a", "b"]


async def test_node_that_paused_before_it_was_seen_ends_the_wait(
    place: Place, run_view: RunView, heartbeats: Heartbeats
) -> None:
    waiting = asyncio.ensure_future(wait_for_nodes(run_view, heartbeats, 2))
    await asyncio.sleep(1.0)
    await put_heartbeat(place, "b", state="e")
    await asyncio.sleep(2.0)
    assert waiting.done()


async def test_refused_node_is_named_and_not_waited_for_long(
    place: Place, run_view: RunView, heartbeats: Heartbeats
) -> None:
    await put_heartbeat(place, "b", state="x")
    await heartbeats.list_nodes()  # b was refused while this node was still joining
    waiting = asyncio.ensure_future(wait_for_nodes(run_view, heartbeats, 2))
    await asyncio.sleep(15.0)
    assert not waiting.done() and "probably refused: b." in str(place.events(NodeWaiting)[0])
    await asyncio.sleep(7.0)
    assert waiting.done() and str(place.events(NodeWaiting)[-1]).startswith("starting without b, although min_nodes")


async def test_node_that_left_before_the_start_is_only_named(
    place: Place, run_view: RunView, heartbeats: Heartbeats
) -> None:
    await put_heartbeat(place, "b", state="x")
    heartbeats.continue_from([parse_live_key(key) for key in place.listed(HEARTBEATS)])
    waiting = asyncio.ensure_future(wait_for_nodes(run_view, heartbeats, 2))
    await asyncio.sleep(40.0)
    assert not waiting.done() and "probably refused: b." in str(place.events(NodeWaiting)[0])
    waiting.cancel()


async def test_paused_node_is_up_but_not_waited_for(place: Place, run_view: RunView, heartbeats: Heartbeats) -> None:
    await heartbeats.send("t")
    await put_heartbeat(place, "b", state="e")
    await heartbeats.list_nodes()
    assert run_view.nodes.live_trainers() == ["a", "b"]
    assert run_view.nodes.live_learners() == ("a",)


async def test_leases_of_departed_nodes_are_deleted_later(place: Place, heartbeats: Heartbeats) -> None:
    await heartbeats.send()
    await put_heartbeat(place, "b", state="x")
    await put_heartbeat(place, "c")
    await heartbeats.list_nodes()
    await heartbeats.delete_expired_leases()
    assert len(place.listed(HEARTBEATS)) == 3
    await asyncio.sleep(TIMEOUTS.lease + 1)
    await heartbeats.delete_expired_leases()
    assert [key.split("/")[2] for key in place.listed(HEARTBEATS)] == ["a", "c"]


async def test_lease_stays_while_its_node_holds_steps(place: Place, run_view: RunView, heartbeats: Heartbeats) -> None:
    await put_heartbeat(place, "b", state="x")
    await heartbeats.list_nodes()
    run_view.nodes.holders = frozenset("b")
    await asyncio.sleep(TIMEOUTS.lease + 1)
    await heartbeats.delete_expired_leases()
    assert len(place.listed(HEARTBEATS)) == 1


async def test_unknown_objects_are_reported(place: Place, heartbeats: Heartbeats) -> None:
    await place.mailbox.put(f"{HEARTBEATS}a/photo.jpg", b"")
    await heartbeats.list_nodes()
    assert [event.key for event in place.events(ObjectIgnored)] == [f"{HEARTBEATS}a/photo.jpg"]


@pytest.mark.parametrize("seconds", [0.2, 1.0, 5.0])
async def test_min_nodes_counts_nodes_that_left(place: Place, seconds: float) -> None:
    nodes = [place.launch(name, steps=20, step_seconds=seconds / 20, min_nodes=2) for name in "ab"]
    await asyncio.wait_for(wait_until_done(nodes), 30.0)
