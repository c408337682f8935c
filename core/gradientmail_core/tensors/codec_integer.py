"""Integer codecs: INT8, INT4 and INT2, with one or two scales for each group of 256 values.

INT8 and INT4 are uniform and symmetric: ``q = round(x / s)`` with ``|q| <= Q``, where Q is 127 or 7. The scale ``s`` is
a bfloat16, rounded up, because a half-precision scale would lose small deltas. With ``amax``, the largest magnitude in
the group, ``s <= amax/Q·(1 + 2^-7)``, and the error is at most ``s/2``.

INT2 has four levels for each group, ``±low`` and ``±high``: the means of the magnitudes below and above a border. For
normally distributed values the error is 0.342 of the norm. For any values ``‖x − x̂‖² = ‖x‖² − ‖x̂‖²``, up to the
rounding of the levels; error feedback needs that to converge. The last bits of its sums depend on the CPU, so another
one may encode differently. All decode alike.

In all three, zero stays zero, so a value that no node trains stays exact. For that, INT2's ``low`` is 0 in a group that
contains a zero. Its three levels have an error of 0.436.
"""

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from gradientmail_core.tensors import compiled_loops
from gradientmail_core.tensors.codec_base import Uint8Array
from gradientmail_core.tensors.codec_float import round_to_bf16, widen_bf16
from gradientmail_core.tensors.codec_groups import (
    INFINITE,
    GroupedCodec,
    Rows,
    build_byte_table,
    code_scratch,
    largest_magnitudes,
    pack_codes,
    unpack_values,
)
from gradientmail_core.tensors.kernels import scratch

SMALLEST_NORMAL = np.float32(2.0**-126)
LARGEST = float(np.finfo(np.float32).max)
ROUNDING = np.float32(1.5 * 2**23)
"""Adding this to a float below 2^22 leaves the nearest integer in the low bits, ties to even."""

BF16_NAN = 0x7FC0
SIGN = np.uint32(0x80000000)
BORDER_SHARE = np.float32(0.79)
"""The best border between INT2's levels, as a share of ``Σx² / Σ|x|``: 0.78 for normal values, 0.80 for Laplace's
distribution. Outliers raise that quotient until they have the high level for themselves."""
ZERO_BORDER_SHARE = np.float32(0.5)
"""The border's share if the low level is zero: 0.49 for normal values, 0.50 for Laplace's distribution."""
SAFE_SUMS = 2.0**-40, 2.0**60
"""If the sum of a group's magnitudes is within this range, fp32 can hold their squares."""


