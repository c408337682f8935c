"""Simplifying failing scenarios."""

from dataclasses import replace

from tests.simulator.random_runs import RunResult
from tests.simulator.scenario import Freeze, Kill, Scenario, draw_scenario
from tests.simulator.shrinking import list_simplifications, shrink
from tests.simulator.store import NetworkConditions


def make_result(scenario: Scenario, fails: bool) -> RunResult:
    return RunResult(scenario.seed, (f"node-{len(scenario.faults)} failed",) if fails else (), 0, 0.0)


def test_only_necessary_parts_remain() -> None:
    scenario = replace(
        draw_scenario(3),
        step_seconds=(0.5, 0.5, 0.5),
        join_times=(0.0, 1.0, 2.0),
        clock_rates=(0.9, 1.0, 1.1),
        latency_factors=(1.0, 1.0, 5.0),
        network=NetworkConditions(latency=0.2, request_lost=0.1, listing_stale=0.3),
        faults=(*(Kill(float(at), at % 3, None) for at in range(9)), Freeze(9.0, 1, 4.0)),
    )

    def run(candidate: Scenario) -> RunResult:
        frozen = any(isinstance(fault, Freeze) for fault in candidate.faults)
        return make_result(candidate, frozen and candidate.network.request_lost > 0)

    smallest = shrink(scenario, run=run)
    assert smallest.faults == (Freeze(9.0, 1, 4.0),)
    assert smallest.network == NetworkConditions(request_lost=0.1)
    assert len(smallest.step_seconds) == 2 and smallest.join_times == (0.0, 0.0) and smallest.clock_rates == (1.0, 1.0)


def test_number_of_runs_is_limited() -> None:
    scenario = draw_scenario(3)
    assert shrink(scenario, run=lambda candidate: make_result(candidate, False)) == scenario
    runs = []

    def run(candidate: Scenario) -> RunResult:
        runs.append(candidate)
        return make_result(candidate, True)

    shrink(scenario, max_runs=5, run=run)
    assert len(runs) == 6


def test_failure_must_stay_the_same() -> None:
    scenario = replace(draw_scenario(3), faults=(Kill(1.0, 0, None), Kill(2.0, 0, None)))

    def run(candidate: Scenario) -> RunResult:
        what = "round 4 does not follow" if len(candidate.faults) == 2 else "a node did not leave"
        return RunResult(candidate.seed, (what,), 0, 0.0)

    assert len(shrink(scenario, run=run).faults) == 2


def test_simplifications_are_consistent() -> None:
    for scenario in map(draw_scenario, range(20)):
        for candidate in list_simplifications(scenario):
            nodes = len(candidate.step_seconds)
            assert nodes == len(candidate.join_times) == len(candidate.clock_rates) == len(candidate.latency_factors)
            assert all(getattr(fault, "node", 0) < nodes for fault in candidate.faults)
