"""Encodes the change from one version of a fragment to the next, and keeps what the codec leaves out."""

from dataclasses import dataclass
from functools import partial

import numpy as np

from gradientmail_core.tensors.codec_base import Codec
from gradientmail_core.tensors.encoded_fragment import InMemoryFragment
from gradientmail_core.tensors.error_feedback import FeedbackEncoder, Residual, ResidualDtype, allocate_residual
from gradientmail_core.tensors.kernels import for_spans, is_finite, scratch
from gradientmail_core.tensors.model import FlatArray
from gradientmail_core.utils import large_arrays


@dataclass(frozen=True, slots=True, eq=False)
class EncodedChange:
    """The encoded difference between two versions of a fragment, with the error that its codec has made.

    Attributes:
        remainder: The rounding error, which is added to the next change.
    """

    change: InMemoryFragment
    remainder: Residual


def encode_change(
    codec: Codec, previous: FlatArray, stepped: FlatArray, remainder: Residual, dtype: ResidualDtype | None = "BF16"
) -> EncodedChange | None:
    """Encode ``stepped - previous + remainder`` in one pass; return None if the result is not finite.

    Args:
        previous: The fragment's parameters in the version before.
        stepped: Its new parameters. They are overwritten with the values that readers will get: ``previous`` plus the
            decoded change, in fp32.
        remainder: The rounding error of the change before. It stays unchanged.
        dtype: The format of the new array for this change's rounding error; None discards the error.
    """
    parts = [large_arrays.empty_bytes(part.nbytes) for part in codec.parts(stepped.size)]
    encoder = FeedbackEncoder(codec, remainder, allocate_residual(stepped.size, dtype) if dtype else Residual())
    non_finite_starts: list[int] = []

    def encode_span(start: int, stop: int) -> None:
        old = previous[start:stop]
        new = stepped[start:stop]
        with np.errstate(invalid="ignore", over="ignore"):
            difference = np.subtract(new, old, out=scratch("computed", new.size, np.float32))
            np.add(old, encoder.encode_span(start, difference, parts), out=new)
        if not is_finite(new):
            non_finite_starts.append(start)

    # The compiled loop encodes as much as it can, and numpy the rest.
    shortcut = partial(encoder.encode_difference, operands=(stepped, previous), parts=parts, sums=stepped)
    for_spans(stepped.size, encode_span, shortcut)
    return None if non_finite_starts else EncodedChange(InMemoryFragment(codec, parts), encoder.residual)
