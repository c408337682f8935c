"""A step that draws numbers which no seed fixes is judged by its own spread."""

import random
from unittest.mock import Mock

import pytest

from gradientmail_core.protocol.step_result import FLOAT32, SKETCH_SIZE, StepResult
from gradientmail_core.session.driver.step_proof import StepProof


def make_proof(draw_scale):
    def run(*_, **__):
        scale = draw_scale()
        return StepResult("start", scale, (scale,) * SKETCH_SIZE, FLOAT32, "cpu", 1)

    trial = Mock(batch=4, is_halved=False, run=Mock(side_effect=run))
    return StepProof(lambda work: work(Mock()), trial, 4), trial


@pytest.mark.parametrize(("factor", "least", "most"), [(1, 0, 2), (3, 100, 100)], ids=["same loss", "another loss"])
def test_unseeded_draws_neither_refuse_a_machine_nor_hide_another_loss(factor, least, most):
    draws = random.Random(0)
    first, _ = make_proof(lambda: draws.uniform(1, 1.2))
    second, _ = make_proof(lambda: factor * draws.uniform(1, 1.2))
    refusals = sum(second.compare(second.measure(), first.measure()).is_real for _ in range(100))
    assert least <= refusals <= most


def test_repeatable_step_is_refused_after_two_further_passes():
    (first, _), (second, trial) = make_proof(lambda: 1.0), make_proof(lambda: 1.01)
    assert second.compare(second.measure(), first.measure()).is_real
    assert trial.run.call_count == 3
