"""Planning a run."""

import ast
from dataclasses import replace
from typing import Any

import pytest

from gradientmail_core.algorithms.diloco import DiLoCo
from gradientmail_core.events import BudgetTooSmall, RareMerges
from gradientmail_core.mailbox.prices import R2, S3, Prices
from gradientmail_core.node.rounds.merge_cost import MergeCost
from gradientmail_core.tools.plan.request import PlanRequest, make_code
from tests.simulator.fleet import run_fleet
from tests.simulator.node import SimulatedNode
from tests.simulator.settings_search import Estimate, make_fleet, make_steady_fleet, simulate, simulate_default

SMALL = PlanRequest(parameters=10_000_000, nodes=2, bandwidth=1e8, step_seconds=0.2)
BILLION = PlanRequest(parameters=1_100_000_000, nodes=4, bandwidth=62.5e6)


def test_large_model_wastes_no_time_and_costs_little() -> None:
    plan = simulate(BILLION, "default", DiLoCo())
    assert plan.useful_share >= 0.95 and plan.egress_dollars <= 25
    assert 100 <= plan.interval <= 525


def test_slow_connection_merges_all_nodes_without_repeating_downloads() -> None:
    request = PlanRequest(parameters=250_000_000, nodes=4, bandwidth=50e6 / 8, step_seconds=0.2)
    plan = simulate_default(request)
    needed = MergeCost(plan.settings, request.parameters, 4, "INT2").bytes_down * 86_400 / (0.2 * plan.interval)
    assert 0.99 < plan.useful_share < 1.0001 and plan.outcome.participants > 3.8
    assert 100 < plan.interval < 250 and plan.bytes_down == pytest.approx(needed, rel=0.1)


def test_many_quick_commits_that_fill_the_connection_merge_all_nodes() -> None:
    plan = simulate_default(PlanRequest(parameters=7 * 10**9, nodes=2, bandwidth=1e9 / 8, step_seconds=0.2))
    assert plan.useful_share > 0.99 and plan.outcome.participants > 1.9


@pytest.mark.soak
def test_some_fragments_behave_like_all() -> None:
    request = replace(BILLION, bandwidth=50e6 / 8, step_seconds=0.2)
    fleets = (replace(make_steady_fleet(request, DiLoCo(), fragments), cycles=10) for fragments in (8, 17))  # settled
    some, whole = (Estimate("default", DiLoCo(), run_fleet(fleet), request.prices) for fleet in fleets)
    assert (some.interval, some.dollars) == pytest.approx((whole.interval, whole.dollars), rel=0.1)


@pytest.mark.parametrize(("prices", "budget"), [(S3, 1.0), (R2, 0.06)])
def test_run_keeps_its_budget(prices: Prices, budget: float) -> None:
    request = replace(SMALL, prices=prices, max_cost=budget)
    free = simulate_default(replace(request, max_cost=None))
    limited = simulate_default(request)
    assert budget / 2 < limited.dollars <= budget < free.dollars
    assert f'max_cost="{budget:g}/day"' in make_code(request)


@pytest.mark.parametrize(("budget", "expected"), [(None, []), (0.13, [RareMerges]), (0.04, [BudgetTooSmall])])
def test_each_node_warns_once_of_a_tight_budget(budget, expected, monkeypatch: pytest.MonkeyPatch) -> None:
    events: list[type] = []
    monkeypatch.setattr(SimulatedNode, "_emit", lambda node, event: events.append(type(event)))
    run_fleet(replace(make_steady_fleet(SMALL, DiLoCo(max_cost=budget)), cycles=2, stride=50))
    assert [kind for kind in events if kind in (RareMerges, BudgetTooSmall)] == 2 * expected


@pytest.mark.soak
def test_payload_sizes_depend_on_the_formats() -> None:
    def measure_bits(bandwidth: float = 1e9, **settings: Any) -> float:
        """Return how many bits a follower and an aggregator download for each parameter in a round."""
        fleet = make_fleet(
            DiLoCo(sync_every=20, **settings), nodes=2, parameters=10**8, bandwidth=bandwidth, latency=0.01,
            step_seconds=0.1, seconds=20.0,
        )  # fmt: skip
        result = run_fleet(replace(fleet, cycles=10))
        return 8 * result.traffic.bytes_down / 10**8 / (result.rounds / fleet.settings.fragments)

    assert measure_bits(delta_codec="BF16", commit_codec=None) == pytest.approx(16 + 32, rel=0.2)
    assert measure_bits() == pytest.approx(8 + 8, rel=0.2)
    assert measure_bits(bandwidth=5e7) == pytest.approx(2 + 2, rel=0.2)


def test_crashes_reduce_useful_time() -> None:
    steady, failing = (
        simulate(request, "default", DiLoCo(sync_every=20)) for request in (SMALL, replace(SMALL, mtbf=20.0, down=10.0))
    )
    assert failing.useful_share < steady.useful_share - 0.1


def test_run_with_a_large_model_starts_over_a_slow_connection() -> None:
    """All fragments at once would take longer than each one's deadline, and begin again forever."""
    fleet = make_fleet(
        DiLoCo(sync_every=500),
        nodes=2,
        parameters=7 * 10**9,
        bandwidth=50e6 / 8,
        latency=0.03,
        step_seconds=5.0,
        seconds=10.0,
    )
    outcome = run_fleet(fleet)
    assert outcome.failed == 0 and outcome.trained_seconds > 0


def test_mailbox_stays_text_in_the_printed_code() -> None:
    request = replace(SMALL, url='/data/"new" runs\\1')
    call = ast.parse(make_code(request), mode="eval").body
    assert isinstance(call, ast.Call) and ast.literal_eval(call.keywords[0].value) == request.url
