"""Following a round: when to ask for the commit, and when to aggregate the round in its aggregator's place."""

import asyncio
from dataclasses import replace

import pytest

from gradientmail_core.algorithms.diloco import DiLoCo
from gradientmail_core.events import RoundTakenOver
from gradientmail_core.mailbox import MeteredMailbox
from gradientmail_core.membership.aggregator_election import rendezvous_order
from gradientmail_core.membership.learner_interface import FINISHED
from gradientmail_core.node.rounds.round_polling import snapshots_due_at
from gradientmail_core.node.rounds.straggler_grace import FIRST_GRACE_SECONDS
from gradientmail_core.node.rounds.takeover_timeout import overdue_after
from gradientmail_core.protocol.keys import ClaimKey, CommitHintKey, SnapshotKey
from gradientmail_core.protocol.records import Claim, Estimates
from tests.core.membership.parts import SETTINGS, TIMEOUTS, Bench, Place, commit_next_round
from tests.simulator.virtual_time import VirtualLoop


@pytest.fixture
def metered(place: Place) -> MeteredMailbox:
    """The mailbox of node ``b``."""
    return MeteredMailbox(place.mailbox)


async def create_follower(place: Place, metered: MeteredMailbox, settings: DiLoCo = SETTINGS) -> Bench:
    """Return node ``b``, which follows node ``a``."""
    bench = await Bench.create(place, "b", settings, metered)
    bench.see_heartbeats("a", "b")
    return bench


@pytest.fixture
def bench(loop: VirtualLoop, place: Place, metered: MeteredMailbox) -> Bench:
    """Node ``b``, which follows node ``a``."""
    return loop.run_until_complete(create_follower(place, metered))


def expect_commit_in(bench: Bench, seconds: float) -> None:
    bench.state.latest = replace(
        bench.latest,
        committed_at=bench.host.clock.now(),
        expected_interval=seconds,
        estimates=Estimates(step_seconds=0.1, quorum_seconds=0.1, commit_seconds=0.1),
    )


async def send_heartbeats(bench: Bench, *nodes: str) -> None:
    for number in range(1, 1000):
        bench.see_heartbeats(*nodes, number=number)
        await bench.host.clock.sleep(TIMEOUTS.heartbeat_interval)


def takeover_reasons(bench: Bench) -> list[str]:
    return [event.reason for event in bench.place.events(RoundTakenOver)]


# -- asking for the commit ---------------------------------------------------------------------------------


async def test_no_request_before_commit_is_expected(bench: Bench, metered: MeteredMailbox) -> None:
    expect_commit_in(bench, 10.0)
    before = metered.usage
    await bench.run_for(9.9)
    assert metered.usage == before


@pytest.mark.parametrize("late", [0.0, 0.3, 2.0])
async def test_commit_is_found_soon_with_few_requests(bench: Bench, metered: MeteredMailbox, late: float) -> None:
    expect_commit_in(bench, 10.0)
    before = metered.usage
    following = asyncio.ensure_future(bench.run_until_commit(within=20.0))
    await asyncio.sleep(9.99 + late)
    commit = await bench.commit_as("a", aggregator="a")
    await following
    assert bench.latest.digest == commit.digest
    assert bench.place.loop.time() <= 10.0 + 2 * late + 0.5
    assert metered.usage.since(before).requests <= 10


async def test_late_commit_is_polled_less_and_less(bench: Bench, metered: MeteredMailbox) -> None:
    expect_commit_in(bench, 0.4)
    before = metered.usage
    await bench.run_for(4.0)
    assert metered.usage.since(before).requests <= 18  # a poll every 0.1 s makes 38


async def test_late_commit_is_polled_often_after_publishing(bench: Bench, metered: MeteredMailbox) -> None:
    expect_commit_in(bench, 0.4)
    following = asyncio.ensure_future(bench.fragment.run())
    await asyncio.sleep(8.0)
    before = metered.usage
    await asyncio.sleep(0.5)
    assert metered.usage.since(before).requests <= 2
    before = metered.usage
    bench.publish()
    await asyncio.sleep(0.5)
    assert metered.usage.since(before).requests >= 4
    following.cancel()
    await asyncio.gather(following, return_exceptions=True)


async def test_hint_is_followed_at_once(bench: Bench) -> None:
    expect_commit_in(bench, 100.0)
    commit = await bench.commit_as("a")
    following = asyncio.ensure_future(bench.run_until_commit(within=5.0))
    await asyncio.sleep(1.0)
    bench.run_view.update_from_listing([CommitHintKey(0, 2)])
    await following
    assert bench.latest.digest == commit.digest
    assert bench.place.loop.time() < 1.1


