"""Simplifies a failing scenario by removing parts of it, as long as it fails in the same way."""

import re
from collections.abc import Callable, Iterator
from dataclasses import fields, replace

from tests.simulator.random_runs import RunResult, run_scenario
from tests.simulator.scenario import Scenario
from tests.simulator.store import NetworkConditions

MAX_RUNS = 400


def shrink(
    scenario: Scenario, max_runs: int = MAX_RUNS, run: Callable[[Scenario], RunResult] = run_scenario
) -> Scenario:
    """Return the simplest scenario that fails in the same way, found within ``max_runs`` runs.

    Two failures are the same if their first violations differ only in numbers. Returns ``scenario`` if it doesn't fail.
    """
    failure = _failure_pattern(run(scenario))
    if not failure:
        return scenario
    seen: set[Scenario] = {scenario}
    has_shrunk = True
    while has_shrunk:
        has_shrunk = False
        for candidate in list_simplifications(scenario):
            if candidate in seen or max_runs == 0:
                continue
            seen.add(candidate)
            max_runs -= 1
            if _failure_pattern(run(candidate)) == failure:
                scenario = candidate
                has_shrunk = True
                break
    return scenario


def list_simplifications(scenario: Scenario) -> Iterator[Scenario]:
    """Yield variants of a scenario in which one part is removed or reset to its default, the largest parts first."""
    yield from _drop_faults(scenario)
    if len(scenario.step_seconds) > 1:
        yield _drop_last_node(scenario)
    for field in fields(NetworkConditions):
        network = replace(scenario.network, **{field.name: getattr(NetworkConditions(), field.name)})
        yield replace(scenario, network=network)
    nodes = len(scenario.step_seconds)
    yield replace(scenario, full_calm=False)
    yield replace(scenario, join_times=(0.0,) * nodes)
    yield replace(scenario, clock_rates=(1.0,) * nodes)
    yield replace(scenario, latency_factors=(1.0,) * nodes)
    yield replace(scenario, step_seconds=(0.2,) * nodes)
    yield replace(scenario, roles=())


def _drop_faults(scenario: Scenario) -> Iterator[Scenario]:
    """Yield variants of a scenario without some of its faults: each half, then each quarter, down to single faults."""
    faults = scenario.faults
    size = (len(scenario.faults) + 1) // 2
    while size:
        for start in range(0, len(faults), size):
            yield replace(scenario, faults=faults[:start] + faults[start + size :])
        size //= 2


def _drop_last_node(scenario: Scenario) -> Scenario:
    """Return the scenario without its last node, and without the faults that hit that node."""
    nodes = len(scenario.step_seconds) - 1
    return replace(
        scenario,
        step_seconds=scenario.step_seconds[:nodes],
        join_times=scenario.join_times[:nodes],
        clock_rates=scenario.clock_rates[:nodes],
        latency_factors=scenario.latency_factors[:nodes],
        roles=scenario.roles[:nodes],
        faults=tuple(fault for fault in scenario.faults if getattr(fault, "node", 0) < nodes),
    )


def _failure_pattern(result: RunResult) -> str:
    """Return the run's first violation with ``#`` in place of numbers and hashes; an empty text if there is none."""
    return re.sub(r"[0-9]+|[0-9a-f]{8,}", "#", result.violations[0]) if result.violations else ""
