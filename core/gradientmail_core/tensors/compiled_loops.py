"""Calls the loops of ``compiled_loops.c``, which make a merge about twice as fast.

They are compiled at installation, if there is a C compiler. Each function here returns False if they weren't, or if its
arrays don't suit them. The caller then computes the same with numpy. Values decode to the same bits either way; sums
and products may differ in their last bits, as they do between processors.
"""

import ctypes
import hashlib
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final, TypeAlias

import numpy as np
from numpy.typing import NDArray

Floats: TypeAlias = NDArray[np.float32]

SOURCE: Final = Path(__file__).with_suffix(".c")
INSTRUCTION_SETS: Final = ("avx512", "avx2", "arm64")
"""From fast to slow."""
GROUP, MAX_WIDTH = 256, 64  # as in the source

_TYPES: Final = {"*": ctypes.c_void_p, "n": ctypes.c_ssize_t, "i": ctypes.c_int, "f": ctypes.c_float}
_ARGUMENTS: Final = {
    "add_bf16": "**nf",
    "subtract_to_bf16": "***n",
    "encode_int2": "*n**fff",
    "decode_int2": "**n*",
    "encode_difference": "***fn****fff",
    "add_int2": "***nn**",
    "add_squares": "*nn*",
    "sum_int2_squares": "**n*",
    "sum_table": "*nn*",
    "measure_tiles": "***nnnni*",
    "find_roots": "*nn*nff**",
    "step_vector": "***n",
    "step_tiles": "***nnnni*",
}


def load(instructions: str) -> ctypes.CDLL | None:
    """Return the library for a set of instructions, if it was compiled from this source and this processor has them."""
    try:
        version = hashlib.sha256(SOURCE.read_bytes()).hexdigest()[:8]
        library = ctypes.CDLL(str(SOURCE.with_name(f"{SOURCE.stem}.{version}.{instructions}.so")))
    except OSError:
        return None
    for name, letters in _ARGUMENTS.items():
        getattr(library, name).argtypes = [_TYPES[letter] for letter in letters]
    library.encode_difference.restype = ctypes.c_ssize_t
    return library if library.is_supported() else None


LIBRARY = next(filter(None, map(load, INSTRUCTION_SETS)), None)


def add_bf16(values: Floats, patterns: NDArray[np.uint16], factor: float) -> bool:
    """Add a multiple of bfloat16 numbers to the values."""
    size = values.size
    if not (LIBRARY and size % GROUP == 0 and _is_out(values, 4 * size) and _is_in(patterns, 2 * size)):
        return False
    LIBRARY.add_bf16(_find(values), _find(patterns), size, factor)
    return True


def subtract_to_bf16(a: Floats, b: Floats, patterns: NDArray[np.uint16]) -> bool:
    """Write ``a - b`` as bfloat16. Ties round away from zero, and NaN may become another value."""
    size = a.size
    if not (LIBRARY and size % GROUP == 0 and _is_in(a, 4 * size) and _is_in(b, 4 * size)):
        return False
    if not _is_out(patterns, 2 * size):
        return False
    LIBRARY.subtract_to_bf16(_find(a), _find(b), _find(patterns), size)
    return True


