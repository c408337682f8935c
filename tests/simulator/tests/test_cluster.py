"""Fault injection."""

import asyncio
from typing import Any

import numpy as np
import pytest

from tests.core.membership.parts import SETTINGS
from tests.simulator.fleet import Fleet, FleetRun
from tests.simulator.scenario import (
    Freeze,
    HangTrainer,
    Kill,
    KillDuringCommit,
    Outage,
    Partition,
    PoisonModel,
    SlowTrainer,
    WriteGarbage,
)
from tests.simulator.virtual_time import VirtualLoop


@pytest.fixture
def cluster(loop: VirtualLoop) -> FleetRun:
    """Two nodes that have trained for five seconds."""

    async def start() -> FleetRun:
        cluster = FleetRun(loop, Fleet(nodes=2, settings=SETTINGS, seconds=1e6, step_seconds=0.1, lease=12.0))
        cluster.launch(0)
        cluster.launch(1)
        await asyncio.sleep(5.0)
        return cluster

    return loop.run_until_complete(start())


async def inject(cluster: FleetRun, fault: Any, seconds: float = 1.0) -> "asyncio.Task[None]":
    """Inject a fault and return after ``seconds``. The task ends with the fault."""
    injection = asyncio.ensure_future(cluster.inject_fault(fault))
    await asyncio.sleep(seconds)
    return injection


async def test_killed_node_restarts(cluster: FleetRun) -> None:
    first = cluster.nodes[1]
    injection = await inject(cluster, Kill(0.0, 1, 4.0))
    assert cluster.live_nodes() == [cluster.nodes[0]]
    await injection
    assert cluster.nodes[1] is not first and len(cluster.live_nodes()) == 2 and cluster.process_count == 3
    await (await inject(cluster, Kill(0.0, 1, None)))
    assert cluster.live_nodes() == [cluster.nodes[0]]


async def test_outages_and_partitions_end(cluster: FleetRun) -> None:
    injection = await inject(cluster, Partition(0.0, 1, 3.0))
    assert cluster.stores[0].is_online and not cluster.stores[1].is_online
    await injection
    injection = await inject(cluster, Outage(0.0, 3.0))
    assert not cluster.stores[0].is_online and not cluster.stores[1].is_online
    await injection
    assert cluster.stores[0].is_online and cluster.stores[1].is_online


async def test_frozen_hung_and_slow_nodes_train_less(cluster: FleetRun) -> None:
    for fault in (Freeze(0.0, 0, 5.0), HangTrainer(0.0, 0, 5.0), SlowTrainer(0.0, 0, 5.0, 4.0)):
        before = [cluster.nodes[number].trained_seconds for number in (0, 1)]
        steps = cluster.nodes[0].learner.state.local_step  # type: ignore[union-attr]  # it trains
        await (await inject(cluster, fault))
        took = cluster.nodes[0].learner.state.local_step - steps  # type: ignore[union-attr]  # it trains
        assert took < 25 < 40 < (cluster.nodes[1].trained_seconds - before[1]) * 10, fault
        await asyncio.sleep(1.0)
    steps = cluster.nodes[0].learner.state.local_step  # type: ignore[union-attr]  # it trains
    await asyncio.sleep(5.0)
    assert cluster.nodes[0].learner.state.local_step - steps > 45  # type: ignore[union-attr]  # it trains


async def test_poisoned_model_recovers_from_the_commit(cluster: FleetRun) -> None:
    await (await inject(cluster, PoisonModel(0.0, 1, float("nan")), 0.01))
    assert all(np.isnan(values).all() for values in cluster.nodes[1].model.values.values())
    await asyncio.sleep(15.0)
    assert all(np.isfinite(values).all() for values in cluster.nodes[1].model.values.values())


async def test_node_is_killed_during_its_commit(cluster: FleetRun) -> None:
    first = dict(cluster.nodes)
    for number in (0, 1):
        await (await inject(cluster, KillDuringCommit(0.0, number, 0.1), 0.01))
    await asyncio.sleep(20.0)
    assert any(cluster.nodes[number] is not first[number] for number in (0, 1))


async def test_garbage_and_replays_are_written(cluster: FleetRun) -> None:
    for kind in ("snapshot", "commit", "hint", "heartbeat", "unrelated", "creation"):
        await (await inject(cluster, WriteGarbage(0.0, kind, 900), 0.01))
    listed = [entry.key async for entry in cluster.shared.list("")]
    assert {"live/deltas/readme-900.txt", "live/deltas/0000000900/node-0"} <= set(listed)
    await cluster.shared.delete("live/deltas/0000000900/node-0")
    await cluster.shared.put("live/deltas/0000000800/node-1", b"one")
    await (await inject(cluster, WriteGarbage(0.0, "replay", 0), 0.01))
    assert await cluster.shared.get("live/deltas/0000000802/node-1") == b"one"
