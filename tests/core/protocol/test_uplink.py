"""Uploads are timed, and those of rounds take turns."""

import asyncio
from typing import Any

import pytest

from gradientmail_core.mailbox import MemoryMailbox
from gradientmail_core.protocol.uplink import MIN_MEASURED_BYTES, Uplink
from tests.simulator.store import SharedLink
from tests.simulator.virtual_time import VirtualClock

SPEED, BODY = 2**20, bytes(2**20)


class Store(MemoryMailbox):
    """A body takes a second. Uploads share the link, unless only each single one is limited."""

    def __init__(self, loop, latency=0.0, *, is_shared=True):
        super().__init__("link")
        self.clock, self.latency, self.is_shared = VirtualClock(loop), latency, is_shared
        self.link = SharedLink(self.clock)

    async def put(self, key, body):
        await self.clock.sleep(1000.0 if key == "hangs" else self.latency)
        await (self.link.transfer if self.is_shared else self.clock.sleep)(len(body) / SPEED)

    async def time(self, uplink, *keys):
        """Return after how many seconds each of these uploads has arrived."""
        started_at = self.clock.now()

        async def upload(key):
            await uplink.upload_in_turn(self, self.clock, key, BODY)
            return self.clock.now() - started_at

        return await asyncio.gather(*map(upload, keys))


async def test_first_uploads_arrive_sooner_and_the_last_no_later(loop):
    first, *_, last = await Store(loop).time(Uplink(SPEED, is_measured=True), *"abcd")
    assert first < 1.5 and last == pytest.approx(4.0)


async def test_no_upload_waits_before_the_speed_is_measured(loop):
    assert await Store(loop, is_shared=False).time(Uplink(), *"ab") == pytest.approx([1.0, 1.0])


async def test_upload_that_hangs_holds_up_no_other(loop):
    assert (await Store(loop).time(Uplink(SPEED, is_measured=True), "hangs", "b"))[1] < 2.0


async def test_turn_ends_with_its_upload_if_the_link_has_become_faster(loop):
    assert await Store(loop).time(Uplink(SPEED / 1000, is_measured=True), *"ab") == pytest.approx([1.0, 2.0])


async def test_cancelled_uploads_give_their_turns_back(loop):
    store, uplink = Store(loop), Uplink(SPEED / 1000, is_measured=True)
    cancelled = asyncio.ensure_future(store.time(uplink, "hangs", "waits"))
    await store.clock.sleep(1.0)
    cancelled.cancel()
    assert await store.time(uplink, "c") == pytest.approx([1.0])


async def test_uploads_become_parallel_if_that_is_faster(loop):
    store, uplink = Store(loop, is_shared=False), Uplink(SPEED, is_measured=True)
    queues = [max(await store.time(uplink, *"a" * 16)) for _ in range(10)]
    assert queues[0] > 8.0 and queues[-1] < 16 / 3


@pytest.mark.parametrize(("latency", "measured", "share"), [(0.0, 0.0, 1.0), (1.0, 1.0, 0.5), (0.0, 50.0, 0.4)])
async def test_latency_leaves_the_link_to_others(loop, latency, measured, share):
    uplink = Uplink()
    for seconds in (100.0, measured, measured):
        uplink.record_latency(seconds)
    await Store(loop, latency).time(uplink, "a")
    assert uplink.busy_share == pytest.approx(share)


def test_speed_is_averaged_over_large_uploads() -> None:
    uploader = Uplink()
    uploader.record_speed(MIN_MEASURED_BYTES - 1, 1.0)
    uploader.record_speed(10**9, 0.0)
    assert uploader.bytes_per_second is None
    uploader.record_speed(10**6, 1.0)
    assert uploader.bytes_per_second == 1e6
    uploader.record_speed(2 * 10**6, 1.0)
    assert uploader.bytes_per_second == pytest.approx(1e6 / (0.7 + 0.3 / 2))


@pytest.mark.parametrize("parallel", [1, 3])
async def test_upload_measures_speed(loop: Any, parallel: int) -> None:
    uploader, clock = Uplink(), VirtualClock(loop)

    class Slow(MemoryMailbox):
        async def put(self, key: str, body: Any) -> None:
            await clock.sleep(2.0)
            await super().put(key, body)

    await asyncio.gather(*(uploader.upload(Slow("slow"), clock, "blobs/x", bytes(2**20)) for _ in range(parallel)))
    assert uploader.bytes_per_second == pytest.approx(parallel * 2**19)