async def test_follower_catches_up_several_commits(bench: Bench) -> None:
    latest = bench.latest
    for fill in (1.0, 2.0, 3.0):
        latest = await commit_next_round(bench.others["a"], bench.run, latest, fill, aggregator="a")
    bench.run_view.update_from_listing([CommitHintKey(0, 6)])
    await bench.run_until_commit(versions=3, within=1.0)
    assert bench.latest.version == 3 and (bench.state.parameters == 3.0).all()


# -- publishing early --------------------------------------------------------------------------------------


async def test_slow_node_publishes_one_upload_early(bench: Bench) -> None:
    expect_commit_in(bench, 10.0)
    bench.state.upload_seconds = 3.0
    await bench.run_for(6.9)
    assert bench.early_requests == []
    await bench.run_for(0.2)
    assert set(bench.early_requests) == {True}


@pytest.mark.parametrize("follow", [False, None])
async def test_no_early_request_if_off_or_published(place: Place, metered: MeteredMailbox, follow: bool | None) -> None:
    bench = await create_follower(place, metered, replace(SETTINGS, follow=follow))
    expect_commit_in(bench, 3.0)
    if follow is None:
        bench.publish()
    await bench.run_for(3.5)
    assert bench.early_requests == []


async def test_node_follows_two_others(place: Place, metered: MeteredMailbox) -> None:
    bench = await create_follower(place, metered, replace(SETTINGS, follow=2))
    bench.see_heartbeats("a", "b", "c", "d")
    expect_commit_in(bench, 5.0)
    due_in = snapshots_due_at(bench.latest, None) - bench.host.clock.now()
    before = metered.usage
    await bench.run_for(due_in - 0.1)
    assert metered.usage == before
    await bench.publish_as("c")
    await bench.run_for(0.7)
    assert bench.early_requests == [] and metered.usage.since(before).lists > 0
    await bench.publish_as("d")
    await bench.run_for(2.0)
    assert set(bench.early_requests) == {True} and metered.usage.since(before).lists <= 5


@pytest.mark.parametrize("gone", ["left", "crashed"])
async def test_node_follows_no_node_that_is_gone(place: Place, metered: MeteredMailbox, gone: str) -> None:
    bench = await create_follower(place, metered, replace(SETTINGS, follow=2))
    bench.see_heartbeats("a", "b", "c", "d")
    expect_commit_in(bench, 10 * TIMEOUTS.lease)
    bench.run_view.add_snapshots(bench.state.round.number, ["d"])
    if gone == "left":
        bench.see_heartbeats("d", state="x", number=1)
    heartbeats = asyncio.ensure_future(send_heartbeats(bench, "a", "b", "c", "e"))
    await bench.run_for(TIMEOUTS.lease + 0.1)
    bench.run_view.add_snapshots(bench.state.round.number, ["c"])
    await bench.run_for(1.0)
    assert bench.early_requests == []
    bench.run_view.add_snapshots(bench.state.round.number, ["e"])
    await bench.run_for(1.0)
    assert set(bench.early_requests) == {True}
    heartbeats.cancel()


async def test_node_publishes_early_for_leaving_node(place: Place, metered: MeteredMailbox) -> None:
    bench = await create_follower(place, metered, replace(SETTINGS, follow=False))
    bench.see_heartbeats("a", "b", "c")
    expect_commit_in(bench, 10 * TIMEOUTS.lease)
    await bench.run_for(1.0)
    bench.see_heartbeats("c", state="d", number=1)
    assert bench.early_requests == [], "its last snapshot belongs to another round"
    bench.run_view.add_snapshots(bench.state.round.number, ["c"])
    await bench.run_for(2 * TIMEOUTS.heartbeat_interval)
    assert set(bench.early_requests) == {True}


# -- taking over -------------------------------------------------------------------------------------------


async def test_round_is_taken_over_when_aggregator_left(bench: Bench) -> None:
    bench.publish()
    bench.see_heartbeats("a", state="x", number=1)
    await bench.run_until_commit(within=2.0)
    assert bench.latest.record is not None and bench.latest.record.node == "b"
    assert takeover_reasons(bench) == ["it left"]
    assert bench.latest.next_aggregator == "b"


async def test_silent_aggregator_is_replaced_after_lease_timeout(bench: Bench) -> None:
    bench.publish()
    heartbeats = asyncio.ensure_future(send_heartbeats(bench, "b"))
    await bench.run_until_commit(within=TIMEOUTS.lease + 5.0)
    heartbeats.cancel()
    assert bench.place.loop.time() >= TIMEOUTS.lease
    assert takeover_reasons(bench) == ["no sign of life"]


async def test_idle_aggregator_is_replaced_when_round_is_overdue(bench: Bench) -> None:
    expect_commit_in(bench, 2.0)
    bench.publish()
    heartbeats = asyncio.ensure_future(send_heartbeats(bench, "a", "b"))
    overdue_seconds = overdue_after(bench.latest, TIMEOUTS.lease)
    await bench.run_until_commit(within=overdue_seconds + FIRST_GRACE_SECONDS + 3.0)
    heartbeats.cancel()
    assert overdue_seconds <= bench.place.loop.time()
    assert takeover_reasons(bench) == ["the round is overdue"]


