import asyncio
from dataclasses import replace

from gradientmail_core.events import SyncerRoleChanged
from gradientmail_core.membership.run_view import RunView
from gradientmail_core.node.syncer_election import SyncerElection
from gradientmail_core.protocol.keys import HeartbeatKey, parse_syncer_key, syncer_key
from gradientmail_core.protocol.records import Claim
from gradientmail_core.session.admin.lone_syncer import run_syncer
from tests.core.membership.parts import SETTINGS, TIMEOUTS, Place, create_test_run, make_run
from tests.simulator.node import SimulatedNode, wait_until_done
from tests.simulator.stored_run import find_broken_links, read_commit_log
from tests.simulator.virtual_time import VirtualClock

QUICK = replace(SETTINGS, grace_seconds=0.3)
LONG = 10**6


async def aggregators_during(place: Place, seconds: float) -> set[str]:
    """The nodes that commit rounds in the next seconds."""
    before = len(await read_commit_log(place.mailbox))
    await asyncio.sleep(seconds)
    return {record.node for record in (await read_commit_log(place.mailbox))[before:]}


def steps_of(node: SimulatedNode) -> int:
    assert node.learner is not None
    return node.learner.state.local_step


def role_changes(place: Place) -> list[tuple[str, bool]]:
    return [(event.node, event.is_syncer) for event in place.events(SyncerRoleChanged)]


async def test_elected_node_aggregates_for_all(place: Place) -> None:
    a = place.launch("a", settings=QUICK, steps=LONG, min_nodes=3)
    others = [place.launch(name, settings=QUICK, steps=LONG, min_nodes=3, role="either") for name in "bc"]
    await asyncio.sleep(12.0)
    ((elected, is_syncer),) = role_changes(place)
    syncer, learner = sorted(others, key=lambda node: node.name != elected)
    before = [steps_of(node) for node in (a, syncer, learner)]
    assert is_syncer and await aggregators_during(place, 20.0) == {elected}
    after = [steps_of(node) for node in (a, syncer, learner)]
    assert [later > earlier for earlier, later in zip(before, after, strict=True)] == [True, False, True]
    records = await read_commit_log(place.mailbox)
    assert {part.node for record in records[-6:] for part in record.participants} == {"a", learner.name}
    for node in (a, *others):
        await node.kill()


async def test_dead_syncer_is_replaced_in_the_next_term(place: Place) -> None:
    nodes = {name: place.launch(name, settings=QUICK, steps=LONG, min_nodes=3, role="either") for name in "abc"}
    await asyncio.sleep(12.0)
    ((first, _),) = role_changes(place)
    await nodes[first].kill()
    await asyncio.sleep(TIMEOUTS.lease + 3 * TIMEOUTS.heartbeat_interval)
    (_, (second, is_syncer)) = role_changes(place)
    assert second != first and is_syncer
    assert [parse_syncer_key(key) for key in place.listed("syncer/")] == [0, 1]
    assert await aggregators_during(place, 10.0) == {second} and not await find_broken_links(place.mailbox)
    for node in nodes.values():
        await node.kill()


async def test_elected_node_publishes_and_later_trains_again(place: Place) -> None:
    settings = replace(QUICK, overlap_steps=0, quorum_size=2)
    leaving = place.launch("a", settings=settings, steps=300, min_nodes=2)
    staying = place.launch("b", settings=settings, steps=200, min_nodes=2, role="either")
    await wait_until_done([leaving, staying])
    assert role_changes(place) == [("b", True), ("b", False)] and steps_of(staying) == 200
    records = await read_commit_log(place.mailbox)
    steps = sum(part.steps for record in records for part in record.participants if part.node == "b")
    assert steps >= 2 * (200 - 1), "a commit may overwrite the first step after the pause"


async def test_dedicated_syncer_relieves_the_elected_node(place: Place) -> None:
    nodes = [
        place.launch(name, settings=QUICK, steps=LONG, min_nodes=2, role=role)
        for name, role in (("a", "both"), ("b", "either"))
    ]
    await asyncio.sleep(12.0)
    stopping = asyncio.Event()
    clock, timeouts = VirtualClock(place.loop), TIMEOUTS
    syncer = asyncio.ensure_future(
        run_syncer(place.mailbox, node="s", stopping=stopping, timeouts=timeouts, clock=clock, callbacks=[])
    )
    await asyncio.sleep(8.0)
    assert role_changes(place) == [("b", True), ("b", False)] and await aggregators_during(place, 8.0) == {"s"}
    stopping.set()
    await syncer
    await asyncio.sleep(TIMEOUTS.lease)
    assert role_changes(place)[2:] == [("b", True)] and len(place.listed("syncer/")) == 2
    for node in nodes:
        await node.kill()


async def test_new_winner_gets_time_to_start(place: Place) -> None:
    host = place.host("b")
    run = await create_test_run(host, QUICK)
    view = RunView(host)
    election = SyncerElection(host, run, view)
    claim = Claim(run.id, "c", "0c" * 8, host.new_nonce())
    await place.mailbox.put(syncer_key(4), claim.encode())
    view.update_from_listing([HeartbeatKey("a", 0, "t", 0, "0a" * 8), HeartbeatKey("c", 0, "t", 0, "0c" * 8)])
    assert not await election.check_elected()
    view.update_from_listing([HeartbeatKey("a", 1, "t", 0, "0a" * 8), HeartbeatKey("c", 1, "x", 0, "0c" * 8)])
    assert (
        await election.check_elected()
        and await election.check_elected()
        and place.listed("syncer/")[-1] == syncer_key(5)
    )


async def test_invalid_claim_costs_one_term(place: Place) -> None:
    host = place.host("b")
    run = await create_test_run(host, QUICK)
    view = RunView(host)
    await place.mailbox.put(syncer_key(0), b"junk")
    await place.mailbox.put("syncer/readme", b"junk")
    view.update_from_listing([HeartbeatKey("a", 0, "t", 0, "0a" * 8)])
    assert await SyncerElection(host, run, view).check_elected()
    assert place.listed("syncer/") == [syncer_key(0), syncer_key(1), "syncer/readme"]


async def test_no_election_without_other_nodes_or_with_a_named_syncer(place: Place) -> None:
    host, run = place.host("b"), make_run(QUICK)
    view = RunView(host)
    assert not await SyncerElection(host, run, view).check_elected()
    view.update_from_listing([HeartbeatKey("a", 0, "t", 0, "0a" * 8)])
    named = replace(run, manifest=replace(run.manifest, create_guarantee="none"))
    assert not await SyncerElection(host, named, view).check_elected() and not place.listed("syncer/")
