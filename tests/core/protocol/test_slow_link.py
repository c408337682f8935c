"""A node with a slow connection takes part in the merges, although the mailbox is on the other machine."""

import asyncio
import math
from collections import Counter

import pytest

from gradientmail_core import DiLoCo
from gradientmail_core.events import RoundCommitted, RunJoined
from gradientmail_core.protocol.slow_link import SlowLink
from tests.core.node.jobs import Cluster
from tests.simulator.node import ToyModel, wait_until_done
from tests.simulator.store import NetworkConditions, SimulatedStore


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


async def train_pair(loop, steps, step_seconds, bandwidth, delay, settings=None):
    """Return the two nodes of a finished job with 48,000 parameters, which take 12 kB in two bits."""
    cluster = Cluster(loop, steps, settings or DiLoCo())
    nodes = []
    for name, own_bandwidth in (("a", 1e9), ("b", bandwidth)):
        nodes.append(cluster.start(name, step_seconds, model=ToyModel(8, 6000), has_free_requests=True))
        cluster.stores[name].network = NetworkConditions(latency=0.003, bandwidth=own_bandwidth)
        await asyncio.sleep(delay)
    await wait_until_done(nodes)
    assert cluster.steps == list(range(steps))
    return nodes


def count_merges(nodes):
    """Return how many merges had one node, and how many had both, since the second one has joined."""
    events = (event for node in nodes for at, event in node.events if at > nodes[1].started_at)
    merges = Counter(len(event.participants) for event in events if isinstance(event, RoundCommitted))
    return merges[1], merges[2]


@pytest.mark.parametrize("is_upload_fast", [False, True])
@pytest.mark.parametrize("delay", [0, 6])
async def test_small_model_is_sent_in_few_bits(loop, monkeypatch, delay, is_upload_fast):
    """All parameters would take the second machine over two steps to download."""
    if is_upload_fast:
        send = SimulatedStore._send_write
        monkeypatch.setattr(SimulatedStore, "_send_write", lambda store, size: send(store, size // 100))

    alone, together = count_merges(await train_pair(loop, 120, 5.0, 15e3, delay))

    assert together >= 35 and alone <= 4


async def test_merge_waits_for_transfers_of_several_steps(loop):
    settings = DiLoCo(delta_codec="INT2")

    alone, together = count_merges(await train_pair(loop, 300, 1.0, 6e3, 0, settings))

    assert together >= 15 and alone <= 4


async def test_late_node_begins_from_recent_weights(loop):
    """Its first download takes 16 steps."""
    _, late = await train_pair(loop, 200, 1.0, 12e3, 10.5)

    joined_at, joined = next((at, event) for at, event in late.events if isinstance(event, RunJoined))
    assert 26 < joined_at < 80
    assert joined_at - joined.step < 12
