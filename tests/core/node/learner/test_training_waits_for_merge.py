"""Without settings, nodes of small models wait a moment for merges, but never for long."""

import asyncio

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gradientmail_core.algorithms.diloco import DiLoCo
from gradientmail_core.node.learner.training_waits_for_merge import WaitingState, end_wait, start_wait
from tests.core.membership.parts import Place
from tests.simulator.node import SimulatedNode, wait_until_done
from tests.simulator.stored_run import read_commit_log

DEFAULT = DiLoCo()


def measure_waits(merge_seconds: list[float], cycle_seconds: float = 1.0) -> list[float]:
    """Return how long a node waits for each of the merges that take so long."""
    state, now, waits = WaitingState(), 0.0, []
    for seconds in merge_seconds:
        state = start_wait(state, now)
        waits.append(min(state.count_seconds_left(now), seconds))
        state = end_wait(state, now + seconds, committed_at=now + seconds / 2)
        now += seconds + cycle_seconds
    return waits


@given(st.lists(st.floats(0.0, 2.0), min_size=1, max_size=20), st.floats(0.0, 10.0))
def test_waits_are_short_and_add_up_to_little(pattern: list[float], cycle_seconds: float) -> None:
    merges = pattern * 30
    first, *later = waits = measure_waits(merges, cycle_seconds)
    assert first <= 1.5 and max(later) <= 0.501
    assert sum(waits) <= 5.001 + 0.02 * (sum(merges) + len(merges) * cycle_seconds)


def test_slow_merges_are_waited_for_only_twice() -> None:
    assert measure_waits([2.0] * 1000) == [1.5, 0.5] + [0.0] * 998


def test_node_waits_again_once_merges_are_quick() -> None:
    assert measure_waits([2.0, 0.1]) == [1.5, 0.1]
    assert measure_waits([2.0] * 10 + [0.01] * 3)[-3:] == [0.0, 0.01, 0.01]


def launch_pair(place: Place, steps: int, settings: DiLoCo = DEFAULT, slowdown: float = 1.0) -> list[SimulatedNode]:
    return [
        place.launch(name, settings=settings, steps=steps, min_nodes=2, step_seconds=seconds)
        for name, seconds in (("a", 0.05), ("b", 0.05 * slowdown))
    ]


async def test_first_steps_never_start_from_stale_parameters(place: Place) -> None:
    await wait_until_done(launch_pair(place, 50))
    records = await read_commit_log(place.mailbox)
    assert [record.estimates.lag_steps for record in records] == [0.0] * len(records)
    assert len(records) >= 8


@pytest.mark.parametrize("slowdown", [2.0, 10.0])
async def test_slower_node_is_hardly_waited_for(place: Place, slowdown: float) -> None:
    fast, slow = launch_pair(place, 10_000, slowdown=slowdown)
    await asyncio.sleep(60.0)
    assert fast.stall_seconds <= 3.0
    await asyncio.gather(fast.kill(), slow.kill())


async def test_training_continues_if_other_node_crashes(place: Place) -> None:
    survivor, crashed = launch_pair(place, 10_000)
    await asyncio.sleep(3.0)
    await crashed.kill()
    before = survivor.stall_seconds
    await asyncio.sleep(60.0)
    assert before > 0 and survivor.stall_seconds - before <= 1.1
    await survivor.kill()


async def test_rare_merges_are_not_waited_for(place: Place) -> None:
    nodes = launch_pair(place, 500, DiLoCo(sync_every=50))
    await asyncio.sleep(20.0)
    assert [node.stall_seconds for node in nodes] == [0.0, 0.0]
    await wait_until_done(nodes)
