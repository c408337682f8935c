"""Each library of compiled loops that this processor can run, against numpy."""

import platform
import shutil
from pathlib import Path

import numpy as np
import pytest

from gradientmail_core.algorithms.outer_optimizers import CommittedState, Isotropic, MeasuredMerge
from gradientmail_core.node.learner.aligner import subtract_like_model
from gradientmail_core.node.learner.pullback import Pullback, compute_pullback, subtract_pullback
from gradientmail_core.tensors import compiled_loops
from gradientmail_core.tensors.changes import encode_change
from gradientmail_core.tensors.codec_buffers import ExactBuffers
from gradientmail_core.tensors.codec_integer import INT2
from gradientmail_core.tensors.encoded_fragment import encode_fragment
from gradientmail_core.tensors.error_feedback import FeedbackEncoder, Residual, allocate_residual
from gradientmail_core.tensors.kernels import SPAN
from gradientmail_core.tensors.model_formats import RoundedSpan, copy_as_fp32
from gradientmail_core.tensors.schema import FragmentLayout, Piece
from tests.core.membership.parts import make_run

GUARD = 64


@pytest.fixture(params=[name for name in compiled_loops.INSTRUCTION_SETS if compiled_loops.load(name)])
def both(request, monkeypatch):
    """Returns what a function gives with the library, and what it gives with numpy alone."""
    library = compiled_loops.load(request.param)

    def run(function):
        results = []
        for chosen in (library, None):
            monkeypatch.setattr(compiled_loops, "LIBRARY", chosen)
            results.append(function())
        return results

    return run


def normal(size, seed=0):
    return np.random.default_rng(seed).standard_normal(size, np.float32)


def decode(parts, size):
    values = np.empty(size, np.float32)
    INT2.decode(parts, 0, size, values)
    return values


def distance(a, b):
    return np.linalg.norm(a.astype(float) - b) / max(np.linalg.norm(b.astype(float)), 1e-300)


@pytest.mark.skipif(not shutil.which("cc"), reason="no compiler")
@pytest.mark.skipif(platform.machine() not in ("x86_64", "aarch64", "arm64"), reason="numpy does the work here")
def test_the_installation_has_compiled_them():
    assert compiled_loops.LIBRARY is not None, "run python scripts/compile_loops.py"


def test_a_library_of_another_source_is_not_loaded(tmp_path, monkeypatch):
    for path in compiled_loops.SOURCE.parent.glob("compiled_loops*.so"):
        shutil.copy(path, tmp_path)
    (tmp_path / "compiled_loops.c").write_bytes(compiled_loops.SOURCE.read_bytes() + b"\n")
    monkeypatch.setattr(compiled_loops, "SOURCE", tmp_path / "compiled_loops.c")
    assert not any(map(compiled_loops.load, compiled_loops.INSTRUCTION_SETS))


def test_a_library_of_another_system_is_not_loaded(tmp_path, monkeypatch):
    for path in compiled_loops.SOURCE.parent.glob("compiled_loops*.so"):
        (tmp_path / path.name).write_bytes(b"MZ" + bytes(1000))
    monkeypatch.setattr(compiled_loops, "SOURCE", Path(shutil.copy(compiled_loops.SOURCE, tmp_path)))
    assert not any(map(compiled_loops.load, compiled_loops.INSTRUCTION_SETS))


