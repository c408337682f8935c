"""Nodes with and without the compiled loops must compute the same bits from deltas and changes of two bits."""

import numpy as np
import pytest

from gradientmail_core.algorithms.merge import Contribution, Rda, WeightedMean
from gradientmail_core.algorithms.reduction import piece_squares, sum_encoded_squares
from gradientmail_core.node.rounds.commit_reader import apply_change
from gradientmail_core.tensors import kernels
from gradientmail_core.tensors.codec_buffers import wire_codec
from gradientmail_core.tensors.codec_integer import INT2, sum_int2_squares
from gradientmail_core.tensors.codecs import F32, get_codec
from gradientmail_core.tensors.encoded_fragment import InMemoryFragment, encode_fragment
from gradientmail_core.tensors.encoded_sums import add_encoded
from gradientmail_core.tensors.schema import FragmentLayout, Piece
from tests.core.tensors.test_compiled_loops import both, normal  # noqa: F401

SIZE = kernels.SPAN + 5000
LEVELS = [(0, 3), (0x0001, 0x0100), (0x3000, 0x4000), (0x3000, 0x7F80), (0, 0x10000)]


@pytest.fixture
def same(both):  # noqa: F811
    def check(function):
        with np.errstate(all="ignore"):
            compiled, plain = both(function)
        assert compiled == plain

    return check


def make_layout(role):
    sizes, roles = (3001, 70, SIZE - 3101, 30), ("matrix", role, "matrix", role)
    offsets = np.cumsum((0, *sizes)).tolist()
    return FragmentLayout(0, tuple(Piece(str(n), (sizes[n],), offsets[n], role=roles[n]) for n in range(4)))


def make_payload(levels, seed=0):
    rng = np.random.default_rng(seed)
    scales = rng.integers(*levels, 2 * -(-SIZE // 256)).astype(np.uint16).view(np.uint8)
    return InMemoryFragment(INT2, [scales, rng.integers(0, 256, SIZE // 4 + 1, np.uint8)[1:]])


@pytest.mark.parametrize("levels", LEVELS, ids=str)
def test_any_change_gives_the_same_parameters(same, levels):
    parameters = normal(SIZE)
    parameters[::3], parameters[1::7] = -0.0, 0.0
    same(lambda: apply_change(parameters, make_payload(levels), F32()).tobytes())


@pytest.mark.parametrize("levels", LEVELS, ids=str)
def test_any_delta_has_the_same_squares(same, levels):
    same(lambda: np.nan_to_num(sum_int2_squares(make_payload(levels).parts, 3, 1000), nan=-1.0).tobytes())


@pytest.mark.parametrize("role", ["vector", "buffer"])
@pytest.mark.parametrize("merge", [WeightedMean(), Rda()], ids=repr)
@pytest.mark.parametrize("codecs", ["INT2", "INT2 INT2", "INT2 INT4", "INT2 INT2 INT2"])
def test_merges_are_the_same(same, role, merge, codecs):
    layout = make_layout(role)
    deltas = [encode_fragment(wire_codec(layout, name), normal(SIZE, n)) for n, name in enumerate(codecs.split())]

    def compute():
        shares = [
            Contribution(str(n), 0.7 + n, x.read, sum_encoded_squares(x, layout), x) for n, x in enumerate(deltas)
        ]
        merged = merge(shares, layout)
        changed = apply_change(merged.delta, deltas[0], F32())
        return (
            merged.delta.tobytes(),
            merged.cosine,
            merged.norms,
            np.asarray(merged.squares, float).tobytes(),
            bytes(changed),
        )

    same(compute)


@pytest.mark.parametrize("size", [0, 5, 1024, 2048, 7001, SIZE])
def test_checksums_and_squares_are_the_same(same, size):
    values, layout = normal(size + 1)[1:], FragmentLayout(0, (Piece("values", (size,), 0),))
    same(lambda: (kernels.checksum(values), piece_squares(lambda start, stop, _: values[start:stop], layout).tolist()))


def test_only_two_bits_are_added_in_one_pass_and_nothing_else_is_written(both):  # noqa: F811
    two, four = (encode_fragment(get_codec(name), normal(1000)) for name in ("INT2", "INT4"))

    def add():
        out = np.zeros(1128, np.float32)
        cases = [[two, two], [two, four], [four, four], [two, None]]
        results = [add_encoded(fragments, [0.5, 0.25], 0, out[64:-64]) for fragments in cases]
        return results, np.count_nonzero(out)

    assert both(add) == [([True, False, False, False], 1000), ([False] * 4, 0)]
