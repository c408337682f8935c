import math
from dataclasses import replace

import pytest

from benchmarks.faulty_machine import HEALTHY, Trial, run_trial


@pytest.mark.sweep(first=1)
@pytest.mark.parametrize(
    "trial", [Trial(2, noise=10), Trial(2, noise=10, joins=0.3), Trial(4, noise=30, begins=0.4, fragments=2)]
)
def test_faulty_node_leaves_and_the_model_is_as_good(trial) -> None:
    """The first node is the faulty one. A later one may rest in so short a job, and never get its third refusal."""
    trial = replace(trial, steps=100)
    outcome = run_trial(trial)
    assert outcome.named == outcome.failed == {str(trial.faulty)}
    assert outcome.loss < 1.2 * run_trial(replace(trial, noise=0, joins=0, nodes=trial.nodes - 1)).loss


def test_last_node_stops_rather_than_finish_with_noise() -> None:
    outcome = run_trial(Trial(2, steps=100, noise=30, leave=0.3, begins=0.6))
    assert outcome.failed == {"0"} and math.isnan(outcome.loss)


@pytest.mark.soak
@pytest.mark.parametrize("name", HEALTHY)
def test_healthy_nodes_raise_no_alarm(name) -> None:
    outcome = run_trial(replace(HEALTHY[name], nodes=3))
    assert not outcome.named and not outcome.failed
