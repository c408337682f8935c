"""Searching random runs for violations."""

import pytest

from tests.simulator import search as module
from tests.simulator.random_runs import RunResult
from tests.simulator.scenario import Scenario, draw_scenario
from tests.simulator.search import Progress, describe_scenario, explain_seed, run_seeds, search


def test_processes_give_the_same_results() -> None:
    assert list(run_seeds(1001, 2, 2)) == list(run_seeds(1001, 2, 1))


def test_irreproducible_run_is_a_violation(monkeypatch: pytest.MonkeyPatch) -> None:
    runs: list[int] = []

    def run_differently(scenario: Scenario) -> RunResult:
        runs.append(scenario.seed)
        return RunResult(scenario.seed, (), 5, 1.0, digest=str(len(runs)))

    monkeypatch.setattr(module, "run_scenario", run_differently)
    first, last = list(run_seeds(14, 2, 1))
    assert runs == [14, 15, 15]
    assert first.violations == () and last.violations == ("a second run had another result",)


def test_violations_are_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(scenario: Scenario) -> RunResult:
        return RunResult(scenario.seed, ("a node failed",) if scenario.seed % 2 else (), 5, 1.0)

    monkeypatch.setattr(module, "run_scenario", fail)
    reported: list[RunResult] = []
    progress: list[Progress] = []
    figures = search(10, 4, 1, on_violation=reported.append, on_progress=progress.append)
    assert [result.seed for result in reported] == [11, 13]
    assert (figures["seeds"], figures["rounds"], len(figures["violations"])) == (4, 20, 2)  # type: ignore[arg-type]  # a list, as JSON
    assert progress[-1].done == 4 and progress[-1].violated == 2


def test_explanation_starts_with_the_scenario() -> None:
    lines: list[str] = []
    result = explain_seed(1001, lines.append, max_runs=5)
    assert result.violations == ()
    assert lines[0].startswith("seed 1001: ") and "\n".join(describe_scenario(draw_scenario(1001))) == lines[0]
    assert sum("committed round" in line for line in lines) > 0
