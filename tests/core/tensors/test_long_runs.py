"""The compiled loops take several spans at once. Their results must be those of the plain formulas."""

import hashlib
import itertools

import numpy as np
import pytest

from gradientmail_core.algorithms.merge import Contribution, WeightedMean
from gradientmail_core.algorithms.reduction import sum_encoded_squares
from gradientmail_core.node.learner.aligner import subtract_part
from gradientmail_core.tensors import compiled_loops, kernels
from gradientmail_core.tensors.changes import encode_change
from gradientmail_core.tensors.codec_integer import INT2
from gradientmail_core.tensors.encoded_fragment import encode_fragment
from gradientmail_core.tensors.error_feedback import FeedbackEncoder, Residual, allocate_residual
from gradientmail_core.tensors.kernels import SPAN
from gradientmail_core.tensors.model_formats import RoundedSpan
from gradientmail_core.tensors.schema import FragmentLayout, Piece
from tests.core.tensors.test_compiled_loops import both, decode, normal  # noqa: F401

SIZE = 5 * SPAN + 777


@pytest.fixture(autouse=True)
def runs_of_two_spans(monkeypatch):
    monkeypatch.setenv("GRADIENTMAIL_THREADS", "3")
    monkeypatch.setattr(kernels, "RUNS_PER_THREAD", 1)


def make_layout(*sizes):
    offsets = itertools.accumulate(sizes, initial=0)
    return FragmentLayout(0, tuple(Piece(str(n), (sizes[n],), next(offsets)) for n in range(len(sizes))))


def test_work_gets_the_rest_of_each_span_in_which_the_shortcut_stops():
    obstacles = [100, 3 * SPAN, SIZE - 5]
    taken, left = [], []

    def shortcut(start, stop):
        end = min([stop, *(place for place in obstacles if place >= start)])
        taken.append((start, end))
        return end

    kernels.for_spans(SIZE, lambda *span: left.append(span), shortcut)
    assert sorted(left) == [(100, SPAN), (3 * SPAN, 4 * SPAN), (SIZE - 5, SIZE)]
    assert sorted(taken) == [(0, 100), (SPAN, 2 * SPAN), (2 * SPAN, 3 * SPAN), (4 * SPAN, SIZE - 5)]


@pytest.mark.parametrize(("count", "scale"), [(2, 1.0), (2, 1e-22), (4, 1.0)])
def test_a_merge_is_the_weighted_mean(both, count, scale):  # noqa: F811
    layout = make_layout(3, 0, 2048, 9216, 100, 3 * SPAN, SIZE - 3 * SPAN - 11367)
    encoded = [encode_fragment(INT2, (normal(SIZE, n) + normal(SIZE, 9)) * np.float32(scale)) for n in range(count)]
    values = [decode(delta.parts, SIZE) for delta in encoded]
    mean = sum(delta * np.float32(1 / count) for delta in values)
    units = [delta.astype(float) / np.sqrt(np.square(delta, dtype=float).sum()) for delta in values]
    cosine = np.mean([(a * b).sum() for a, b in itertools.combinations(units, 2)])

    def sum_squares(delta):
        return [np.square(delta[piece.offset :][: piece.elements], dtype=float).sum() for piece in layout.pieces]

    def merge():
        squares = [sum_encoded_squares(delta, layout) for delta in encoded]
        np.testing.assert_allclose(squares[0], sum_squares(values[0]), rtol=1e-12)
        shares = [Contribution(str(n), 1.0, delta.read, squares[n], delta) for n, delta in enumerate(encoded)]
        return WeightedMean()(shares, layout)

    compiled, plain = both(merge)
    assert np.array_equal(compiled.delta, mean) and np.array_equal(plain.delta, mean)
    assert (compiled.squares.tolist(), compiled.cosine) == (plain.squares.tolist(), plain.cosine)
    np.testing.assert_allclose(compiled.squares, sum_squares(mean), rtol=1e-6)
    assert compiled.cosine == pytest.approx(cosine, abs=1e-4)


@pytest.mark.parametrize("places", [[slice(0, 4097)], [slice(-1, 9)], [slice(0, 3000), slice(2999, 4096)]], ids=str)
def test_squares_outside_of_the_sums_are_refused(both, places):  # noqa: F811
    terms, sums = [encode_fragment(INT2, normal(4096)).parts], np.empty(4096, np.float32)
    squares = compiled_loops.RowSquares(places, np.empty(len(places)))
    assert both(lambda: compiled_loops.add_int2(terms, [1.0], None, sums, squares)) == [False, False]


def test_a_change_continues_behind_a_group_that_is_left_to_numpy(both):  # noqa: F811
    previous, wanted = normal(SIZE, 1), normal(SIZE, 2)
    wanted[2 * SPAN + 300] = 1e30

    def check():
        stepped = wanted.copy()
        change = decode(encode_change(INT2, previous, stepped, Residual()).change.parts, SIZE)
        assert np.array_equal(stepped, previous + change)
        assert np.array_equal(np.sign(change[3 * SPAN :]), np.sign(wanted - previous)[3 * SPAN :])

    both(check)


@pytest.mark.parametrize("special", [0x3F808000, 0x3F818000, 0x7F7FFFFF, 0x7FFFFFFF], ids=hex)
def test_a_model_in_bf16_gets_the_same_delta_in_one_pass(both, special):  # noqa: F811
    """The special values are two ties, a number that rounds to infinity, and a NaN that could round to zero."""
    size = 4096 + 9
    base = normal(size)
    trained = ((base + np.float32(0.02) * normal(size, 1)).view(np.uint32) >> 16).astype(np.uint16)
    base.view(np.uint32)[3000] = special

    def subtract(start, out):
        subtract_part(base, trained, (RoundedSpan(0, size, "BF16"),), start, out)

    def encode_twice(operands):
        residual, written = Residual(), []
        for _ in range(2):
            encoder = FeedbackEncoder(INT2, residual, allocate_residual(size, "BF16"), 0.9)
            with np.errstate(all="ignore"):
                written += map(bytes, encoder.encode(size, subtract, operands).parts)
            residual = encoder.residual
        return written, bytes(residual.values)

    assert both(lambda: encode_twice((base, trained)) == encode_twice(None)) == [True, True]


def test_the_checksum_hashes_the_sums_of_each_span(both):  # noqa: F811
    values = normal(SIZE)
    digests = b""
    for start in range(0, SIZE, SPAN):
        span = values[start : start + SPAN]
        table = span[: span.size // 1024 * 1024].view(np.uint64).reshape(-1, 512)
        digests += hashlib.sha256(b"".join([table.sum(axis=1), table.sum(axis=0), span[2 * table.size :]])).digest()
    assert both(lambda: kernels.checksum(values)) == [hashlib.sha256(digests).hexdigest()] * 2


@pytest.mark.parametrize("target", range(3))
def test_a_difference_may_replace_an_operand(both, target):  # noqa: F811
    def check():
        arrays = [normal(SIZE + 1, seed)[1:] for seed in range(3)]
        expected = arrays[0] - arrays[1]
        kernels.subtract(arrays[0], arrays[1], arrays[target])
        return np.array_equal(arrays[target], expected)

    assert both(check) == [True, True]
