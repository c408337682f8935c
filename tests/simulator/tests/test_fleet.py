"""Simulated fleets."""

import random
from collections.abc import Coroutine
from dataclasses import replace
from itertools import pairwise
from statistics import fmean
from typing import Any

import pytest

from benchmarks.spot import spot_fleet
from gradientmail_core.algorithms.diloco import DiLoCo
from gradientmail_core.protocol.records import _parse_round
from tests.core.membership.parts import SETTINGS
from tests.simulator.fleet import Fleet, FleetResult, FleetRun, Schedule, draw_crashes, run_fleet
from tests.simulator.scenario import Fault, Freeze, HangTrainer, Kill, Partition, SlowTrainer
from tests.simulator.store import NetworkConditions
from tests.simulator.virtual_time import VirtualLoop, run_virtually


def draw_faults(nodes: int, seconds: float, per_hour: float, seed: int) -> Schedule:
    """Random faults of all kinds that end by themselves, on random nodes, ``per_hour`` in total."""
    rng = random.Random(f"storm {seed}")
    faults: list[Fault] = []
    at = rng.expovariate(per_hour / 3600)
    while at < seconds:
        node = rng.randrange(nodes)
        duration = rng.uniform(5.0, 45.0)
        kinds = (
            Kill(at, node, duration),
            Freeze(at, node, duration),
            Partition(at, node, duration),
            HangTrainer(at, node, duration),
            SlowTrainer(at, node, duration, 3.0),
        )
        faults.append(rng.choice(kinds))
        at += rng.expovariate(per_hour / 3600)
    return tuple(faults)


def goodput_fleet(minutes: float, seed: int, up: float = 60.0, down: float = 8.0) -> Fleet:
    """Eight nodes that crash every 60 s on average and are down for 8 s, like in Decoupled DiLoCo but scaled down."""
    seconds = 60.0 * minutes
    return Fleet(
        nodes=8,
        settings=DiLoCo(sync_every=40, fragments=4),
        seconds=seconds,
        step_seconds=0.25,
        lease=12.0,
        faults=draw_crashes(8, seconds, up, down, seed),
        seed=seed,
    )


def storm_fleet(seed: int) -> Fleet:
    """Twelve nodes for four minutes. Each has about four random faults an hour."""
    settings = DiLoCo(sync_every=60, fragments=4)
    faults = draw_faults(12, 240.0, 47.0, seed)
    return Fleet(nodes=12, settings=settings, seconds=240.0, seed=seed, jitter=0.05, faults=faults)


@pytest.mark.soak
def test_crashing_nodes_keep_training() -> None:
    result = run_fleet(goodput_fleet(minutes=4, seed=1))
    assert result.failed == 0 and result.rounds >= 0.95 * result.due_rounds
    assert 0.84 < result.goodput < 0.90
    assert 0.4 < result.merged_share < 1.0


@pytest.mark.soak
def test_warning_saves_the_training_of_spot_machines() -> None:
    warned, surprised = (run_fleet(spot_fleet(60.0, 10_000_000, warning)) for warning in (30.0, 0.0))
    assert warned.merged_share >= 0.995 and 1 - warned.merged_share < (1 - surprised.merged_share) / 2
    assert warned.repeated_steps in (0, 1) and warned.failed == surprised.failed == 0


@pytest.mark.soak
def test_storm_stops_no_rounds() -> None:
    results = [run_fleet(storm_fleet(seed)) for seed in range(2)]
    assert not any(result.failed for result in results)
    assert all(result.rounds >= 0.95 * result.due_rounds for result in results)
    assert fmean(result.participants for result in results) >= 10.5


def test_crashes_have_the_requested_rate() -> None:
    faults = draw_crashes(8, 36_000.0, 60.0, 8.0, seed=3)
    assert len(faults) == pytest.approx(8 * 36_000 / 68, rel=0.05)
    for node in range(8):
        times = [fault.at for fault in faults if isinstance(fault, Kill) and fault.node == node]
        assert all(later - earlier > 8.0 for earlier, later in pairwise(times))


def count_timers(fleet: Fleet) -> tuple[int, FleetResult]:
    """Run a fleet and return the number of its timers, a measure of its work, and the result."""
    loops: list[VirtualLoop] = []

    def start(loop: VirtualLoop) -> Coroutine[Any, Any, FleetResult]:
        loops.append(loop)
        return FleetRun(loop, fleet).run()

    result = run_virtually(start)
    return loops[0]._timer_count, result


@pytest.mark.soak
def test_cost_per_node_is_independent_of_the_number_of_nodes() -> None:
    """With more than 64 participants, their list is a separate object, which costs each node one more request."""
    settings = DiLoCo(sync_every=10, fragments=2)
    few, many = (Fleet(nodes=nodes, settings=settings, seconds=30.0, jitter=0.05, lease=12.0) for nodes in (18, 72))
    few_timers, of_few = count_timers(few)
    _parse_round.cache_clear()
    many_timers, of_many = count_timers(many)
    assert abs(of_many.rounds - of_few.rounds) <= 1 and of_many.participants > 54
    assert many_timers / 72 < 1.25 * few_timers / 18
    for kind in ("puts", "lists", "deletes"):
        assert getattr(of_many.traffic, kind) / 72 < 1.25 * getattr(of_few.traffic, kind) / 18, kind
    assert of_many.traffic.gets / 72 - of_many.rounds < 1.25 * of_few.traffic.gets / 18
    assert _parse_round.cache_info().misses < 2 * of_many.rounds


def test_traffic_counts_simulated_sizes() -> None:
    light = Fleet(nodes=2, settings=SETTINGS, seconds=60.0, step_seconds=0.5, lease=12.0)
    heavy = replace(light, parameters=1_000_000, network=NetworkConditions(latency=0.03, bandwidth=1e6))
    assert run_fleet(light).traffic.bytes_up < 1e6
    result = run_fleet(heavy)
    assert result.rounds >= 4
    fragment = 1_000_000 / 2
    assert result.traffic.bytes_up == pytest.approx(result.rounds * (4 + 4 + 4 + 4) * fragment, rel=0.25), (
        "two deltas, the new parameters and the momentum"
    )


def test_barrier_stalls_on_a_slow_connection() -> None:
    barrier = replace(SETTINGS, overlap_steps=0, fragments=1, follow=False, quorum_size=2, in_flight=1)
    slow = NetworkConditions(latency=0.03, bandwidth=1e6)
    fleet = Fleet(2, barrier, 120.0, step_seconds=0.5, lease=60.0, parameters=500_000, network=slow)
    stopped = run_fleet(fleet)
    overlapped = run_fleet(replace(fleet, settings=replace(barrier, overlap_steps=None)))
    assert stopped.utilization < 0.9 < overlapped.utilization
    assert stopped.stalled_seconds > 10.0


def test_fleet_is_reproducible() -> None:
    fleet = goodput_fleet(minutes=0.5, seed=5)
    assert run_fleet(fleet) == run_fleet(fleet)
