"""Encode and decode arrays with a codec."""

from collections.abc import Sequence

import numpy as np

from gradientmail_core.tensors.codec_base import Codec, Uint8Array
from gradientmail_core.tensors.model import FlatArray


def encode(codec: Codec, values: FlatArray) -> list[Uint8Array]:
    """Return the codec's parts. They are filled first, so that bytes the codec leaves out show in the result."""
    parts = [np.full(part.nbytes, 0xAA, np.uint8) for part in codec.parts(values.size)]
    codec.encode(values, parts)
    return parts


def decode(codec: Codec, parts: Sequence[Uint8Array], start: int, stop: int) -> FlatArray:
    out = np.full(stop - start, 7, np.float32)
    codec.decode(parts, start, stop, out)
    return out


def round_trip(codec: Codec, values: FlatArray) -> tuple[FlatArray, list[Uint8Array]]:
    """Return the decoded values and the codec's parts."""
    parts = encode(codec, values)
    return decode(codec, parts, 0, values.size), parts


def read_residual(residual):
    """Return its values in fp32."""
    values = residual.values
    return values if values.dtype == np.float32 else (values.astype(np.uint32) << 16).view(np.float32)
