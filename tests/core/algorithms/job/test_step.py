import math

import numpy as np
import pytest

from gradientmail_core.algorithms.band_steps import StepArrays
from gradientmail_core.algorithms.job.step import JobStep
from gradientmail_core.algorithms.outer_optimizers import Isotropic
from gradientmail_core.tensors import compiled_loops
from gradientmail_core.tensors.schema import FragmentLayout, Piece

DELTA, OTHER, WEIGHTS = np.random.default_rng(0).standard_normal((3, 16 * 512), np.float32)


def step(gain, earlier, delta=DELTA, role="matrix", boost=1.0, nodes=16):
    """Return the change by a merge."""
    piece, after = Piece("w", (16, 512), 0, role=role), np.empty((2, delta.size), np.float32)
    JobStep(Isotropic(), FragmentLayout(0, (piece,)), {piece: gain}, math.ceil(nodes), nodes, boost).apply(
        StepArrays(delta, earlier, WEIGHTS, *after)
    )
    return WEIGHTS - after[1]


@pytest.mark.parametrize(
    ("gain", "earlier", "options", "length"),
    [
        pytest.param(16, 0 * DELTA, {}, 4, id="independent deltas are added from the first round on"),
        pytest.param(1, OTHER, {}, 1, id="a common correction is averaged"),
        pytest.param(1, 5 * DELTA, {}, 4, id="a common direction that continues is added"),
        pytest.param(1, 5 * DELTA, {"role": "head"}, 1 + 3 / 16, id="for rows of tokens, only the lasting share"),
        pytest.param(1, -DELTA, {}, 1, id="a common direction that reverses is averaged"),
        pytest.param(16, DELTA, {"boost": 0.0}, 1, id="so is all at the end"),
    ],
)
def test_length_along_the_mean(gain, earlier, options, length):
    assert step(gain, earlier, **options) @ DELTA / (DELTA @ DELTA) == pytest.approx(length, rel=0.05)


@pytest.mark.parametrize(
    ("nodes", "continues", "whitened"),
    [(1.02, False, 0.02), (1.1, True, 1 / 11), (2, True, 0.5), (2, False, 1), (4, True, 0.75), (4, False, 1)],
)
def test_strong_direction_is_kept_if_it_continues_or_one_node_has_nearly_all_steps(nodes, continues, whitened):
    delta = DELTA + 3 * np.tile(OTHER[:512], 16)
    white = step(1, 0 * delta, delta)
    assert np.linalg.norm(white - delta) > 0.5 * np.linalg.norm(delta)
    expected = whitened * math.sqrt(nodes) * white + (1 - whitened) * math.ceil(nodes) / math.sqrt(nodes) * delta
    change = step(nodes, continues * delta, delta, role="head", nodes=nodes)  # which gets no continuation
    np.testing.assert_allclose(change, expected, atol=1e-4)


@pytest.mark.parametrize("is_compiled", [True, False])
def test_values_that_no_node_trains_stay_exact(is_compiled, monkeypatch):
    if not is_compiled:
        monkeypatch.setattr(compiled_loops, "LIBRARY", None)
    change = step(4, DELTA, DELTA * (OTHER > 0))
    assert not change[OTHER <= 0].any() and change[OTHER > 0].all()
