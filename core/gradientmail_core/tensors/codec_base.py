"""The interface of codecs: formats in which a fragment's numbers are stored and sent."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Protocol, TypeAlias

import numpy as np
from numpy.typing import NDArray

from gradientmail_core.tensors.model import FlatArray

Uint8Array: TypeAlias = NDArray[np.uint8]

ELEMENT_BYTES = {"F32": 4, "F16": 2, "BF16": 2, "F8_E4M3": 1, "I8": 1, "U8": 1}
"""Size of an element of each safetensors dtype that codecs use."""


@dataclass(frozen=True, slots=True)
class PartSpec:
    """The name, type and length of one of the arrays that an encoded fragment consists of, such as its scales.

    It has ``count`` little-endian elements of the safetensors ``dtype``.
    """

    name: str
    dtype: str
    count: int

    @property
    def nbytes(self) -> int:
        return self.count * ELEMENT_BYTES[self.dtype]


class Codec(Protocol):
    """Encodes flat fp32 arrays to bytes, and decodes them. It has no state, so threads can share an instance."""

    def __hash__(self) -> int: ...

    @property
    def name(self) -> str:
        """The codec's name, such as ``"INT4"``, which :func:`~gradientmail_core.tensors.codecs.get_codec` accepts."""
        ...

    @property
    def lossless(self) -> bool:
        """True if decoding returns exactly the encoded values."""
        ...

    @property
    def elementwise(self) -> bool:
        """True if there is one part, with one element for each value in the same order.

        Payloads can then show each tensor with its own name and shape.
        """
        ...

    def parts(self, size: int) -> tuple[PartSpec, ...]:
        """Return the name, dtype and length of each array that ``size`` values are encoded into."""
        ...

    def encode(self, values: FlatArray, out: Sequence[Uint8Array]) -> None:
        """Encode a contiguous fp32 array into ``out``, which has a byte array for each of :meth:`parts`."""
        ...

    def decode(self, parts: Sequence[Uint8Array], start: int, stop: int, out: FlatArray) -> None:
        """Decode the elements ``start`` to ``stop`` of an encoded fragment into the fp32 array ``out``.

        ``parts`` has the bytes of the whole fragment. ``start`` must be a multiple of ``BLOCK``.
        """
        ...


def view_span(codec: Codec, parts: Sequence[Uint8Array], start: int, stop: int) -> list[Uint8Array]:
    """Return views of the bytes, in each of a codec's parts, that encode the elements ``start`` to ``stop``.

    This doesn't work for ``ExactBuffers``, whose first part doesn't grow with the number of elements.
    """
    ends = zip(parts, codec.parts(start), codec.parts(stop), strict=True)
    return [part[before.nbytes : after.nbytes] for part, before, after in ends]
