"""The last rounds of a large model end, although they take much longer together than any time limit."""

import asyncio
from collections import defaultdict
from collections.abc import Callable
from dataclasses import replace

import pytest

from gradientmail_core.events import RoundCommitted, RoundTakenOver
from gradientmail_core.node.rounds import merge_queue
from gradientmail_core.node.rounds.merge_queue import MergeQueue
from gradientmail_core.tensors.schema import FragmentLayout, Piece
from tests.core.membership.parts import SETTINGS, TIMEOUTS, Place
from tests.simulator.virtual_time import VirtualClock


@pytest.mark.parametrize(
    ("size", "committed_at", "overdue_at"),
    [(2**26, 90.0, 110.0), (2**26, 125.0, 135.0), (2**26, 1e6, 170.0), (1000, 125.0, 110.0)],
)
def test_round_waits_for_its_turn_but_not_forever(size: int, committed_at: float, overdue_at: float) -> None:
    queue = MergeQueue([FragmentLayout(index, (Piece("w", (size,), 0),)) for index in range(8)])
    queue.record_commit("a", committed_at)
    assert queue.overdue_at("a", 100.0, 10.0) == overdue_at
    assert queue.overdue_at("b", 100.0, 10.0) == 110.0


async def test_slow_nodes_merge_each_last_round_once(place: Place, monkeypatch: pytest.MonkeyPatch) -> None:
    threads = defaultdict[VirtualClock, asyncio.Lock](asyncio.Lock)

    async def compute_slowly(clock: VirtualClock, work: Callable[[], object]) -> object:
        async with threads[clock]:
            await clock.sleep(TIMEOUTS.lease / 3 if "._merge." in repr(work) else 0.0)
            return work()

    monkeypatch.setattr(VirtualClock, "compute", compute_slowly)
    monkeypatch.setattr(merge_queue, "MAX_MERGING_ELEMENTS", 1)
    settings = replace(SETTINGS, sync_every=80, fragments=8, in_flight=8, quorum_size=2)
    a, b = (place.launch(name, settings=settings, steps=35, min_nodes=2) for name in "ab")
    assert a.task is not None and b.task is not None
    await asyncio.gather(a.task, b.task)
    assert not place.events(RoundTakenOver)
    assert {commit.participants for commit in place.events(RoundCommitted)} == {("a", "b")}
    assert all((a.model.values[name] == values).all() for name, values in b.model.values.items())


async def test_queued_round_asks_again_for_a_snapshot_that_took_too_long(place, monkeypatch):
    threads = defaultdict(asyncio.Lock)

    async def compute_slowly(clock, work):
        name = getattr(work, "func", work).__qualname__
        async with threads[clock]:
            await clock.sleep(TIMEOUTS.lease / 3 * ("._merge." in name or name == "encode_snapshot"))
            return work()

    monkeypatch.setattr(VirtualClock, "compute", compute_slowly)
    monkeypatch.setattr(merge_queue, "MAX_MERGING_ELEMENTS", 1)
    settings = replace(SETTINGS, sync_every=80, fragments=8, in_flight=8, quorum_size=2)
    a, b = (place.launch(name, settings=settings, steps=35, min_nodes=2) for name in "ab")
    await asyncio.wait_for(asyncio.gather(a.task, b.task), 300)
    assert {one.fragment for one in place.events(RoundCommitted) if "a" in one.participants} == {*range(8)}


def test_merge_time_is_shared_by_the_fragments_and_ignores_accidents():
    small, large = (FragmentLayout(index, (Piece("w", (size,), 0),)) for index, size in enumerate((100, 300)))
    queue = MergeQueue([small, large])
    for busy_seconds in (30.0, 60.0):
        queue.record_commit("a", 0.0, busy_seconds)
    assert queue.work_seconds == 0.0, "the first merge says little"
    for busy_seconds in (61.0, 64.0, 65.0, 124.0):
        queue.record_commit("a", 0.0, busy_seconds)
    assert queue.work_seconds == 4.0
    for busy_seconds in (126.0, 132.0, 134.0, 140.0):
        queue.record_commit("a", 0.0, busy_seconds)
    assert queue.work_seconds == 8.0
