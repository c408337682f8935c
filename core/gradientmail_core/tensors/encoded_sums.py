"""Adds up INT2-encoded fragments while they are decoded, in one pass over the result."""

from collections.abc import Sequence

import numpy as np

from gradientmail_core.tensors import compiled_loops
from gradientmail_core.tensors.codec_base import view_span
from gradientmail_core.tensors.codec_buffers import ExactBuffers
from gradientmail_core.tensors.codec_integer import INT2
from gradientmail_core.tensors.encoded_fragment import EncodedFragment, InMemoryFragment
from gradientmail_core.tensors.model import FlatArray


def add_encoded(
    fragments: Sequence[EncodedFragment | None],
    factors: Sequence[float],
    start: int,
    out: FlatArray,
    base: FlatArray | None = None,
    squares: compiled_loops.RowSquares | None = None,
) -> bool:
    """Try to write a weighted sum of INT2-encoded fragments to ``out`` with a compiled loop.

    The result has the same bits as fp32 products that are added to ``base`` in the given order.

    Args:
        fragments: The terms. They must all be in memory, and have the same INT2 codec.
        factors: The weight of each fragment.
        start: The fragments' first element to sum. The length is that of ``out``.
        base: An array like ``out`` to which the terms are added; None for zeros.
        squares: If given, the squares of ``out`` are added up on the way. That isn't possible with buffers, or with a
            shorter last group.

    Returns:
        False if no compiled loop can compute the sum. ``out`` may have changed then, so it must not be ``base``.
    """
    encoded = [fragment for fragment in fragments if isinstance(fragment, InMemoryFragment)]
    if not encoded or len(encoded) < len(fragments):
        return False
    codec = encoded[0].codec
    if any(fragment.codec != codec for fragment in encoded[1:]):
        return False
    inner_codec = codec.codec if isinstance(codec, ExactBuffers) else codec
    if inner_codec is not INT2 or (squares is not None and (codec is not INT2 or out.size % INT2.group)):
        return False

    # The compiled loop adds the whole groups. The last two parts are the scales and the codes.
    stop = start + out.size
    whole = out.size // INT2.group * INT2.group
    terms = [view_span(INT2, fragment.parts[-2:], start, start + whole) for fragment in encoded]
    if not compiled_loops.add_int2(terms, factors, None if base is None else base[:whole], out[:whole], squares):
        return False

    def add(place: slice, arrays: Sequence[FlatArray]) -> None:
        """Write the weighted sum of one decoded array for each fragment, plus the base, to ``out[place]``."""
        total = None if base is None else base[place]
        for values, factor in zip(arrays, factors, strict=True):
            term = values * np.float32(factor)
            total = term if total is None else total + term
        out[place] = total

    # numpy adds a shorter last group, and the buffers, which are stored in fp32.
    if whole < out.size:
        tail = slice(whole, None)
        add(tail, [fragment.read(start + whole, stop, np.empty_like(out[tail])) for fragment in encoded])
    if isinstance(codec, ExactBuffers):
        for buffers in zip(*(codec.view_buffers(fragment.parts, start, stop) for fragment in encoded), strict=True):
            place, _ = buffers[0]  # the same in all fragments
            add(place, [values for _, values in buffers])
    return True
