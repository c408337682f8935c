import asyncio
import threading
from collections.abc import Collection, Mapping
from dataclasses import replace

import numpy as np
import pytest

from gradientmail_core.events import HandoverSkipped
from gradientmail_core.mailbox import DirectoryMailbox
from gradientmail_core.membership.optimizer_handover import HandoverWriter, take_handover
from gradientmail_core.membership.run import Host
from gradientmail_core.protocol.saved_state import SavedState
from gradientmail_core.utils.clock import DeadlineExceeded, SystemClock
from tests.core.membership.parts import Place
from tests.simulator.store import NetworkConditions, SimulatedStore

RUN = "5a" * 16
POSITION = {"data_order": 3}
SIZE = 100_000


class Optimizer:
    """Keeps an array for each of eight parameters, whose values are ``step``."""

    step = 1.0

    def optimizer_bytes(self) -> Mapping[str, int]:
        return {f"layer.{number}": SIZE for number in range(8)}

    def read_optimizer(self, names: Collection[str]) -> SavedState:
        arrays = {name: np.full(SIZE // 4, self.step, np.float32) for name in names}
        return SavedState(arrays, dict.fromkeys(names, "Adam"))

    def write_optimizer(self, state: SavedState) -> bool:
        return True


def slow_host(place: Place, node: str) -> Host:
    """A host that needs 4 seconds to upload the state of a parameter, and knows it."""
    host = place.host(node)
    network = NetworkConditions(latency=0.01, bandwidth=SIZE / 4)
    host.uploader.measured_speed = network.bandwidth
    return replace(host, mailbox=SimulatedStore(place.mailbox, host.clock, 0, network))


def make_writer(host: Host, optimizer: Optimizer | None = None) -> HandoverWriter:
    """A writer with a part for each parameter."""
    return HandoverWriter(host, RUN, optimizer, part_bytes=SIZE)


async def test_one_node_continues_from_a_handover(place: Place) -> None:
    writer = make_writer(place.host("old"), Optimizer())
    await writer.begin(700, POSITION)
    await writer.save_optimizer()
    taken = await asyncio.gather(*(take_handover(place.host(f"new-{number}"), RUN) for number in range(4)))
    [found] = [one for one in taken if one is not None]
    assert (found.node, found.step, found.position) == ("old", 700, POSITION)
    assert found.optimizer is not None and len(found.optimizer.arrays) == 8
    assert not place.listed("handovers/")


async def test_own_handover_comes_first_then_the_newest(place: Place) -> None:
    for node, step in (("a", 10), ("b", 30), ("c", 20)):
        await make_writer(place.host(node)).begin(step, POSITION)
    order = [await take_handover(place.host(node), RUN) for node in ("a", "x", "y", "z")]
    assert [one.node if one is not None else None for one in order] == ["a", "b", "c", None]


async def test_machine_may_disappear_at_any_moment(place: Place) -> None:
    for seconds in (5.0, 13.0, 21.0):
        host = slow_host(place, "old")
        writer = make_writer(host, Optimizer())
        await writer.begin(700, POSITION)
        with pytest.raises(DeadlineExceeded):
            await host.clock.within(seconds, writer.save_optimizer())
        found = await take_handover(place.host("new"), RUN)
        assert found is not None and found.position == POSITION
        saved = len(found.optimizer.arrays) if found.optimizer is not None else 0
        assert saved == pytest.approx(seconds / 4, abs=3), "what has arrived counts"


async def test_large_state_is_kept_up_to_date(place: Place) -> None:
    host, optimizer = slow_host(place, "old"), Optimizer()
    writer = make_writer(host, optimizer)
    updates = asyncio.ensure_future(writer.keep_up_to_date(25.0))
    await host.clock.sleep(1100)
    optimizer.step = 2.0
    await host.clock.sleep(200)
    assert len(place.listed("handovers/")) <= 9, "replaced parts are deleted"
    updates.cancel()
    await writer.begin(700, POSITION)
    found = await take_handover(place.host("new"), RUN)
    assert found is not None and found.optimizer is not None
    assert {float(array[0]) for array in found.optimizer.arrays.values()} == {1.0, 2.0}
    assert len(found.optimizer.arrays) == 8


async def test_small_state_is_not_uploaded_before(place: Place) -> None:
    host = slow_host(place, "old")
    host.uploader.measured_speed = 1e6
    updates = asyncio.ensure_future(make_writer(host, Optimizer()).keep_up_to_date(25.0))
    await host.clock.sleep(2000)
    updates.cancel()
    assert not place.listed("handovers/")


async def test_damaged_handover_is_skipped(place: Place) -> None:
    await make_writer(place.host("old")).begin(700, POSITION)
    [key] = place.listed("handovers/")
    await place.mailbox.put(key, b"junk")
    await make_writer(place.host("older")).begin(600, POSITION)
    found = await take_handover(place.host("new"), RUN)
    assert found is not None and found.node == "older"
    assert [event.predecessor for event in place.events(HandoverSkipped)] == ["old"]


def test_merges_are_computed_while_the_handover_waits_for_the_device(place: Place, tmp_path) -> None:
    is_reading = threading.Event()
    has_merged = threading.Event()
    clock = SystemClock()
    host = replace(place.host("old"), clock=clock, mailbox=DirectoryMailbox(tmp_path))

    class OnBusyDevice(Optimizer):
        def read_optimizer(self, names: Collection[str]) -> SavedState:
            is_reading.set()
            assert has_merged.wait(30)
            return super().read_optimizer(names)

    async def merge() -> None:
        await asyncio.to_thread(is_reading.wait, 30)
        await clock.compute(has_merged.set)

    async def save_and_merge() -> None:
        writer = HandoverWriter(host, RUN, OnBusyDevice())
        await writer.begin(700, POSITION)
        await asyncio.gather(writer.save_optimizer(), merge())
        await host.mailbox.close()

    asyncio.run(save_and_merge())
    clock.close()
