"""Calls the loops of ``compiled_loops.c``, which make a merge about three times as fast.

They are compiled at installation, if there is a C compiler. Each function here returns False if they weren't, or if its
arrays don't suit them. The caller then computes the same with numpy. Values decode to the same bits either way; sums
and products may differ in their last bits, as they do between processors.
"""

import ctypes
import hashlib
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, NamedTuple, Self, TypeAlias

import numpy as np
from numpy.typing import NDArray

Floats: TypeAlias = NDArray[np.float32]

SOURCE: Final = Path(__file__).with_suffix(".c")
INSTRUCTION_SETS: Final = ("avx512", "avx2", "arm64")
"""From fast to slow."""
# All as in the C source.
GROUP = 256
MAX_WIDTH = 64
CACHE_LINE = 64

_TYPES: Final = {"*": ctypes.c_void_p, "n": ctypes.c_ssize_t, "i": ctypes.c_int, "f": ctypes.c_float}
# The arguments of each C function, with a letter of _TYPES for each.
_ARGUMENTS: Final = {
    "add_bf16": "**nf",
    "subtract_to_bf16": "***n",
    "approach_in_bf16": "**f*n",
    "subtract_in_bf16": "**n",
    "encode_int2": "*n**fff",
    "decode_int2": "**n*",
    "encode_difference": "**i*fn****fff",
    "add_int2": "***nn***n*",
    "add_squares": "*nn*",
    "sum_int2_squares": "**n*",
    "subtract": "***n",
    "sum_tables": "*nnn*",
    "measure_bands": "***n*nff**",
    "step_bands": "**n**",
}


def load(instructions: str) -> ctypes.CDLL | None:
    """Load the compiled C loops for an instruction set, such as ``"avx2"``.

    Returns None if they weren't compiled from the current source, or if this processor lacks the instructions.
    """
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
    """Add ``factor`` times the bfloat16 numbers in ``patterns`` to ``values``, in place.

    Returns False, and does nothing, if the compiled loop is missing or can't take these arrays.
    """
    size = values.size
    if not (LIBRARY and size % GROUP == 0 and _is_output(values, 4 * size) and _is_input(patterns, 2 * size)):
        return False
    LIBRARY.add_bf16(_address(values), _address(patterns), size, factor)
    return True


def subtract_to_bf16(a: Floats, b: Floats, patterns: NDArray[np.uint16]) -> bool:
    """Write ``a - b`` to ``patterns`` as bfloat16. Ties round away from zero, and NaN may become another value.

    Returns False, and does nothing, if the compiled loop is missing or can't take these arrays.
    """
    size = a.size
    if not (LIBRARY and size % GROUP == 0 and _is_input(a, 4 * size) and _is_input(b, 4 * size)):
        return False
    if not _is_output(patterns, 2 * size):
        return False
    LIBRARY.subtract_to_bf16(_address(a), _address(b), _address(patterns), size)
    return True


def approach_in_bf16(target: Floats, own: NDArray[Any], share: float, out: NDArray[Any]) -> bool:
    """Write to ``out`` the change that moves the bfloat16 numbers ``own`` a ``share`` of the way to ``target``.

    The point on the way is rounded to bfloat16 before ``own`` is subtracted, and the change is bfloat16 too. Returns
    False, and does nothing, if the compiled loop is missing or can't take these arrays.
    """
    size = own.size
    if not (LIBRARY and _is_input(target, 4 * size) and _is_input(own, 2 * size) and _is_output(out, 2 * size)):
        return False
    if not _are_aligned(target, own, out):
        return False
    LIBRARY.approach_in_bf16(_address(target), _address(own), share, _address(out), size)
    return True


def subtract_in_bf16(values: NDArray[Any], others: NDArray[Any]) -> bool:
    """Subtract ``others`` from ``values`` in place. Both hold the bit patterns of bfloat16 numbers.

    Returns False, and does nothing, if the compiled loop is missing or can't take these arrays.
    """
    size = values.size
    if not (LIBRARY and _is_output(values, 2 * size) and _is_input(others, 2 * size) and _are_aligned(values, others)):
        return False
    LIBRARY.subtract_in_bf16(_address(values), _address(others), size)
    return True


