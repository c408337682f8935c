"""When a weight matrix grows beyond the outer step, and that this can't run away."""

import math

import numpy as np
import pytest

from gradientmail_core.algorithms import outer_optimizers
from gradientmail_core.algorithms.outer_optimizers import Isotropic, MeasuredMerge
from gradientmail_core.algorithms.scale_growth import ScaleSums, choose_growth
from gradientmail_core.tensors import compiled_loops
from gradientmail_core.tensors.schema import FragmentLayout, Piece


def draw(shape, seed):
    return np.random.default_rng(seed).standard_normal(shape, np.float32)


def take_step(weights, delta, earlier, run_step=0, role="matrix"):
    """Return the weights after a step. ``earlier`` is updated."""
    layout = FragmentLayout(0, (Piece("weight", weights.shape, 0, role=role),))
    outer, result = Isotropic().for_round(5, run_step, 100, MeasuredMerge(layout, 2.0, True)), weights.copy()
    outer.step(result.reshape(-1), delta.flatten(), (earlier.reshape(-1),), 2)
    return result


@pytest.mark.parametrize(
    ("elements", "cosine", "delta", "growth"),
    [
        (10**6, -0.5, 0.01, 0.0),  # weight decay
        (10**6, 0.02, 0.01, 0.0),
        (10**6, 0.065, 0.01, 0.015),
        (10**6, 0.1, 0.01, 0.03),
        (10**6, 0.9, 0.01, 0.03),
        (10**6, 0.9, 0.2, 0.25),
        (10**6, 0.3, 0.1, 0.0),  # no more than the last step explains
        (100, 0.2, 0.01, 0.0),
        (100, 0.3, 0.01, 0.03),
    ],
)
def test_growth_follows_the_cosine_up_to_the_length_of_the_step(elements, cosine, delta, growth):
    assert choose_growth(ScaleSums(elements, -cosine * delta, 1.0, delta**2), 3.0) == pytest.approx(growth, abs=1e-12)


@pytest.mark.parametrize("value", [0.0, math.inf, math.nan])
def test_nothing_grows_without_usable_sums(value):
    assert choose_growth(ScaleSums(10**6, -1.0, value, 1.0), 3.0) == 0.0
    assert choose_growth(ScaleSums(10**6, -1.0, 1.0, value), 3.0) == 0.0


@pytest.mark.parametrize("is_compiled", [True, False])
@pytest.mark.parametrize("shape", [(77, 384), (3, 1000), (3000, 70)])
def test_matrix_that_training_enlarges_grows_by_the_length_of_its_step(shape, is_compiled, monkeypatch):
    if not is_compiled:
        monkeypatch.setattr(compiled_loops, "LIBRARY", None)
    weights = draw(shape, 0)
    delta = np.float32(0.01) * (draw(shape, 1) - np.float32(0.3) * weights)
    weights[0, :9] = delta[0, :9] = 0.0
    grown = take_step(weights, delta, draw(shape, 2))
    monkeypatch.setattr(outer_optimizers, "choose_growth", lambda *_: 0.0)
    plain = take_step(weights, delta, draw(shape, 2))
    share = np.linalg.norm(plain - weights) / np.linalg.norm(weights)
    np.testing.assert_allclose(grown - plain, share * plain, rtol=0.06, atol=1e-6)
    assert not grown[0, :9].any()


@pytest.mark.parametrize(
    ("shape", "role", "outward", "earlier", "run_step"),
    [
        ((64, 500), "matrix", 0.0, 1.0, 0),
        ((64, 500), "matrix", -0.5, 1.0, 0),
        ((64, 500), "matrix", 0.5, 0.0, 0),  # the first round
        ((64, 500), "matrix", 0.5, -1.0, 0),  # the last step was too long
        ((64, 500), "matrix", 0.5, 1.0, 100),  # the training ends
        ((64, 500), "embedding", 0.5, 1.0, 0),
        ((32000,), "vector", 0.5, 1.0, 0),
    ],
)
def test_other_steps_are_the_same_as_without_growth(shape, role, outward, earlier, run_step, monkeypatch):
    weights = draw(shape, 0)
    delta = np.float32(0.01) * (draw(shape, 1) - np.float32(outward) * weights)
    result = take_step(weights, delta, np.float32(earlier) * delta, run_step, role)
    monkeypatch.setattr(outer_optimizers, "choose_growth", lambda *_: 0.0)
    np.testing.assert_array_equal(result, take_step(weights, delta, np.float32(earlier) * delta, run_step, role))


@pytest.mark.parametrize("progress", [0.1, 0.5, 1.0])
@pytest.mark.parametrize("start", [0.0, 0.1, 0.9])
def test_weights_end_at_an_optimum_that_is_larger_than_they_were(start, progress):
    """In each round, the nodes get a share of the way there."""
    best = draw((40, 300), 0)
    weights, earlier = np.float32(start) * (best + draw(best.shape, 1)), np.zeros_like(best)
    for _ in range(60):
        weights = take_step(weights, np.float32(progress) * (weights - best), earlier)
        assert np.linalg.norm(weights) < 1.5 * np.linalg.norm(best)
    assert np.linalg.norm(weights - best) < 1e-3 * np.linalg.norm(best)
