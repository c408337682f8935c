import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from gradientmail_core.tensors.codec_integer import INT2, INT4, INT8
from tests.core.tensors.encoding import decode, round_trip


@pytest.mark.parametrize(("codec", "largest"), [(INT8, 127), (INT4, 7)], ids=["INT8", "INT4"])
@settings(max_examples=50, deadline=None)
@given(seed=st.integers(0, 2**20), size=st.integers(1, 700), exponent=st.integers(-36, 37), spread=st.integers(0, 8))
def test_integer_error_is_at_most_half_a_step(codec, largest, seed, size, exponent, spread):
    rng = np.random.default_rng(seed)
    values = (rng.standard_normal(size) * 10.0 ** (exponent - rng.integers(0, spread + 1, size))).astype(np.float32)
    out, (scales, _) = round_trip(codec, values)
    scale = (scales.view(np.uint16).astype(np.uint32) << 16).view(np.float32).astype(np.float64)
    amax = np.maximum.reduceat(np.abs(values), np.arange(0, size, 256)).astype(np.float64)
    assert (scale <= np.maximum(amax / largest * (1 + 2**-7), 2.0**-126)).all()
    error = np.abs(out.astype(np.float64) - values)
    assert (error <= np.repeat(scale, 256)[:size] * (0.5 + 1e-4)).all()


def test_multiples_of_the_scale_are_exact():
    for codec, largest in ((INT8, 127), (INT4, 7)):
        values = np.resize(np.arange(-largest, largest + 1), 256).astype(np.float32) * np.float32(2**-20)
        assert np.array_equal(round_trip(codec, values)[0], values)


def test_ties_are_rounded_to_even():
    values = np.array([127, 0.5, 1.5, 2.5, -0.5, -1.5, -2.5], np.float32)
    assert round_trip(INT8, values)[0].tolist() == [127, 0, 2, 2, 0, -2, -2]


@pytest.mark.parametrize("codec", [INT8, INT4], ids=["INT8", "INT4"])
def test_largest_float_stays_finite(codec):
    top = np.finfo(np.float32).max
    out, _ = round_trip(codec, np.array([top, -top, 1.0], np.float32))
    assert np.isfinite(out).all() and np.allclose(out[:2] / top, [1, -1], rtol=0.01)


def test_int2_is_exact_for_four_levels():
    levels = np.array([0.25, -0.25, 1.5, -1.5], np.float32)
    values = np.random.default_rng(0).choice(levels, 1000)
    assert np.array_equal(round_trip(INT2, values)[0], values)


@settings(max_examples=60, deadline=None)
@given(
    seed=st.integers(0, 2**20),
    size=st.integers(1, 700),
    exponent=st.integers(-36, 36),
    spread=st.integers(0, 8),
)
def test_int2_error_is_at_most_the_norm(seed, size, exponent, spread):
    rng = np.random.default_rng(seed)
    values = (rng.standard_normal(size) * 10.0 ** (exponent - rng.integers(0, spread + 1, size))).astype(np.float32)
    out, _ = round_trip(INT2, values)
    starts = np.arange(0, size, 256)
    error = np.add.reduceat((out.astype(np.float64) - values) ** 2, starts)
    total = np.add.reduceat(values.astype(np.float64) ** 2, starts)
    assert (error <= total * (1 + 2**-12) + 2.0**-250).all()


def test_int2_error_for_normal_values():
    values = np.random.default_rng(0).standard_normal(2**16, dtype=np.float32)
    out, _ = round_trip(INT2, values)
    assert np.linalg.norm(out - values) < 0.345 * np.linalg.norm(values)


@pytest.mark.parametrize("freedom", [2, 3, 10])
def test_int2_error_for_heavy_tails_is_near_the_best_possible(freedom):
    values = np.random.default_rng(0).standard_t(freedom, 2**16).astype(np.float32)
    sums, low = np.sort(np.abs(values).reshape(-1, 256)).cumsum(axis=1, dtype=float), np.arange(1, 256)
    kept = (sums[:, :-1] ** 2 / low + (sums[:, -1:] - sums[:, :-1]) ** 2 / (256 - low)).max(axis=1).sum()
    best = np.sqrt(np.square(values, dtype=float).sum() - kept)
    assert np.linalg.norm(round_trip(INT2, values)[0] - values) < 1.2 * best


def test_int2_remainder_stays_small_if_outliers_repeat():
    values = np.random.default_rng(0).standard_t(2, 2**12).astype(np.float32)
    remainder = np.zeros_like(values)
    for _ in range(300):
        remainder += values
        remainder -= round_trip(INT2, remainder)[0]
        assert np.linalg.norm(remainder) < 1.5 * np.linalg.norm(values)


@pytest.mark.parametrize("patterns", [[0x3F80, 0x4049, 0x0001, 0x7F7F], [0, 0, 0x3F80], [0x8000, 0xBF80, 0, 0x7F80]])
def test_int2_decodes_to_the_bytes_that_runs_have_committed(patterns):
    rng, size = np.random.default_rng(0), 40 * 256 + 7
    scales, packed = rng.choice(patterns, 82).astype(np.uint16), rng.integers(0, 256, -(-size // 4), np.uint8)
    low, high = (scales.astype(np.uint32) << 16).view(np.float32).reshape(-1, 2)[np.arange(size) // 256].T
    codes = (packed[:, None] >> np.arange(0, 8, 2) & 3).ravel()[:size]
    with np.errstate(invalid="ignore"):
        expected = np.float32([1, 0, -1, 0])[codes] * low + np.float32([0, 1, 0, -1])[codes] * high
    assert decode(INT2, [scales.view(np.uint8), packed], 0, size).tobytes() == expected.tobytes()
