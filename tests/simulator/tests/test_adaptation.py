"""A run without settings adapts when its nodes or their connections change."""

import asyncio
from collections.abc import Callable
from dataclasses import replace
from functools import partial

import pytest

from gradientmail_core.algorithms.diloco import DiLoCo
from gradientmail_core.tools.plan.request import PlanRequest
from tests.simulator.fleet import FleetResult, FleetRun
from tests.simulator.settings_search import make_steady_fleet
from tests.simulator.store import SimulatedStore
from tests.simulator.virtual_time import VirtualLoop, run_virtually

REQUESTS = [
    pytest.param(PlanRequest(124_000_000, 4, 25e6, step_seconds=0.2), id="124M, 200 Mbit"),
    pytest.param(PlanRequest(1_100_000_000, 4, 62.5e6), id="1.1B, 500 Mbit", marks=pytest.mark.soak),
    pytest.param(PlanRequest(1_100_000_000, 4, 6.25e6), id="1.1B, 50 Mbit", marks=pytest.mark.soak),
]


def divide_bandwidth(factor: int, run: FleetRun) -> None:
    store = run.nodes[0].mailbox
    assert isinstance(store, SimulatedStore)
    store.network = replace(store.network, bandwidth=store.network.bandwidth / factor)


FAR_SLOWER_LINK = partial(divide_bandwidth, 10)


def slow_one_node_down(run: FleetRun) -> None:
    run.nodes[1].step_seconds *= 10
    run.nodes[1].stride = 1


def add_nodes(run: FleetRun) -> None:
    for number in range(len(run.nodes), 16):
        run.launch(number)


@pytest.mark.sweep(first=1)
@pytest.mark.parametrize(
    ("first_nodes", "change"),
    [
        pytest.param(4, partial(divide_bandwidth, 2), id="slow link"),
        pytest.param(4, FAR_SLOWER_LINK, id="far slower link", marks=pytest.mark.soak),
        pytest.param(4, slow_one_node_down, id="slow node"),
        pytest.param(2, add_nodes, id="more nodes"),
    ],
)
@pytest.mark.parametrize("case", REQUESTS)
def test_run_stays_useful_after_a_change(
    case: PlanRequest, first_nodes: int, change: Callable[[FleetRun], None]
) -> None:
    nodes = 16 if change is add_nodes else first_nodes

    async def measure(loop: VirtualLoop) -> FleetResult:
        run = FleetRun(loop, make_steady_fleet(replace(case, nodes=nodes), DiLoCo()))
        for number in range(first_nodes):
            run.launch(number)
        await run.wait_for_cycles(3)
        change(run)
        while any(node.started_at is None for node in run.live_nodes()):  # new nodes load the model
            await asyncio.sleep(1.0)
        result = await run.measure(loop.time())
        for node in run.live_nodes():
            await node.kill()
        return result

    result = run_virtually(measure)
    print(f"useful: {result.goodput * result.merged_share:.1%}, {result.participants:.1f} of {nodes} nodes in a merge")
    assert result.goodput * result.merged_share > 0.9 and result.failed == 0
    # With a tenth of the bandwidth, a node is only sure to reach a tenth of the merges.
    assert result.participants > (nodes - 0.9 if change is FAR_SLOWER_LINK else 0.8 * nodes)
