"""Running a scenario."""

from dataclasses import replace

from tests.simulator.random_runs import run_scenario, trace_scenario
from tests.simulator.scenario import draw_scenario
from tests.simulator.store import NetworkConditions


def test_run_is_reproducible() -> None:
    scenario = replace(draw_scenario(3), network=NetworkConditions(), faults=())
    assert run_scenario(scenario) == run_scenario(scenario)


def test_trace_prints_every_event() -> None:
    lines: list[str] = []
    result = trace_scenario(replace(draw_scenario(3), network=NetworkConditions(), faults=()), lines.append)
    assert result.violations == ()
    assert sum("committed round" in line for line in lines) == result.rounds