@dataclass(frozen=True, slots=True)
class UniformCoder:
    """The quantizer of INT8 and INT4: each value becomes a signed integer, times a bfloat16 scale for its group.

    The integers range from ``-largest`` to ``largest``, and are stored in two's complement with 8 or 4 ``bits``.
    """

    bits: int
    largest: int
    code_dtype: str
    scale_dtype: str = "BF16"
    scales_per_group: int = 1

    def encode(self, rows: Rows, scales: Uint8Array, packed: Uint8Array) -> None:
        """Quantize each row: write its scale to ``scales``, and its values as integer multiples to ``packed``."""
        inverse = self._write_scales(largest_magnitudes(rows), scales.view(np.uint16))
        scaled = scratch("scaled", rows.size, np.float32).reshape(rows.shape)
        with np.errstate(invalid="ignore", under="ignore"):
            np.multiply(rows, inverse[:, None], out=scaled)
            np.add(scaled, ROUNDING, out=scaled)
        rounded_bits = scaled.reshape(-1).view(np.uint32)
        if self.bits == 8:
            np.copyto(packed, rounded_bits, casting="unsafe")
        else:
            codes = code_scratch(rows)
            np.copyto(codes, rounded_bits, casting="unsafe")
            pack_codes(np.bitwise_and(codes, 0xF, out=codes), self.bits, packed)

    def decode(self, packed: Uint8Array, scales: Uint8Array, rows: Rows) -> None:
        """Write the ``packed`` integers, times the scale of their row, to the fp32 array ``rows``."""
        integers = packed.view(np.int8) if self.bits == 8 else _unpack_halves(packed)[: rows.size]
        np.copyto(rows.reshape(-1), integers)
        with np.errstate(invalid="ignore", over="ignore", under="ignore"):
            np.multiply(rows, _read_scales(scales)[:, None], out=rows)

    def _write_scales(self, largest: NDArray[np.uint32], patterns: NDArray[np.uint16]) -> NDArray[np.float32]:
        """Write each group's scale to ``patterns`` as bfloat16 bits, and return the inverse scales in fp32.

        Args:
            largest: The fp32 bits of each group's largest magnitude. If that isn't finite, the written scale is NaN.
        """
        # Scales are rounded up to bfloat16, so no quotient needs clipping. Only the scale for the largest floats has to
        # be rounded down, by less than 1/500, and that still rounds to at most ``largest``.
        is_finite = largest < INFINITE
        with np.errstate(under="ignore", invalid="ignore"):
            exact = largest.view(np.float32) / np.float32(self.largest)
        max_pattern = np.float32(LARGEST / self.largest).view(np.uint32) >> 16
        rounded = np.minimum((np.maximum(exact, SMALLEST_NORMAL).view(np.uint32) + 0xFFFF) >> 16, max_pattern)
        np.copyto(patterns, np.where(is_finite, rounded, BF16_NAN), casting="unsafe")
        inverse: NDArray[np.float32] = 1 / (rounded << 16).view(np.float32)
        return inverse


@dataclass(frozen=True, slots=True)
class FourLevelCoder:
    """The quantizer of INT2: each value becomes its sign and one of two magnitudes, ``low`` or ``high``.

    Each group stores its own two magnitudes as its scales. The codes 0 to 3 mean ``low``, ``high``, ``-low`` and
    ``-high``.
    """

    bits: int = 2
    code_dtype: str = "U8"
    scale_dtype: str = "BF16"
    scales_per_group: int = 2

    def encode(self, rows: Rows, scales: Uint8Array, packed: Uint8Array) -> None:
        """Quantize each row to two bits per value, which give its sign and the row's low or high magnitude.

        The two magnitudes of each row are written to ``scales`` as bfloat16, and the codes to ``packed``.
        """
        levels = np.empty((len(rows), 2), np.float32)
        if compiled_loops.encode_int2(rows, levels, packed, float(BORDER_SHARE), SAFE_SUMS):
            round_to_bf16(levels.reshape(-1), scales.view(np.uint16))
            return

        is_high = scratch("flags", rows.size, np.bool_)
        with np.errstate(all="ignore"):
            levels = _find_levels(rows, is_high.reshape(rows.shape))
        round_to_bf16(levels.reshape(-1), scales.view(np.uint16))

        # code = 2 * is_negative + is_high
        codes = code_scratch(rows)
        np.less(rows.reshape(-1), 0.0, out=codes.view(np.bool_))
        np.add(codes, codes, out=codes)
        np.bitwise_or(codes, is_high.view(np.uint8), out=codes)
        pack_codes(codes, 2, packed)

    def decode(self, packed: Uint8Array, scales: Uint8Array, rows: Rows) -> None:
        """Decode two-bit codes into ``rows``: each value gets its sign, and its row's low or high magnitude."""
        if compiled_loops.decode_int2(packed, scales, rows):
            return
        levels = _read_scales(scales).reshape(-1, 2)
        patterns = levels.view(np.uint32)
        bits = rows.view(np.uint32)
        if patterns.max() >= INFINITE:  # a level is negative or not finite
            _multiply_levels(packed, levels, rows)
            return
        # The table has the sign bit, and all other bits if the level is high. Those select where it differs from low.
        unpack_values(SELECTORS, packed, rows.reshape(-1))
        bits &= patterns[:, :1] ^ patterns[:, 1:] | SIGN
        bits ^= patterns[:, :1]
        if not patterns.all():
            rows += np.float32(0.0)  # a level of zero has no sign