@pytest.mark.parametrize("levels", [(0, 3), (0x0001, 0x0100), (0x3000, 0x7F80), (0, 0x10000)], ids=str)
def test_any_payload_decodes_to_the_same_bits(both, levels):
    """Nodes with and without the loops must end on equal bytes: also with zeros, subnormal levels and garbage."""
    rng, size = np.random.default_rng(0), 256 * 200 + 77
    scales = rng.integers(*levels, 2 * 201).astype(np.uint16).view(np.uint8)
    packed = rng.integers(0, 256, -(-size // 4) + 1, np.uint8)[1:]
    compiled, plain = both(lambda: decode([scales, packed], size))
    assert compiled.tobytes() == plain.tobytes()


@pytest.mark.parametrize("scale", [0.0, 1e-30, 1e-12, 1e-4, 1.0, 1e15, 1e30])
def test_values_are_encoded_alike(both, scale):
    values = normal(256 * 40 + 5) ** 3 * np.float32(scale)
    values[:256], values[256:512], values[512:700] = 0.0, scale, 0.0
    compiled, plain = both(lambda: decode(encode_fragment(INT2, values).parts, values.size))
    assert distance(compiled, plain) < 1e-3


@pytest.mark.parametrize("fault", [np.nan, np.inf, -np.inf])
def test_a_value_that_is_not_finite_shows_in_its_group(both, fault):
    values = normal(1024)
    values[300] = fault
    for decoded in both(lambda: decode(encode_fragment(INT2, values).parts, values.size)):
        assert np.isfinite(decoded.reshape(4, 256)).all(axis=1).tolist() == [True, False, True, True]


@pytest.mark.parametrize("decay", [1.0, 0.5])
def test_error_feedback_keeps_the_same_residual(both, decay):
    def encode_twice():
        residual = Residual()
        for seed in range(2):
            encoder, values = (
                FeedbackEncoder(INT2, residual, allocate_residual(2048, "BF16"), decay),
                normal(2048, seed),
            )
            encoder.encode(2048, lambda _, out, values=values: np.copyto(out, values))
            residual = encoder.residual
        return (residual.values.astype(np.uint32) << 16).view(np.float32)

    assert distance(*both(encode_twice)) < 1e-3


@pytest.mark.parametrize("special", [0.5, 1e30, np.inf, np.nan])
@pytest.mark.parametrize("buffers", [(), (slice(0, 3),), (slice(700, 900), slice(2000, 2010))], ids=str)
@pytest.mark.parametrize("dtype", ["BF16", "F32"])
def test_one_pass_gives_the_bytes_of_the_separate_ones(both, special, buffers, dtype):
    size, codec = SPAN + 1000, ExactBuffers(INT2, buffers) if buffers else INT2
    a, b = normal(size, 1), normal(size, 2)
    a[256:512], a[1500] = b[256:512], special

    def subtract(start, out):
        np.subtract(a[start : start + out.size], b[start : start + out.size], out=out)

    def compare():
        results = []
        for operands in (None, (a, b)):
            residual, written = Residual(), []
            for _ in range(2):
                encoder = FeedbackEncoder(codec, residual, allocate_residual(size, dtype), 0.5)
                with np.errstate(invalid="ignore"):
                    parts, residual = encoder.encode(size, subtract, operands).parts, encoder.residual
                written += [*map(bytes, parts), bytes(residual.values)]
            results.append(written)
        stepped = a.copy()
        change = encode_change(codec, b, stepped, Residual(), dtype)
        assert (change is not None) == np.isfinite(special)
        if change is not None:
            assert bytes(change.change.parts[-1]) == results[0][len(change.change.parts) - 1]
            assert bytes(stepped) == bytes(b + change.change.read(0, size, np.empty(size, np.float32)))
        return results[0] == results[1]

    assert both(compare) == [True, True]


def test_one_pass_stops_before_what_it_cannot_encode(both):
    a, b = normal(2048, 1), normal(2048, 2)
    a[1100] = np.nan

    def find_end():
        parts = [np.empty(part.nbytes, np.uint8) for part in INT2.parts(2048)]
        encoder = FeedbackEncoder(INT2, Residual(), allocate_residual(2048, "BF16"))
        return encoder.encode_difference(256, 2048, (a, b), parts)

    assert both(find_end) == [1024, 256]


SHAPES = [
    (7,),
    (1000,),
    (2, 3),
    (16, 576),
    (576, 16),
    (65, 65),
    (47, 130),
    (130, 47),
    (3000, 70),
    (1210, 1200),
    (70, 9000),
    (33, 5, 3),
]


@pytest.mark.parametrize("shape", SHAPES + [(side, 100) for side in range(3, 64, 6)], ids=str)
@pytest.mark.parametrize("in_place", [False, True])
def test_the_outer_step_is_the_same_and_stays_inside_of_its_arrays(both, shape, in_place):
    size = int(np.prod(shape))
    layout = FragmentLayout(0, (Piece("odd", (3,), 0), Piece("weight", shape, 3)))
    outer = Isotropic().for_round(5, 95, 100, MeasuredMerge(layout, 1.7))

    def step():
        padded = [normal(size + 3 + 2 * GUARD, seed) for seed in range(5)]
        parameters, delta, earlier, stepped, momentum = (array[GUARD:-GUARD] for array in padded)
        earlier += delta
        parameters[::5] = delta[::10] = 0.0
        out = CommittedState(delta, (earlier,)) if in_place else CommittedState(stepped, (momentum,))
        outer.step(parameters, delta, (earlier,), 2, 2, out)
        assert not out.parameters[::10].any()
        return np.stack(padded)

    compiled, plain = both(step)
    assert np.array_equal(compiled[:, :GUARD], plain[:, :GUARD]) and np.array_equal(
        compiled[:, -GUARD:], plain[:, -GUARD:]
    )
    assert distance(compiled, plain) < 1e-5


@pytest.mark.sweep
@pytest.mark.parametrize(
    "shape", [(9,), (1030,), (16, 576), (3000, 128), (1100, 1088), (70, 1024), (200, 48), (40, 72)], ids=str
)
@pytest.mark.parametrize("shifts", [(0, 0), (0, 8), (8, 0), (4, 4), (15, 15)], ids=str)
@pytest.mark.parametrize("in_place", [False, True])
def test_the_outer_step_is_the_same_where_it_writes_whole_cache_lines(both, shape, shifts, in_place):
    size = int(np.prod(shape))
    outer = Isotropic().for_round(5, 95, 100, MeasuredMerge(FragmentLayout(0, (Piece("weight", shape, 0),)), 1.7))

    def place(seed, shift):
        """Return values that begin so far behind the start of a cache line."""
        memory = np.zeros(size + 32, np.float32)
        values = memory[-memory.ctypes.data % 64 // 4 + shift :][:size]
        values[:] = normal(size, seed)
        return values

    def step():
        parameters, delta, earlier, stepped, momentum = map(place, range(5), (0, *shifts, *shifts))
        earlier += delta
        out = CommittedState(delta, (earlier,)) if in_place else CommittedState(stepped, (momentum,))
        outer.step(parameters, delta, (earlier,), 2, 2, out)
        assert all(np.count_nonzero(array.base) == np.count_nonzero(array) for array in (out.parameters, *out.state))
        return np.stack([parameters, delta, earlier, stepped, momentum])

    assert distance(*both(step)) < 1e-5


@pytest.mark.parametrize("seed", range(24))
def test_the_outer_step_is_the_same_for_deltas_of_low_rank(both, seed):
    """As real deltas are. The iteration for their roots enlarges rounding errors the most."""
    rng = np.random.default_rng(seed)
    shape, rank = tuple(rng.permutation([rng.integers(2, 700), rng.integers(2, 2600)]).tolist()), 1 + seed % 4
    outer = Isotropic().for_round(5, 50, 100, MeasuredMerge(FragmentLayout(0, (Piece("weight", shape, 0),)), 1.7))
    low = rng.standard_normal((shape[0], rank), np.float32) @ rng.standard_normal((rank, shape[1]), np.float32)
    delta = low.ravel() + np.float32(0.1 ** (seed % 3 + 1)) * normal(low.size)

    def step():
        parameters, earlier = normal(low.size, 1), delta + normal(low.size, 2)
        outer.step(parameters, delta, (earlier,), 2, 2)
        return np.stack([parameters, earlier])

    assert distance(*both(step)) < 1e-3


def test_arrays_that_do_not_fit_are_left_to_numpy(both):
    rows, packed, scales = np.zeros((2, 256), np.float32), np.zeros(128, np.uint8), np.zeros(8, np.uint8)
    frozen = rows.copy()
    frozen.flags.writeable = False
    arguments = [
        (packed, scales, rows),
        (packed[:-1], scales, rows),
        (packed, scales[:4], rows),
        (packed, scales, rows[:, ::-1]),
        (packed, scales, frozen),
    ]
    compiled, plain = both(lambda: [compiled_loops.decode_int2(*each) for each in arguments])
    assert compiled == [True, False, False, False, False] and not any(plain)


BAND = compiled_loops.Place(start=5, stride=40, length=30, width=8, tiles=2, is_tall=True)


@pytest.mark.parametrize(
    "fault", [{"start": -1}, {"stride": 0}, {"length": 0}, {"width": 65}, {"width": 1}, {"tiles": 0}], ids=str
)
def test_places_that_the_loops_cannot_work_on_are_refused(fault):
    with pytest.raises(ValueError, match="can't work on"):
        compiled_loops.Places.of([BAND, BAND._replace(**fault)])


@pytest.mark.parametrize("short", [None, "values", "roots", "sums"])
def test_bands_that_end_behind_an_array_are_left_to_numpy(both, short):
    places = compiled_loops.Places.of([BAND])
    assert (places.end, places.root_elements) == (5 + 29 * 40 + 16, 128)
    values, roots = normal(places.end - (short == "values")), np.zeros(128 - (short == "roots"), np.float32)

    def call():
        sums, shares = np.zeros(4 - (short == "sums")), np.zeros(5 - (short == "sums"), np.float32)
        return [
            compiled_loops.measure_bands(values, values, places, ((2.0,), 0.05, 0.0), roots, sums),
            compiled_loops.step_bands((values,) * 5, places, roots, shares),
        ]

    assert both(call) == [[short is None] * 2, [False] * 2]


def test_changes_of_a_model_in_bf16_are_the_same(both):
    layout = make_run().layouts[0]
    spans = (RoundedSpan(0, layout.size, "BF16"),)
    base = normal(layout.size)
    trained = ((base + 0.02 * normal(layout.size, 1)).view(np.uint32) >> 16).astype(np.uint16)
    trained[:4] = 0x7FFF, 0x7F80, 0, 1  # NaN, infinity, zero and the smallest number

    def compute():
        pullback = Pullback(0, 0, compute_pullback(layout, base, trained, spans, 0.5))
        change = trained.copy()
        subtract_like_model(base, change, spans, out=change)
        subtract_pullback(pullback, change, 0)
        return copy_as_fp32(np.concatenate([pullback.values, change]))

    np.testing.assert_array_equal(*both(compute))
