import numpy as np
import pytest

from gradientmail_core.algorithms.reduction import piece_squares, sum_encoded_squares
from gradientmail_core.node.rounds.commit_reader import apply_change
from gradientmail_core.tensors.changes import encode_change
from gradientmail_core.tensors.codec_buffers import wire_codec
from gradientmail_core.tensors.codecs import F32, get_codec
from gradientmail_core.tensors.error_feedback import Residual
from gradientmail_core.tensors.kernels import SPAN
from gradientmail_core.tensors.schema import FragmentLayout, Piece
from tests.core.tensors.encoding import read_residual


@pytest.mark.parametrize("name", ["INT2", "INT4", "INT8", "BF16", "TOPK(412/4096,F4)"])
@pytest.mark.parametrize(("dtype", "tolerance"), [("F32", 1e-5), ("BF16", 0.04)])
def test_readers_get_the_same_bytes_and_nothing_is_lost(name, dtype, tolerance):
    parameters, *steps = np.random.default_rng(0).standard_normal((4, SPAN + 4099), np.float32)
    expected, remainder = parameters + sum(steps), Residual()
    for step in steps:
        stepped = parameters + step
        result = encode_change(get_codec(name), parameters, stepped, remainder, dtype)
        assert apply_change(parameters, result.change, F32()).tobytes() == stepped.tobytes()
        parameters, remainder = stepped, result.remainder
    assert np.abs(parameters + read_residual(remainder) - expected).max() < tolerance


def test_earlier_remainder_stays_intact_and_none_has_to_be_kept():
    previous, stepped, earlier = np.random.default_rng(0).standard_normal((3, 1000), np.float32)
    before = earlier.copy()
    result = encode_change(get_codec("INT2"), previous, stepped, Residual(earlier), None)
    assert result.remainder.values is None and np.array_equal(earlier, before)


@pytest.mark.parametrize("fault", [np.nan, np.inf])
def test_change_that_is_not_finite_is_refused(fault):
    previous, stepped = np.ones((2, 1000), np.float32)
    stepped[700] = fault
    assert encode_change(get_codec("INT2"), previous, stepped, Residual()) is None


@pytest.mark.parametrize("name", ["INT2", "INT4", "BF16"])
def test_buffers_are_exact_and_leave_no_remainder(name):
    """One of the buffers lies in two spans."""
    sizes = {"w": SPAN - 300, "variance": 700, "b": 50, "mean": 9}
    offsets = np.cumsum([0, *sizes.values()]).tolist()
    roles = ["vector", "buffer"] * 2
    layout = FragmentLayout(
        0, tuple(Piece(n, (sizes[n],), at, role=r) for n, at, r in zip(sizes, offsets, roles, strict=False))
    )
    previous, target = np.random.default_rng(0).integers(0, 2**20, (2, layout.size)).astype(np.float32)
    stepped = target.copy()
    result = encode_change(wire_codec(layout, name), previous, stepped, Residual())
    assert apply_change(previous, result.change, F32()).tobytes() == stepped.tobytes()
    for span in result.change.codec.spans:
        assert np.array_equal(stepped[span], target[span]) and not result.remainder.values[span].any()
    assert sum_encoded_squares(result.change, layout) == pytest.approx(
        piece_squares(result.change.read, layout), rel=1e-5
    )