def encode_int2(
    rows: Floats, levels: Floats, packed: NDArray[np.uint8], border_share: float, safe_sums: tuple[float, float]
) -> bool:
    """Write two levels for each row, and two bits for each value. The magnitudes of all rows must have safe sums."""
    size = len(rows) * GROUP
    if not (LIBRARY and _is_in(rows, 4 * size) and _is_out(levels, 8 * len(rows)) and _is_out(packed, size // 4)):
        return False
    return bool(LIBRARY.encode_int2(_find(rows), len(rows), _find(levels), _find(packed), border_share, *safe_sums))


def decode_int2(packed: NDArray[np.uint8], scales: NDArray[np.uint8], rows: Floats) -> bool:
    """Write the level of each value, with its sign. All levels must be finite, and none negative."""
    size = len(rows) * GROUP
    if not (LIBRARY and _is_in(packed, size // 4) and _is_in(scales, 4 * len(rows)) and _is_out(rows, 4 * size)):
        return False
    return bool(LIBRARY.decode_int2(_find(packed), _find(scales), len(rows), _find(rows)))


def encode_difference(
    operands: tuple[Floats, Floats],
    earlier: NDArray[Any] | None,
    decay: float,
    results: tuple[NDArray[np.uint8], NDArray[np.uint8], NDArray[Any]],
    sums: Floats | None,
    limits: tuple[float, float, float],
) -> int:
    """Encode ``a - b + decay * earlier`` in INT2 in one pass. Return how many values are done; the rest is unchanged.

    The ``results`` are the scales, the codes and the new residual. Both residuals are bfloat16. ``sums`` gets ``b``
    plus the decoded values, and may be ``a``. ``limits`` are the border's share and the safe sums.
    """
    (a, b), (scales, packed, residual), size = operands, results, operands[0].size
    has_inputs = _is_in(a, 4 * size) and _is_in(b, 4 * size) and (earlier is None or _is_in(earlier, 2 * size))
    has_room = _is_out(scales, size // GROUP * 4) and _is_out(packed, size // 4) and _is_out(residual, 2 * size)
    if not (LIBRARY and size % GROUP == 0 and has_inputs and has_room and (sums is None or _is_out(sums, 4 * size))):
        return 0
    inputs = _find(a), _find(b), None if earlier is None else _find(earlier), decay, size // GROUP
    outputs = *map(_find, results), None if sums is None else _find(sums)
    return GROUP * int(LIBRARY.encode_difference(*inputs, *outputs, *limits))


def add_int2(
    terms: Sequence[Sequence[NDArray[np.uint8]]], factors: Sequence[float], base: Floats | None, sums: Floats
) -> bool:
    """Write the sum of ``base`` and of the ``terms`` times their factors. A term is the scales and the codes of INT2.

    All levels must be finite, and none negative; otherwise a part of ``sums`` may be written.
    """
    size, count = sums.size, len(terms)
    has_terms = all(_is_in(scales, size // GROUP * 4) and _is_in(packed, size // 4) for scales, packed in terms)
    if not (LIBRARY and size % GROUP == 0 and has_terms and 0 < count == len(factors) and _is_out(sums, 4 * size)):
        return False
    if base is not None and not _is_in(base, 4 * size):
        return False
    scales, packed = ((ctypes.c_void_p * count)(*map(_find, parts)) for parts in zip(*terms, strict=True))
    arrays = None if base is None else _find(base), _find(sums)
    return bool(LIBRARY.add_int2(packed, scales, (ctypes.c_float * count)(*factors), count, size // GROUP, *arrays))


def add_squares(values: Floats, sums: Floats) -> bool:
    """See the values as rows as long as ``sums``, and add their squares to it, from the first row to the last."""
    size, columns = values.size, sums.size
    if not (LIBRARY and columns % GROUP == 0 < columns and size % columns == 0):
        return False
    if not (_is_in(values, 4 * size) and _is_out(sums, 4 * columns)):
        return False
    LIBRARY.add_squares(_find(values), size, columns, _find(sums))
    return True


def sum_int2_squares(packed: NDArray[np.uint8], scales: NDArray[np.uint8], sums: NDArray[np.float64]) -> bool:
    """Write the sum of squares of each group."""
    groups = sums.size
    if not (LIBRARY and _is_in(packed, groups * GROUP // 4) and _is_in(scales, 4 * groups)):
        return False
    if not (_is_out(sums, 8 * groups) and sums.flags.aligned):
        return False
    LIBRARY.sum_int2_squares(_find(packed), _find(scales), groups, _find(sums))
    return True


def sum_table(table: NDArray[np.uint64], sums: NDArray[np.uint64]) -> bool:
    """Write the sums of all rows, and then those of all columns. They wrap around."""
    if not (LIBRARY and _is_in(table, 8 * table.size) and _is_out(sums, 8 * sum(table.shape)) and sums.flags.aligned):
        return False
    rows, columns = table.shape
    LIBRARY.sum_table(_find(table), rows, columns, _find(sums))
    return True


def measure_tiles(slab: Floats, earlier: Floats, is_tall: bool, grams: Floats, totals: list[float]) -> bool:
    """Write the inner products of the lines of each tile. ``grams`` has the shape (tiles, width, width).

    The inner products of ``earlier`` with the slab and with itself are written to the two ``totals``.
    """
    tiling = _describe_tiles(slab, is_tall, grams)
    if not (LIBRARY and tiling and grams.flags.writeable and _is_alike(earlier, slab)):
        return False
    sums = (ctypes.c_double * 2)()
    LIBRARY.measure_tiles(_find(slab), _find(earlier), sums, *tiling, _find(grams))
    totals[:] = sums
    return True


def find_roots(
    grams: Floats, stretches: Sequence[float], floor: float, min_squares: float, roots: Floats, cosines: Floats
) -> bool:
    """Write the matrix that whitens each tile and keeps its norm, and the cosine of the tile with its whitened form."""
    if not (LIBRARY and stretches and _is_stack(grams)):
        return False
    if not (_is_out(roots, grams.nbytes) and _is_out(cosines, 4 * len(grams))):
        return False
    steps = (ctypes.c_float * len(stretches))(*stretches), len(stretches)
    results = _find(roots), _find(cosines)
    LIBRARY.find_roots(_find(grams), grams.shape[1], len(grams), *steps, floor, min_squares, *results)
    return True


def step_outer(
    slabs: tuple[Floats, Floats, Floats, Floats, Floats],
    is_tall: bool,
    roots: Floats | None,
    factors: tuple[float, float, float, float],
    totals: list[float] | None = None,
) -> bool:
    """Take the outer step on ``slabs``: delta, earlier deltas, parameters, new earlier deltas and new parameters.

    The delta's tiles are whitened with their symmetric ``roots``. The first three ``factors`` are the step's shares of
    the whitened delta, the delta and the earlier deltas; the fourth is the momentum. A parameter that is zero stays so
    if its delta is zero. The last two slabs are written, and may be the same memory as an input.

    The inner products of the parameters with the delta and with themselves are added to the two ``totals``.
    """
    first = slabs[0]
    is_alike = all(_is_alike(slab, first) for slab in slabs)
    if not (LIBRARY and is_alike and slabs[3].flags.writeable and slabs[4].flags.writeable):
        return False
    sums = (ctypes.c_double * 2)(*totals or ())
    common = (ctypes.c_void_p * 5)(*map(_find, slabs)), (ctypes.c_float * 4)(*factors), sums
    if roots is None and first.flags.c_contiguous:
        LIBRARY.step_vector(*common, first.size)
    elif roots is not None and (tiling := _describe_tiles(first, is_tall, roots)):
        LIBRARY.step_tiles(*common, *tiling, _find(roots))
    else:
        return False
    if totals is not None:
        totals[:] = sums
    return True


def _describe_tiles(slab: Floats, is_tall: bool, stack: Floats) -> tuple[int, int, int, int, bool] | None:
    """Return stride, length, width, number and direction of the tiles, if the stack has a matrix for each."""
    if not (_is_matrix(slab) and _is_stack(stack)):
        return None
    (length, side), (tiles, width, _) = slab.shape if is_tall else slab.shape[::-1], stack.shape
    return (slab.strides[0] // 4, length, width, tiles, is_tall) if side == tiles * width else None


def _is_stack(array: Floats) -> bool:
    is_square = array.ndim == 3 and array.shape[1] == array.shape[2] <= MAX_WIDTH
    return is_square and array.dtype == np.float32 and array.flags.c_contiguous and array.flags.aligned


def _is_matrix(array: Floats) -> bool:
    return array.ndim == 2 and array.dtype == np.float32 and array.strides[1] == 4 and array.flags.aligned


def _is_alike(array: Floats, other: Floats) -> bool:
    return array.shape == other.shape and array.strides == other.strides and _is_matrix(array)


def _is_in(array: NDArray[Any], size_in_bytes: int) -> bool:
    return array.nbytes == size_in_bytes and array.flags.c_contiguous


def _is_out(array: NDArray[Any], size_in_bytes: int) -> bool:
    return _is_in(array, size_in_bytes) and array.flags.writeable


def _find(array: NDArray[Any]) -> int:
    return array.ctypes.data