async def test_round_without_quorum_is_not_overdue(place: Place, metered: MeteredMailbox) -> None:
    bench = await create_follower(place, metered, replace(SETTINGS, quorum_size=2))
    expect_commit_in(bench, 2.0)
    bench.publish()
    heartbeats = asyncio.ensure_future(send_heartbeats(bench, "a", "b"))
    await bench.run_for(5 * TIMEOUTS.lease)
    heartbeats.cancel()
    assert takeover_reasons(bench) == []


@pytest.mark.parametrize("is_first", [True, False])
async def test_candidates_wait_their_turn(bench: Bench, is_first: bool) -> None:
    other = next(
        name
        for name in map("n{}".format, range(50))
        if (rendezvous_order(bench.run.id, 0, ("b", name))[0] == "b") == is_first
    )
    bench.see_heartbeats("b", other, number=1)
    bench.publish()
    bench.see_heartbeats("a", state="x", number=2)
    await bench.run_for(0.9)
    assert bool(takeover_reasons(bench)) == is_first
    if not is_first:
        await bench.run_for(0.2)
        assert takeover_reasons(bench) == ["it left"]


async def test_leaving_node_without_snapshot_takes_nothing_over(bench: Bench) -> None:
    bench.run_view.leaving = FINISHED
    bench.see_heartbeats("a", state="x", number=1)
    await bench.run_for(60.0)
    assert takeover_reasons(bench) == []


# -- claims ------------------------------------------------------------------------------------------------


async def claim_round(bench: Bench, node: str, incarnation: str = "0c") -> None:
    claim = Claim(bench.run.id, node, incarnation, "0f")
    await bench.place.mailbox.create(ClaimKey(bench.state.round.number, 0).path, claim.encode())


async def test_valid_claim_is_respected_with_few_requests(bench: Bench, metered: MeteredMailbox) -> None:
    await claim_round(bench, "c")
    bench.publish()
    bench.see_heartbeats("a", state="x", number=1)
    heartbeats = asyncio.ensure_future(send_heartbeats(bench, "b", "c"))
    before = metered.usage
    await bench.run_for(60.0)
    heartbeats.cancel()
    assert takeover_reasons(bench) == []
    assert metered.usage.since(before).requests < 4 * 60


async def test_claim_expires_with_its_node(bench: Bench) -> None:
    await claim_round(bench, "c")
    bench.publish()
    bench.see_heartbeats("c")
    bench.see_heartbeats("a", state="x", number=1)
    heartbeats = asyncio.ensure_future(send_heartbeats(bench, "b"))
    await bench.run_until_commit(within=TIMEOUTS.lease + 5.0)
    heartbeats.cancel()
    assert bench.place.loop.time() >= TIMEOUTS.lease - 1
    assert ClaimKey(2, 1).path not in bench.place.listed("live/claims/"), "it is deleted with the round"
    assert bench.latest.record is not None and bench.latest.record.node == "b"


@pytest.mark.parametrize("invalid", ["garbage", "another run", "earlier process"])
async def test_invalid_claims_are_ignored(bench: Bench, invalid: str) -> None:
    key = ClaimKey(bench.state.round.number, 0).path
    match invalid:
        case "garbage":
            await bench.place.mailbox.create(key, b"garbage")
        case "another run":
            await bench.place.mailbox.create(key, Claim("ff", "c", "0c", "0f").encode())
        case _:
            await claim_round(bench, "b", incarnation="dead")
    bench.publish()
    bench.see_heartbeats("a", state="x", number=1)
    await bench.run_until_commit(within=2.0)
    assert takeover_reasons(bench) == ["it left"]


async def test_existing_commit_ends_takeover(bench: Bench) -> None:
    expect_commit_in(bench, 100.0)
    commit = await bench.commit_as("a", aggregator="c")
    bench.publish()
    bench.see_heartbeats("a", state="x", number=1)
    bench.see_heartbeats("c")
    await bench.run_until_commit(within=2.0)
    assert bench.latest.digest == commit.digest
    assert takeover_reasons(bench) == []


async def test_slow_aggregator_adopts_takeover(bench: Bench) -> None:
    slow = Bench(bench.place, bench.place.host("a"), bench.run, bench.loaded)
    for each in (bench, slow):
        each.see_heartbeats("a", "b")
    bench.publish()
    bench.see_heartbeats("a", state="x", number=1)
    await bench.run_until_commit()
    slow.publish()
    await slow.run_until_commit()
    assert slow.latest.digest == bench.latest.digest
    assert (slow.state.parameters == bench.state.parameters).all()
    assert SnapshotKey(2, "b").path not in bench.place.listed("live/deltas/")
