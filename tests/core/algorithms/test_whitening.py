"""Whitening, and the outer optimizer that uses it."""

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


@pytest.mark.parametrize("shape", [(64, 300), (300, 64), (64, 2048), (65, 64), (16, 1025), (3, 5)])
@pytest.mark.parametrize("scale", [1e-9, 1.0, 1e9])
def test_whitening_agrees_with_an_svd(shape, scale):
    matrix = (draw(*shape) + 8 * draw(shape[0], 1) * draw(1, shape[1])) * np.float32(scale)
    left, values, right = np.linalg.svd(matrix.astype(float), full_matrices=False)
    equal = values / np.sqrt(values**2 + whitening.FLOOR * np.mean(values**2))
    equal *= np.linalg.norm(values) / np.linalg.norm(equal)
    stack = np.empty_like(matrix[None])
    cosine = whiten(matrix[None], measure_norms(matrix[None]), stack).item()
    assert np.linalg.norm(stack) == pytest.approx(np.linalg.norm(values), rel=1e-3)
    assert np.linalg.norm(stack[0] - left * equal @ right) < 0.03 * np.linalg.norm(values)
    assert cosine == pytest.approx(equal @ values / (values @ values), abs=0.02)


def test_single_direction_stays():
    matrix = draw(1, 64, 1) * draw(1, 1, 2048)
    stack = np.empty_like(matrix)
    whiten(matrix, measure_norms(matrix), stack)
    np.testing.assert_allclose(stack, matrix, atol=0.005)


def step_all_shapes(*, in_place=False):
    """Return the change of the parameters and the new state, for tensors whose steps are of all kinds."""
    layout = make_layout(*SHAPES, (300, 300), (3000, 128))
    parameters, delta, earlier = draw(3, layout.size)
    delta *= np.geomspace(0.01, 1.0, 97, dtype=np.float32)[np.arange(layout.size) % 97]
    earlier += delta * np.linspace(-1.0, 1.0, layout.size, dtype=np.float32)
    outer, before = Isotropic().for_round(5, merge=MeasuredMerge(layout, 1.7)), parameters.copy()
    out = CommittedState(parameters, (earlier,)) if in_place else CommittedState(delta, (np.empty_like(earlier),))
    outer.step(parameters, delta, (earlier,), 2, out=None if in_place else out)
    return np.stack([before - out.parameters, out.state[0]])


def test_bytes_depend_on_neither_threads_nor_the_place_of_the_result(monkeypatch):
    monkeypatch.setenv("GRADIENTMAIL_THREADS", "1")
    expected = step_all_shapes().tobytes()
    monkeypatch.setenv("GRADIENTMAIL_THREADS", "3")
    assert step_all_shapes().tobytes() == step_all_shapes(in_place=True).tobytes() == expected


def test_step_is_the_one_that_stored_runs_began_with():
    """The expected values were computed with exact products in fp64."""
    results = step_all_shapes().astype(float)
    probes = draw(3, results.shape[1], seed=1)
    expected = [[-0.011, 0.187, 33.923], [-83.993, -46.882, 131.467]]
    np.testing.assert_allclose(results @ probes.T, expected, atol=0.01)


def test_products_are_too_small_for_blas_to_start_threads(monkeypatch):
    sizes, matmul = set(), np.matmul

    def record(a, b, out):
        sizes.add((*a.shape[-2:], b.shape[-1]))
        return matmul(a, b, out=out)

    monkeypatch.setattr(np, "matmul", record)
    step_all_shapes()
    assert max(map(math.prod, sizes)) == 64**3
    assert max(inner for rows, inner, columns in sizes if rows == columns == 1) <= 10_000


@pytest.mark.parametrize("shape", [(50,), (30, 40)])
def test_delta_that_is_not_finite_shows_in_the_step(shape):
    delta, earlier = draw(2, *shape)
    delta.flat[7] = np.inf
    with np.errstate(all="ignore"):
        assert not np.isfinite(take_step(delta, earlier)).all()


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