def decode_int2_groups(parts: Sequence[Uint8Array], groups: Sequence[int]) -> Rows:
    """Return a row with the values of each of these groups of an INT2 fragment.

    Args:
        parts: The fragment's scales and codes.
        groups: The numbers of the groups. The row of a shorter last group ends with values that mean nothing.
    """
    rows = np.empty((len(groups), INT2.group), np.float32)
    if groups:
        code_bytes = INT2.group // 4
        scales = b"".join(parts[0][4 * group : 4 * (group + 1)].tobytes() for group in groups)
        codes = (parts[1][code_bytes * group : code_bytes * (group + 1)].tobytes() for group in groups)
        packed = b"".join(group_codes.ljust(code_bytes, b"\0") for group_codes in codes)
        INT2.decode([np.frombuffer(scales, np.uint8), np.frombuffer(packed, np.uint8)], 0, rows.size, rows.reshape(-1))
    return rows


def sum_int2_squares(parts: Sequence[Uint8Array], start: int, stop: int) -> NDArray[np.float64]:
    """Return the sum of the squared values of each group in an INT2 fragment, without decoding the values.

    Args:
        parts: The fragment's scales and codes.
        start: The number of the first group. All groups must be whole.
        stop: The number after the last group.
    """
    words_per_group = INT2.group // 32  # a word of 64 bits has 32 codes
    sums = np.empty(stop - start)
    scales = parts[0][4 * start : 4 * stop]  # two bfloat16 numbers for each group
    packed = parts[1][8 * words_per_group * start : 8 * words_per_group * stop]
    if compiled_loops.sum_int2_squares(packed, scales, sums):
        return sums
    # Count the high levels: in each half of a byte, in each byte, in each word, and in each group.
    counts = packed.view(np.uint64) & np.uint64(0x5555555555555555)
    for shift, mask in ((2, 0x3333333333333333), (4, 0x0F0F0F0F0F0F0F0F)):
        counts = (counts & np.uint64(mask)) + (counts >> np.uint64(shift) & np.uint64(mask))
    counts *= np.uint64(0x0101010101010101)
    counts >>= np.uint64(56)
    high_counts = np.einsum("ij->i", counts.view(np.int64).reshape(-1, words_per_group))
    with np.errstate(invalid="ignore"):
        squares = np.square(_read_scales(scales), dtype=np.float64)
        np.add(squares[::2] * (INT2.group - high_counts), squares[1::2] * high_counts, out=sums)
    return sums


def _multiply_levels(packed: Uint8Array, levels: NDArray[np.float32], rows: Rows) -> None:
    """Decode INT2 codes into ``rows`` by multiplication, which also works for negative or non-finite levels.

    Each value is ``low_sign * low + high_sign * high``. One of these terms is always zero, so the sum is exact.
    """
    high = scratch("scaled", rows.size, np.float32).reshape(rows.shape)
    unpack_values(LOW_SIGNS, packed, rows.reshape(-1))
    unpack_values(HIGH_SIGNS, packed, high.reshape(-1))
    with np.errstate(invalid="ignore"):
        np.multiply(rows, levels[:, :1], out=rows)
        np.multiply(high, levels[:, 1:], out=high)
        np.add(rows, high, out=rows)


def _unpack_halves(packed: Uint8Array) -> NDArray[np.int8]:
    """Return the two signed 4-bit integers of each byte as int8, in a scratch array.

    This takes half as long as looking them up in a table.
    """
    pairs = scratch("unpacked", packed.size, np.uint16)
    shifted = scratch("packed", packed.size, np.uint16)
    np.copyto(pairs, packed)
    pairs |= np.left_shift(pairs, 4, out=shifted)
    pairs &= 0x0F0F
    pairs ^= 0x0808  # with the subtraction below, this extends the sign
    integers = pairs.view(np.int8)
    integers -= 8
    return integers


