import asyncio

import pytest

from gradientmail_core.events import ObjectIgnored
from gradientmail_core.membership.learner_interface import FINISHED
from gradientmail_core.membership.run_view import MAX_REMEMBERED, RunView, Waker
from gradientmail_core.protocol.keys import ClaimKey, CommitHintKey, HeartbeatKey, SnapshotKey
from tests.core.membership.parts import TIMEOUTS, Place

HEARTBEAT = HeartbeatKey("b", 0, "t", 0, "0" * 16)


@pytest.fixture
def view(place: Place) -> RunView:
    """What node ``a`` sees; rounds 4 and 7 of fragments 0 and 1 are open."""
    view = RunView(place.host("a"))
    view.open_rounds.update({0: 4, 1: 7})
    return view


async def test_listing_shows_snapshots_claims_and_hints(view: RunView) -> None:
    view.update_from_listing([HEARTBEAT, SnapshotKey(4, "b"), SnapshotKey(4, "c"), ClaimKey(4, 2), CommitHintKey(1, 5)])
    assert view.nodes.live_learners() == ("b",)
    assert view.snapshot_nodes[4] == {"b", "c"} and view.claims[4] == {2}
    assert view.hinted_rounds == {1: 5} and view.hint_keys == [CommitHintKey(1, 5)]


async def test_objects_missing_from_a_listing_stay(view: RunView) -> None:
    view.update_from_listing([SnapshotKey(4, "b"), ClaimKey(4, 0), CommitHintKey(1, 5)])
    view.update_from_listing([CommitHintKey(1, 3)])
    assert view.snapshot_nodes[4] == {"b"} and view.claims[4] == {0} and view.hinted_rounds == {1: 5}


async def test_new_snapshot_is_one_sign_of_life(view: RunView) -> None:
    view.update_from_listing([HEARTBEAT])
    for _ in range(2):
        await view.host.clock.sleep(TIMEOUTS.lease - 1)
        view.update_from_listing([HEARTBEAT, SnapshotKey(4, "b")])
    assert view.nodes.live_learners() == ("b",)
    await view.host.clock.sleep(2)
    view.update_from_listing([HEARTBEAT, SnapshotKey(4, "b")])
    assert view.nodes.live_learners() == ()


async def test_merged_snapshot_is_no_second_sign_of_life(view: RunView) -> None:
    view.update_from_listing([HEARTBEAT, SnapshotKey(4, "b")])
    await view.host.clock.sleep(TIMEOUTS.lease - 1)
    view.add_snapshots(4, ["b"])
    await view.host.clock.sleep(2)
    assert view.nodes.live_learners() == ()
    view.add_snapshots(6, ["b"])
    assert view.nodes.live_learners() == ("b",)


async def test_snapshot_of_a_committed_round_is_no_sign_of_life(view: RunView) -> None:
    view.update_from_listing([HEARTBEAT])
    await view.host.clock.sleep(TIMEOUTS.lease + 1)
    view.update_from_listing([HEARTBEAT, SnapshotKey(2, "b"), SnapshotKey(5, "b")])
    assert view.nodes.live_learners() == ()
    assert view.committed_rounds(0) == [2] and view.committed_rounds(1) == [5]


async def test_refused_snapshot_does_not_replace_heartbeats(view: RunView) -> None:
    merged_at = view.host.clock.now()
    view.update_published_at(True)
    await view.host.clock.sleep(3.0)
    view.published_at = view.host.clock.now()
    view.update_published_at(False)
    assert view.published_at == merged_at


@pytest.mark.parametrize(
    ("round", "is_open"), [(2, False), (3, False), (4, True), (5, False), (6, True), (7, True), (9, True)]
)
async def test_rounds_are_open_after_the_newest_commit(view: RunView, round: int, is_open: bool) -> None:
    assert view.is_open(round) == is_open
    assert not RunView(view.host).is_open(round), "nothing is known before the run is joined"


async def test_forgotten_round_returns_if_listed_again(view: RunView) -> None:
    view.update_from_listing([SnapshotKey(2, "b"), ClaimKey(2, 0)])
    view.forget_round(2)
    assert view.committed_rounds(0) == []
    view.update_from_listing([ClaimKey(2, 0)])
    assert view.committed_rounds(0) == [2]


async def test_committed_rounds_do_not_accumulate(view: RunView) -> None:
    view.update_from_listing([SnapshotKey(2, "b"), ClaimKey(2, 0), SnapshotKey(4, "b")])
    view.update_from_listing([SnapshotKey(5, "b")])
    assert view.committed_rounds(0) == [] and view.committed_rounds(1) == [5]
    assert view.snapshot_nodes[4] == {"b"}


async def test_leaving_nodes_include_this_one(view: RunView) -> None:
    view.update_from_listing([HeartbeatKey("b", 0, "d", 0, "0" * 16), HeartbeatKey("c", 0, "t", 0, "0" * 16)])
    assert view.leaving_nodes() == {"b"}
    view.leaving = FINISHED
    assert view.leaving_nodes() == {"a", "b"}


async def test_ignored_objects_are_reported_once(place: Place, view: RunView) -> None:
    for _ in range(2):
        view.report_ignored("live/" + "x" * 500, "no key")
    assert [event for _, event in place.log] == [ObjectIgnored(("live/" + "x" * 500)[:200], "no key")]
    for number in range(MAX_REMEMBERED + 5):
        view.report_ignored(f"live/{number}", "no key")
    assert len(place.log) == MAX_REMEMBERED


async def test_listing_wakes_every_fragment(place: Place, view: RunView) -> None:
    view.wakers.update({0: Waker(), 1: Waker()})
    waits = asyncio.gather(*(waker.wait(view.host.clock, 100.0) for waker in view.wakers.values()))
    await view.host.clock.sleep(1.0)
    view.update_from_listing([])
    await waits
    assert place.loop.time() == 1.0


async def test_waker_ends_one_wait(place: Place, view: RunView) -> None:
    waker, clock = Waker(), view.host.clock
    waker.wake()
    await waker.wait(clock, 5.0)
    assert place.loop.time() == 0.0
    await waker.wait(clock, 5.0)
    assert place.loop.time() == 5.0
    place.loop.call_later(1.0, waker.wake)
    await waker.wait(clock, 5.0)
    assert place.loop.time() == 6.0


async def test_cancelled_wait_leaves_no_task(view: RunView) -> None:
    waiting = asyncio.ensure_future(Waker().wait(view.host.clock, 5.0))
    await view.host.clock.sleep(1.0)
    waiting.cancel()
    await asyncio.gather(waiting, return_exceptions=True)
    await view.host.clock.sleep(0.0)
    assert asyncio.all_tasks() == {asyncio.current_task()}
