"""Whitening, and the outer optimizer that uses it."""

import hashlib
import math
from itertools import accumulate

import numpy as np
import pytest

from gradientmail_core.algorithms import whitening
from gradientmail_core.algorithms.outer_optimizers import CommittedState, Isotropic, MeasuredMerge
from gradientmail_core.algorithms.whitening import STACK_ELEMENTS, group_tiles, measure_norms, whiten
from gradientmail_core.tensors.schema import FragmentLayout, Piece

SHAPES = [(), (0, 3), (7,), (300_000,), (1, 9), (9, 1), (2, 2), (65, 65), (70, 5000), (5000, 70), (8, 3, 5, 5)]


def make_layout(*shapes):
    offsets = accumulate(map(math.prod, shapes), initial=0)
    return FragmentLayout(0, tuple(map(Piece, map(str, range(len(shapes))), shapes, offsets)))


def draw(*shape, seed=0):
    return np.random.default_rng(seed).random(shape, np.float32) - np.float32(0.5)


def take_step(delta, earlier, noise_reduction=1.0, run_step=0, last_step=None):
    """Return by how much the default changes parameters with the shape of ``delta``."""
    outer = Isotropic().for_round(5, run_step, last_step, MeasuredMerge(make_layout(delta.shape), noise_reduction))
    parameters = np.zeros(delta.size, np.float32)
    outer.step(parameters, delta.flatten(), (earlier.flatten(),), 2)
    return -parameters.reshape(delta.shape)


def test_tiles_cover_each_parameter_once():
    layout = make_layout(*SHAPES)
    counts = np.zeros(layout.size, np.float32)
    for tiles in group_tiles(layout):
        assert len({tile.shape for tile in tiles}) == 1 and len(tiles) * math.prod(tiles[0].shape) <= STACK_ELEMENTS
        for tile in tiles:
            tile.view(counts)[:] += 1
    assert (counts == 1).all()


@pytest.mark.parametrize("shape", [(64, 300), (300, 64), (3, 5)])
@pytest.mark.parametrize("scale", [1e-9, 1.0, 1e9])
def test_whitening_agrees_with_an_svd(shape, scale):
    matrix = (draw(*shape) + 8 * draw(shape[0], 1) * draw(1, shape[1])) * np.float32(scale)
    left, values, right = np.linalg.svd(matrix.astype(float), full_matrices=False)
    equal = values / np.sqrt(values**2 + whitening.FLOOR * np.mean(values**2))
    equal *= np.linalg.norm(values) / np.linalg.norm(equal)
    stack = matrix[None].copy()
    cosine = whiten(stack, measure_norms(stack)).item()
    assert np.linalg.norm(stack[0] - left * equal @ right) < 0.03 * np.linalg.norm(values)
    assert cosine == pytest.approx(equal @ values / (values @ values), abs=0.02)


def test_single_direction_stays():
    matrix = draw(1, 64, 1) * draw(1, 1, 2048)
    stack = matrix.copy()
    whiten(stack, measure_norms(stack))
    np.testing.assert_allclose(stack, matrix, atol=0.005)


@pytest.mark.parametrize(("threads", "chunk"), [("1", 64), ("3", 64), ("1", 16)])
def test_bytes_depend_on_no_cpu_and_no_order_of_sums(monkeypatch, threads, chunk):
    monkeypatch.setenv("GRADIENTMAIL_THREADS", threads)
    monkeypatch.setattr(whitening, "CHUNK", chunk)
    layout = make_layout(*SHAPES, (300, 300))
    parameters, delta, earlier = draw(3, layout.size)
    out = CommittedState(delta, (np.empty_like(earlier),))
    Isotropic().for_round(5, merge=MeasuredMerge(layout, 1.7)).step(parameters, delta, (earlier,), 2, out=out)
    assert hashlib.sha256(delta.tobytes() + out.state[0].tobytes()).hexdigest()[:16] == "b91b541060f7eaef"


def test_step_averages_at_first_after_overshooting_and_at_the_end():
    delta = draw(20, 30)
    for step in (take_step(delta, 0 * delta), take_step(delta, -delta), take_step(delta, delta, 2.0, 100, 100)):
        np.testing.assert_array_equal(step, delta)


def test_step_grows_with_removed_noise_and_with_agreeing_rounds():
    delta, unrelated = draw(2, 40, 60)
    steps = [delta, take_step(delta, unrelated), take_step(delta, unrelated, 4.0), take_step(delta, delta, 4.0)]
    assert (np.diff([np.vdot(step, delta) / np.vdot(delta, delta) for step in steps]) > 0.15).all()


@pytest.mark.parametrize("scale", [0.0, 1e-30, 1e-21, 1e-6, 1.0])
def test_step_vanishes_with_the_delta(scale):
    earlier = draw(20, 30)
    delta = earlier * np.float32(scale)
    assert np.abs(take_step(delta, 1000 * earlier, 100.0)).max() <= 6 * np.abs(delta).max()


def test_pruned_weights_stay_zero():
    delta = np.tril(draw(20, 30))
    assert not np.triu(take_step(delta, draw(20, 30)), 1).any()


@pytest.mark.parametrize("shape", [(1,), (50,), (2, 2), (30, 40)])
@pytest.mark.parametrize("shares", [(1.0, 1.0), (0.05, 1.0), (0.1, 1.7)])
@pytest.mark.parametrize("noise_reduction", [1.0, 100.0])
def test_converges_wherever_averaging_does(shape, shares, noise_reduction):
    """In each round, the nodes go these shares of the way to the optimum: some parameters all of it, or beyond."""
    error = draw(math.prod(shape))
    start, state = np.linalg.norm(error), (np.zeros_like(error),)
    outer = Isotropic().for_round(5, merge=MeasuredMerge(make_layout(shape), noise_reduction))
    for version in range(1, 150):
        outer.step(error, error * np.geomspace(*shares, error.size, dtype=np.float32), state, version)
        assert np.linalg.norm(error) <= 2 * start
    assert np.linalg.norm(error) < 0.01 * start