def _find_levels(rows: Rows, is_high: NDArray[np.bool_]) -> NDArray[np.float32]:
    """Choose INT2's two magnitudes for each row: the means of its absolute values below and above a border.

    The low magnitude is 0 in a row that contains a zero.

    Args:
        is_high: Filled with whether each value is above its row's border.

    Returns:
        The low and the high magnitude of each row, of shape (rows, 2).
    """
    width = np.float32(rows.shape[1])
    row_of_ones = np.ones((1, rows.shape[1]), np.float32)
    magnitudes = np.abs(rows, out=scratch("scaled", rows.size, np.float32).reshape(rows.shape))
    has_zero = magnitudes.view(np.uint32).min(axis=1) == 0
    total = _dot_rows(magnitudes, row_of_ones)

    # If fp32 can't hold the squares, compute in units of a power of two near each row's largest magnitude.
    unit = None
    if total.max() > SAFE_SUMS[1] or ((total < SAFE_SUMS[0]) & (total > 0)).any() or np.isnan(total).any():
        unit = _powers_of_two(np.maximum.reduce(magnitudes.view(np.uint32), axis=1))[:, None]
        magnitudes *= 1 / unit
        total = _dot_rows(magnitudes, row_of_ones)

    # Find the border, and the values above it.
    squares = _dot_rows(magnitudes, magnitudes)
    border = np.fmax(BORDER_SHARE * squares / total, total / width)
    np.copyto(border, ZERO_BORDER_SHARE * squares / total, where=has_zero)
    above = scratch("part", rows.size, np.float32).reshape(rows.shape)
    np.copyto(above, np.greater(magnitudes, border[:, None], out=is_high))

    # The levels are the means on both sides.
    count_above = _dot_rows(above, row_of_ones)
    sum_above = _dot_rows(magnitudes, above)
    levels = np.empty((len(rows), 2), np.float32)
    np.divide(np.maximum(total - sum_above, 0), np.maximum(width - count_above, 1), out=levels[:, 0])
    np.divide(sum_above, np.maximum(count_above, 1), out=levels[:, 1])
    levels[:, 0] *= ~has_zero  # a product, so that a level that isn't finite stays so
    return levels if unit is None else levels * unit


def _dot_rows(a: Rows, b: Rows) -> NDArray[np.float32]:
    """Return the inner product of each row of ``a`` with the same row of ``b``, or with its only row."""
    products: NDArray[np.float32] = np.matmul(a[:, None, :], b[:, :, None]).reshape(-1)
    return products


def _powers_of_two(largest: NDArray[np.uint32]) -> NDArray[np.float32]:
    """Round magnitudes, given as fp32 bit patterns, down to powers of two.

    The results are clamped so that they and their inverses are normal floats.
    """
    exponents = np.minimum(np.maximum(largest >> 23, np.uint32(1)), np.uint32(252))
    unit: NDArray[np.float32] = (exponents << 23).view(np.float32)
    return unit


def _read_scales(scales: Uint8Array) -> NDArray[np.float32]:
    """Convert the stored bytes of bfloat16 scales to a new fp32 array."""
    patterns = scales.view(np.uint16)
    values = np.empty(patterns.size, np.float32)
    widen_bf16(patterns, values)
    return values


LOW_SIGNS = build_byte_table([1, 0, -1, 0], 2)
HIGH_SIGNS = build_byte_table([0, 1, 0, -1], 2)
SELECTORS = build_byte_table(np.array([0, 0x7FFFFFFF, 0x80000000, 0xFFFFFFFF], np.uint32).view(np.float32), 2)

INT8 = GroupedCodec("INT8", UniformCoder(bits=8, largest=127, code_dtype="I8"), group=256)
INT4 = GroupedCodec("INT4", UniformCoder(bits=4, largest=7, code_dtype="U8"), group=256)
INT2 = GroupedCodec("INT2", FourLevelCoder(), group=256)
