"""A node with a slow connection keeps taking part in the merges of a small model."""

import asyncio
import math
from collections import Counter

import pytest

from gradientmail_core import DiLoCo
from gradientmail_core.events import RoundCommitted
from gradientmail_core.protocol.slow_link import SlowLink
from gradientmail_core.tools.sim.node import ToyModel, wait_until_done
from gradientmail_core.tools.sim.store import NetworkConditions, SimulatedStore
from tests.core.diloco.jobs import Cluster


def find_speed(*transfers, latency=0.01):
    link = SlowLink()
    for size, seconds in transfers:
        link = link.after_transfer(size, seconds, latency)
    return link.bytes_per_second


def test_two_slow_transfers_give_the_speed():
    assert find_speed((1e5, 2), (1e5, 4)) == 5e4


def test_hiccups_records_and_distant_stores_are_no_slow_link():
    assert find_speed((1e5, 5), (1e5, 0.01), (1e5, 5)) == math.inf
    assert find_speed((1e3, 5), (1e3, 5)) == math.inf
    assert find_speed((1e5, 1), (1e5, 1), latency=0.4) == math.inf


def test_quick_transfer_raises_the_speed_only_to_its_own():
    assert find_speed((1e6, 1), (1e6, 1), (2e4, 0.1)) == 1e6
    assert find_speed((1e6, 1), (1e6, 1), (1e6, 0.01)) == 1e8


@pytest.mark.parametrize("is_upload_fast", [False, True])
@pytest.mark.parametrize("delay", [0, 6])
async def test_machine_with_the_mailbox_does_not_merge_alone(loop, monkeypatch, delay, is_upload_fast):
    """All parameters would take the second machine over two steps to download."""
    if is_upload_fast:
        send = SimulatedStore._send_write
        monkeypatch.setattr(SimulatedStore, "_send_write", lambda store, size: send(store, size // 100))
    cluster = Cluster(loop, 120, DiLoCo())
    nodes = []
    for name, bandwidth in (("a", 1e9), ("b", 15e3)):
        nodes.append(cluster.start(name, 5.0, model=ToyModel(8, 6000), has_free_requests=True))
        cluster.stores[name].network = NetworkConditions(latency=0.003, bandwidth=bandwidth)
        await asyncio.sleep(delay)
    await wait_until_done(nodes)

    events = (event for node in nodes for _, event in node.events)
    merges = Counter(len(event.participants) for event in events if isinstance(event, RoundCommitted))
    assert cluster.steps == list(range(120))
    assert merges[2] >= 35 and merges[1] <= 12