def encode_int2(
    rows: Floats, levels: Floats, packed: NDArray[np.uint8], border_share: float, safe_sums: tuple[float, float]
) -> bool:
    """Quantize rows of 256 values to INT2: write two magnitudes for each row, and two bits for each value.

    Args:
        levels: Gets the low and the high magnitude of each row, in fp32.
        packed: Gets the codes.
        border_share: The border between low and high values, as a share of a row's ``Σx² / Σ|x|``.
        safe_sums: The range in which each row's ``Σ|x|`` must lie, unless it is 0.

    Returns:
        False if the compiled loop is missing or can't take these arrays, or if a row's sum is out of range. Some rows
        may have been written then.
    """
    size = len(rows) * GROUP
    if not (
        LIBRARY and _is_input(rows, 4 * size) and _is_output(levels, 8 * len(rows)) and _is_output(packed, size // 4)
    ):
        return False
    return bool(
        LIBRARY.encode_int2(_address(rows), len(rows), _address(levels), _address(packed), border_share, *safe_sums)
    )


def decode_int2(packed: NDArray[np.uint8], scales: NDArray[np.uint8], rows: Floats) -> bool:
    """Decode INT2 codes into rows of 256 values: each gets its sign, and its row's low or high magnitude.

    Returns False if the compiled loop is missing or can't take these arrays, or if a magnitude in ``scales`` is
    negative or not finite. Some rows may have been written then.
    """
    size = len(rows) * GROUP
    if not (
        LIBRARY and _is_input(packed, size // 4) and _is_input(scales, 4 * len(rows)) and _is_output(rows, 4 * size)
    ):
        return False
    return bool(LIBRARY.decode_int2(_address(packed), _address(scales), len(rows), _address(rows)))


def encode_difference(
    operands: tuple[Floats, NDArray[Any]],
    earlier: NDArray[Any] | None,
    decay: float,
    results: tuple[NDArray[np.uint8], NDArray[np.uint8], NDArray[Any]],
    sums: Floats | None,
    limits: tuple[float, float, float],
) -> int:
    """Encode ``a - b + decay * earlier`` in INT2 in one pass, and keep the rounding error for error feedback.

    Args:
        operands: ``a`` and ``b``. If ``b`` holds the bit patterns of bfloat16, ``a`` is first rounded to that format.
        earlier: The rounding error of the encoding before, in bfloat16; None for zeros.
        results: The arrays for the scales, for the codes, and for the new rounding error in bfloat16.
        sums: If given, gets ``b`` plus the decoded values. It may be ``a``. ``b`` must be in fp32 for this.
        limits: The ``border_share`` and both ``safe_sums`` of :func:`encode_int2`.

    Returns:
        How many values were encoded, from the start; the outputs for the others are unchanged. The loop stops at a
        group whose sum isn't safe. The result is 0 if the compiled loop is missing or can't take these arrays.
    """
    a, b = operands
    scales, packed, residual = results
    size = a.size
    is_bf16 = b.dtype == np.uint16 and sums is None
    has_operands = _is_input(a, 4 * size) and _is_input(b, (2 if is_bf16 else 4) * size)
    has_inputs = has_operands and (earlier is None or _is_input(earlier, 2 * size))
    has_parts = _is_output(scales, size // GROUP * 4) and _is_output(packed, size // 4)
    has_outputs = has_parts and _is_output(residual, 2 * size) and (sums is None or _is_output(sums, 4 * size))
    if not (LIBRARY and size % GROUP == 0 and has_inputs and has_outputs):
        return 0

    inputs = _address(a), _address(b), is_bf16, None if earlier is None else _address(earlier), decay, size // GROUP
    outputs = *map(_address, results), None if sums is None else _address(sums)
    return GROUP * int(LIBRARY.encode_difference(*inputs, *outputs, *limits))


class RowSquares(NamedTuple):
    """A request for the sums of squares of some parts of an array, which a loop fills in while it writes the array.

    Each part is seen as rows of 2048 values, as in ``algorithms/reduction.py``. Only its whole rows count.

    Attributes:
        places: The parts, in order and without overlaps.
        totals: Gets the sum of each.
    """

    places: Sequence[slice]
    totals: NDArray[np.float64]


def add_int2(
    terms: Sequence[Sequence[NDArray[np.uint8]]],
    factors: Sequence[float],
    base: Floats | None,
    sums: Floats,
    squares: RowSquares | None = None,
) -> bool:
    """Write ``base`` plus a weighted sum of INT2-encoded arrays to ``sums``, decoding them on the way.

    Args:
        terms: The scales and the codes of each array.
        factors: The weight of each array.
        base: None counts as zeros.
        squares: If given, the squares of ``sums`` are added up on the way.

    Returns:
        False if the compiled loop is missing or can't take these arrays, or if a scale is negative or not finite. A
        part of ``sums`` may have been written then.
    """
    size = sums.size
    count = len(terms)
    terms_fit = all(_is_input(scales, size // GROUP * 4) and _is_input(packed, size // 4) for scales, packed in terms)
    has_terms = terms_fit and 0 < count == len(factors)
    if not (LIBRARY and size % GROUP == 0 and has_terms and _is_output(sums, 4 * size)):
        return False
    if base is not None and not _is_input(base, 4 * size):
        return False
    places, totals = squares or ((), np.empty(0))
    borders = [border for place in places for border in (place.start, place.stop)]
    is_ordered = [0, *borders, size] == sorted([0, *borders, size])
    if not (is_ordered and _is_output(totals, 8 * len(places)) and totals.flags.aligned):
        return False

    c_scales = (ctypes.c_void_p * count)(*(_address(scales) for scales, _ in terms))
    c_packed = (ctypes.c_void_p * count)(*(_address(packed) for _, packed in terms))
    c_factors = (ctypes.c_float * count)(*factors)
    inputs = c_packed, c_scales, c_factors, count, size // GROUP, None if base is None else _address(base)
    segments = (ctypes.c_ssize_t * len(borders))(*borders), len(places), _address(totals)
    return bool(LIBRARY.add_int2(*inputs, _address(sums), *segments))


def add_squares(values: Floats, sums: Floats) -> bool:
    """View ``values`` as rows as long as ``sums``, and add each row's squares to ``sums``, in the rows' order.

    Returns False, and does nothing, if the compiled loop is missing or can't take these arrays.
    """
    size = values.size
    columns = sums.size
    if not (LIBRARY and columns > 0 and columns % GROUP == 0 and size % columns == 0):
        return False
    if not (_is_input(values, 4 * size) and _is_output(sums, 4 * columns)):
        return False
    LIBRARY.add_squares(_address(values), size, columns, _address(sums))
    return True


def sum_int2_squares(packed: NDArray[np.uint8], scales: NDArray[np.uint8], sums: NDArray[np.float64]) -> bool:
    """Write to ``sums`` the sum of the squared values of each INT2-encoded group, without decoding the values.

    Returns False, and does nothing, if the compiled loop is missing or can't take these arrays.
    """
    groups = sums.size
    if not (LIBRARY and _is_input(packed, groups * GROUP // 4) and _is_input(scales, 4 * groups)):
        return False
    if not (_is_output(sums, 8 * groups) and sums.flags.aligned):
        return False
    LIBRARY.sum_int2_squares(_address(packed), _address(scales), groups, _address(sums))
    return True


def subtract(a: Floats, b: Floats, out: Floats) -> bool:
    """Write ``a - b`` to ``out``, which may be one of them.

    Returns False, and does nothing, if the compiled loop is missing or can't take these arrays.
    """
    size = out.size
    if not (LIBRARY and size % GROUP == 0 and a.dtype == b.dtype == out.dtype == np.float32):
        return False
    if not (_is_input(a, 4 * size) and _is_input(b, 4 * size) and _is_output(out, 4 * size)):
        return False
    LIBRARY.subtract(_address(a), _address(b), _address(out), size)
    return True


def sum_tables(tables: NDArray[np.uint64], sums: NDArray[np.uint64]) -> bool:
    """Write to ``sums``, for each table, the sum of each row and then that of each column. Sums wrap around at 2^64.

    Returns False, and does nothing, if the compiled loop is missing or can't take these arrays.
    """
    count, rows, columns = tables.shape
    if not (LIBRARY and _is_input(tables, 8 * tables.size) and 8 * columns % CACHE_LINE == 0):
        return False
    if not (_is_output(sums, 8 * count * (rows + columns)) and sums.flags.aligned):
        return False
    LIBRARY.sum_tables(_address(tables), count, rows, columns, _address(sums))
    return True


class Place(NamedTuple):
    """The position of a *band* in a flat fragment: a block of a weight matrix that consists of equal tiles.

    A band of the width 1 is a single vector.

    Attributes:
        start: The index of the band's first element.
        stride: The distance from one row of the matrix to the next.
        length: The rows of a tile in a tall band, and otherwise its columns.
        width: The tile's other side.
        tiles: The number of tiles.
        is_tall: True if the tiles lie side by side, and False if they lie below each other.
    """

    start: int
    stride: int
    length: int
    width: int
    tiles: int
    is_tall: bool

    @property
    def end(self) -> int:
        """The index in the flat fragment after the band's last element."""
        side = self.width * self.tiles
        rows, columns = (self.length, side) if self.is_tall else (side, self.length)
        return self.start + (rows - 1) * self.stride + columns


@dataclass(frozen=True, slots=True)
class Places:
    """The positions of several bands (blocks of weight matrices), in the form that the C loops read.

    Attributes:
        table: A row with the fields of each band's :class:`Place`.
        end: The index in the flat fragment after the last element of any band.
        root_elements: The total size of the *roots*: a whitening matrix of ``width`` x ``width`` for each tile.
    """

    table: NDArray[np.intp]
    end: int
    root_elements: int

    @classmethod
    def of(cls, places: Sequence[Place]) -> Self:
        """Build the table for the C loops from bands' positions; raise ValueError for a band they can't work on."""
        for place in places:
            has_valid_extent = place.start >= 0 and min(place.stride, place.length, place.width, place.tiles) >= 1
            is_vector = place.tiles == 1 and not place.is_tall
            has_valid_width = place.width <= MAX_WIDTH and (place.width != 1 or is_vector)
            if not (has_valid_extent and has_valid_width):
                raise ValueError(f"The loops can't work on {place}.")
        root_elements = sum(place.tiles * place.width**2 for place in places)
        return cls(np.array(places, np.intp), max(place.end for place in places), root_elements)


def measure_bands(
    delta: Floats,
    earlier: Floats,
    places: Places,
    iteration: tuple[Sequence[float], float, float],
    roots: Floats,
    sums: NDArray[np.float64],
) -> bool:
    """Compute the whitening matrix of each tile of a delta, and four inner products for each band of tiles.

    Whitening makes a tile's singular values about equal, and keeps its norm.

    Args:
        delta: The flat update of a fragment.
        earlier: The momentum of the earlier deltas.
        places: The positions of the bands in both arrays.
        iteration: The settings of the iteration that finds the matrices: the stretch factor of each step, the floor
            below which directions stay short, and the smallest sum of squares that doesn't count as 0.
        roots: Gets the whitening matrices.
        sums: Four numbers for each band, to which the products are added: of the delta with itself and with its
            whitened form, and of ``earlier`` with the delta and with itself.

    Returns:
        False, without doing anything, if the compiled loop is missing or can't take these arrays.
    """
    count = len(places.table)
    stretches, floor, min_squares = iteration
    if not (LIBRARY and stretches and _holds_bands(delta, places) and _holds_bands(earlier, places)):
        return False
    has_outputs = _is_output(roots, 4 * places.root_elements) and _is_output(sums, 4 * 8 * count)
    if not (has_outputs and _are_aligned(roots, sums)):
        return False

    bands = _address(places.table), count
    settings = (ctypes.c_float * len(stretches))(*stretches), len(stretches), floor, min_squares
    LIBRARY.measure_bands(_address(delta), _address(earlier), *bands, *settings, _address(roots), _address(sums))
    return True


def step_bands(
    arrays: tuple[Floats, Floats, Floats, Floats, Floats], places: Places, roots: Floats, shares: Floats
) -> bool:
    """Apply the outer optimizer's step with whitened deltas to some bands (blocks of weight matrices).

    This is the compiled form of :func:`gradientmail_core.algorithms.band_steps.step_bands`.

    Args:
        arrays: The delta, the momentum and the parameters, and then the outputs for the new momentum and the new
            parameters. An output may be the same memory as an input.
        places: The positions of the bands in these arrays.
        roots: The tiles' whitening matrices, from :func:`measure_bands`.
        shares: Five coefficients for each band, as in ``band_steps.Shares``.

    Returns:
        False, without doing anything, if the compiled loop is missing or can't take these arrays.
    """
    count = len(places.table)
    is_writeable = arrays[3].flags.writeable and arrays[4].flags.writeable
    if not (LIBRARY and is_writeable and all(_holds_bands(array, places) for array in arrays)):
        return False
    has_inputs = _is_input(roots, 4 * places.root_elements) and _is_input(shares, 5 * 4 * count)
    if not (has_inputs and _are_aligned(roots, shares)):
        return False
    addresses = (ctypes.c_void_p * 5)(*map(_address, arrays))
    LIBRARY.step_bands(addresses, _address(places.table), count, _address(roots), _address(shares))
    return True


def _holds_bands(array: Floats, places: Places) -> bool:
    """Return whether an array is contiguous, aligned fp32, and long enough to contain all bands in ``places``."""
    return array.dtype == np.float32 and array.size >= places.end and array.flags.c_contiguous and array.flags.aligned


def _are_aligned(*arrays: NDArray[Any]) -> bool:
    """Return whether the memory of every array is aligned for its dtype."""
    return all(array.flags.aligned for array in arrays)


def _is_input(array: NDArray[Any], size_in_bytes: int) -> bool:
    """Return whether a C loop can read the array: it is contiguous, and has exactly this size."""
    return array.nbytes == size_in_bytes and array.flags.c_contiguous


def _is_output(array: NDArray[Any], size_in_bytes: int) -> bool:
    """Return whether a C loop can write the array: it is contiguous, writable, and has exactly this size."""
    return _is_input(array, size_in_bytes) and array.flags.writeable


def _address(array: NDArray[Any]) -> int:
    """Return the memory address of an array's first element."""
    return array.ctypes.data
