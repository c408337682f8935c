"""Codecs with a few bits for each value, and a scale that a group of values shares.

:class:`GroupedCodec` divides a fragment into groups, and a :class:`Coder` encodes them. An encoded fragment of ``n``
elements in groups of ``g``, with ``b`` bits for each element, consists of two parts:

* ``scales``: the scales of all ``⌈n/g⌉`` groups. The last group may be shorter.
* ``values``: the codes of all elements, in ``⌈n·b/8⌉`` bytes. The first element is in the lowest bits of a byte.

If a group contains infinity or NaN, its scale is not finite either, and all its values decode to NaN or infinity. So
the aggregator notices the fault and refuses the snapshot.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Protocol, TypeAlias

import numpy as np
from numpy.typing import NDArray

from gradientmail_core.tensors.codec_base import ELEMENT_BYTES, PartSpec, Uint8Array
from gradientmail_core.tensors.kernels import for_spans, scratch
from gradientmail_core.tensors.model import FlatArray
from gradientmail_core.utils.arithmetic import ceil_div

Rows: TypeAlias = NDArray[np.float32]
"""Groups of values: contiguous fp32 of shape (groups, width)."""

MAGNITUDE = np.uint32(0x7FFFFFFF)
"""The bits of an fp32 number without its sign."""
INFINITE = np.uint32(0x7F800000)
"""The bits of infinity in fp32. Those of finite magnitudes are smaller, and those of NaN larger."""


class Coder(Protocol):
    """The interface of quantizers that encode groups of values, each with its own scale. Groups have any width."""

    @property
    def bits(self) -> int:
        """Bits for each value: 2, 4, 8 or a multiple of 8."""
        ...

    @property
    def code_dtype(self) -> str:
        """The safetensors dtype under which payloads show the codes."""
        ...

    @property
    def scale_dtype(self) -> str:
        """The safetensors dtype of a scale."""
        ...

    @property
    def scales_per_group(self) -> int: ...

    def encode(self, rows: Rows, scales: Uint8Array, packed: Uint8Array) -> None:
        """Quantize each row as one group, for at most ``SPAN`` elements in all.

        The groups' scales are written to ``scales``, and the values' codes to ``packed``, one after the other.
        """
        ...

    def decode(self, packed: Uint8Array, scales: Uint8Array, rows: Rows) -> None:
        """Decode the ``packed`` codes with their ``scales`` into ``rows``, a group per row; at most ``SPAN`` values."""
        ...


@dataclass(frozen=True, slots=True)
class GroupedCodec:
    """A codec that cuts a fragment into groups of equal size, and quantizes each group with its own scale.

    Attributes:
        coder: The quantizer.
        group: The number of elements in a group. ``BLOCK`` must be a multiple of it.
    """

    name: str
    coder: Coder
    group: int
    lossless: bool = False
    elementwise: bool = False

    def parts(self, size: int) -> tuple[PartSpec, ...]:
        """Return the specifications of the two arrays that store ``size`` values: the scales, and the codes."""
        return coded_parts(self.coder, ceil_div(size, self.group), size)

    def encode(self, values: FlatArray, out: Sequence[Uint8Array]) -> None:
        """Quantize the values group by group, and write the scales to ``out[0]`` and the codes to ``out[1]``."""

        def encode_span(start: int, stop: int) -> None:
            for span in self._split_by_width(start, stop):
                self.coder.encode(values[span.elements].reshape(span.shape), out[0][span.scales], out[1][span.codes])

        for_spans(values.size, encode_span)

    def decode(self, parts: Sequence[Uint8Array], start: int, stop: int, out: FlatArray) -> None:
        """Decode the elements ``start`` to ``stop`` into the fp32 array ``out``. The range may end within a group."""

        def decode_span(first: int, last: int) -> None:
            for span in self._split_by_width(start + first, start + last):
                in_out = slice(span.elements.start - start, span.elements.stop - start)
                self.coder.decode(parts[1][span.codes], parts[0][span.scales], out[in_out].reshape(span.shape))

        for_spans(stop - start, decode_span)

    def _split_by_width(self, start: int, stop: int) -> Iterator["GroupSpan"]:
        """Yield the locations of the whole groups among the elements ``start`` to ``stop``, then of a shorter rest."""
        whole_stop = start + (stop - start) // self.group * self.group
        if whole_stop > start:
            yield self._locate_groups(start, whole_stop, self.group)
        if stop > whole_stop:
            yield self._locate_groups(whole_stop, stop, stop - whole_stop)

    def _locate_groups(self, start: int, stop: int, width: int) -> "GroupSpan":
        """Return where the scales and codes of the elements ``start`` to ``stop`` are, in groups of ``width``."""
        groups = (stop - start) // width
        first_group = start // self.group
        scale_bytes = self.coder.scales_per_group * ELEMENT_BYTES[self.coder.scale_dtype]
        return GroupSpan(
            elements=slice(start, stop),
            shape=(groups, width),
            scales=slice(first_group * scale_bytes, (first_group + groups) * scale_bytes),
            codes=slice(start * self.coder.bits // 8, ceil_div(stop * self.coder.bits, 8)),
        )


@dataclass(frozen=True, slots=True)
class GroupSpan:
    """The location of consecutive quantization groups of one width, in a fragment and in its encoded form.

    Attributes:
        elements: Their values in the flat fragment.
        shape: The number of groups, and their width.
        scales: Their bytes in the array of scales.
        codes: Their bytes in the array of codes.
    """

    elements: slice
    shape: tuple[int, int]
    scales: slice
    codes: slice


def coded_parts(coder: Coder, groups: int, size: int) -> tuple[PartSpec, PartSpec]:
    """Return the specifications of the arrays of scales and of codes, for ``size`` values in ``groups`` groups."""
    element_bits = 8 * ELEMENT_BYTES[coder.code_dtype]
    return (
        PartSpec("scales", coder.scale_dtype, groups * coder.scales_per_group),
        PartSpec("values", coder.code_dtype, ceil_div(size * coder.bits, element_bits)),
    )


def largest_magnitudes(rows: Rows) -> NDArray[np.uint32]:
    """Return the largest absolute value of each row, as an fp32 bit pattern. NaN counts as larger than infinity."""
    magnitudes = scratch("scaled", rows.size, np.uint32).reshape(rows.shape)
    np.bitwise_and(rows.view(np.uint32), MAGNITUDE, out=magnitudes)
    starts = np.arange(0, rows.size, rows.shape[1])  # twice as fast as reducing an axis
    largest: NDArray[np.uint32] = np.maximum.reduceat(magnitudes.reshape(-1), starts)
    return largest


def code_scratch(rows: Rows) -> Uint8Array:
    """Return this thread's reusable array with a byte for each value's code, as :func:`pack_codes` needs it.

    The memory behind it has four spare bytes for padding.
    """
    return scratch("codes", rows.size + 4, np.uint8)[: rows.size]


def pack_codes(codes: Uint8Array, bits: int, packed: Uint8Array) -> None:
    """Pack codes of 4 or 2 ``bits``, given one per byte, densely into ``packed``.

    ``codes`` must be the array from :func:`code_scratch`, and may be overwritten.
    """
    # This is the memory of `codes` again, with its spare bytes.
    padded = scratch("codes", codes.size + 4, np.uint8)
    padded[codes.size :] = 0
    if bits == 4:
        pairs = padded[: packed.size * 2].view(np.uint16)
        joined = scratch("packed", pairs.size, np.uint16)
        np.bitwise_or(pairs, np.right_shift(pairs, 4, out=joined), out=joined)
        np.copyto(packed, joined, casting="unsafe")
    else:
        fours = padded[: packed.size * 4].view(np.uint32)
        # The product has the four codes side by side in its highest byte.
        fours *= np.uint32(1 << 24 | 1 << 18 | 1 << 12 | 1 << 6)
        fours >>= np.uint32(24)
        np.copyto(packed, fours, casting="unsafe")


def unpack_values(table: NDArray[np.float32], packed: Uint8Array, out: FlatArray) -> None:
    """Decode packed codes into ``out``. Row ``b`` of ``table`` contains the values of all codes in byte ``b``."""
    table_rows = scratch("places", packed.size, np.intp)
    np.copyto(table_rows, packed)
    per_byte = table.shape[1]
    whole_bytes = out.size // per_byte
    np.take(
        table,
        table_rows[:whole_bytes],
        axis=0,
        out=out[: whole_bytes * per_byte].reshape(whole_bytes, per_byte),
        mode="wrap",
    )
    if whole_bytes < packed.size:
        out[whole_bytes * per_byte :] = table[packed[whole_bytes], : out.size - whole_bytes * per_byte]


def build_byte_table(levels: Sequence[float] | FlatArray, bits: int) -> NDArray[np.float32]:
    """Return a lookup table with the decoded values of the codes in each of the 256 possible bytes.

    Args:
        levels: The value of each code.
        bits: The size of a code. The first code of a byte is in its lowest bits.
    """
    byte = np.arange(256)[:, None]
    codes = (byte >> np.arange(0, 8, bits)) & (2**bits - 1)
    table: NDArray[np.float32] = np.asarray(levels, np.float32)[codes]
    return table
