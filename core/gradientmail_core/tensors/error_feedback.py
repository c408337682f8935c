"""Error feedback: what a codec loses in one snapshot is added to the next one.

A node sends ``Q(u)`` with ``u = delta + decay·e``, and keeps the residual ``e = u − Q(u)``. With ``decay=1``, the sum
of everything it sent differs from the sum of its deltas by only one residual, so the average error goes to zero.
(SparseLoCo, arXiv 2508.15706, uses 0.95.)

A node learns only later whether its snapshot was merged. Until then it keeps two residuals: ``current``, which belongs
to the snapshots merged so far, and ``pending``, which replaces it if the last snapshot was merged too.

The residual is reset to zero when it no longer fits:

* The node joins the run, or its model is reset to the latest commits.
* The node continues from a version that it did not follow.
* A snapshot was refused as ``nonfinite``, ``outlier`` or ``unusual``, because the residual has the same fault.
* The codec changes.
"""

from collections.abc import Container, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Literal, TypeAlias

import numpy as np
from numpy.typing import NDArray

from gradientmail_core.tensors import compiled_loops
from gradientmail_core.tensors.codec_base import Codec, Uint8Array, view_span
from gradientmail_core.tensors.codec_buffers import ExactBuffers, encode_span
from gradientmail_core.tensors.codec_integer import BORDER_SHARE, INT2, SAFE_SUMS
from gradientmail_core.tensors.encoded_fragment import ComputeValues, InMemoryFragment
from gradientmail_core.tensors.kernels import for_spans, scratch
from gradientmail_core.tensors.model import FlatArray
from gradientmail_core.tensors.model_formats import ModelArray, widen
from gradientmail_core.utils import large_arrays

ResidualDtype: TypeAlias = Literal["F32", "BF16"]

RESET_REASONS = frozenset({"nonfinite", "outlier", "unusual"})
"""Reasons for a refusal after which the residual is reset."""


@dataclass(frozen=True, slots=True, eq=False)
class Residual:
    """The error that a lossy codec has made in a fragment, which is added to the next values that it encodes.

    Attributes:
        values: fp32 values, the bit patterns of bfloat16 (uint16), or None for zeros.
    """

    values: NDArray[np.float32] | NDArray[np.uint16] | None = None


@dataclass(frozen=True, slots=True, eq=False)
class PendingResidual:
    """The encoding error of a published snapshot (a node's update) whose round isn't committed yet.

    It becomes the current residual if the snapshot is merged.

    Attributes:
        snapshot: The digest of the snapshot's record.
    """

    snapshot: str
    residual: Residual


@dataclass(frozen=True, slots=True, eq=False)
class ErrorFeedback:
    """A node's error feedback for one fragment: the encoding errors that it carries over to its next update.

    Attributes:
        codec: The name of the codec that has made the errors.
        current: The residual after the snapshots that were merged so far.
        pending: The residual after the last published snapshot, while it is unknown whether that was merged.
    """

    codec: str
    current: Residual = Residual()
    pending: PendingResidual | None = None


def use_codec(feedback: ErrorFeedback, codec: str) -> ErrorFeedback:
    """Return the error feedback unchanged if it belongs to ``codec``, and otherwise an empty one for that codec."""
    return feedback if feedback.codec == codec else ErrorFeedback(codec)


def add_pending(feedback: ErrorFeedback, snapshot: str, residual: Residual) -> ErrorFeedback:
    """Return the error feedback with the residual of a newly published snapshot, pending until its round ends.

    ``snapshot`` is the snapshot's digest. If another snapshot is still pending, it counts as not merged.
    """
    return replace(feedback, pending=PendingResidual(snapshot, residual))


def resolve_pending(feedback: ErrorFeedback, merged: Container[str]) -> ErrorFeedback:
    """Return the error feedback after a commit: the pending residual becomes current if its snapshot was merged.

    Otherwise the pending residual is dropped.

    Args:
        merged: The digests of the snapshots that the round has merged.
    """
    if feedback.pending is None:
        return feedback
    residual = feedback.pending.residual if feedback.pending.snapshot in merged else feedback.current
    return replace(feedback, current=residual, pending=None)


def reset_feedback(feedback: ErrorFeedback) -> ErrorFeedback:
    """Return an empty error feedback for the same codec: a residual of zero, and nothing pending."""
    return ErrorFeedback(feedback.codec)


@dataclass(frozen=True, slots=True, eq=False)
class FeedbackEncoder:
    """Encodes a fragment with error feedback: it adds the last encoding's error, and records the new error.

    It works one span at a time, so the new error is computed while the values are in the processor's cache.

    Attributes:
        earlier: The error of the last encoding. It is only read.
        residual: The array for the new error. If it has no values, the error is discarded.
        decay: The factor with which ``earlier`` is added.
    """

    codec: Codec
    earlier: Residual
    residual: Residual
    decay: float = 1.0

    def encode(
        self, size: int, compute: ComputeValues, operands: tuple[FlatArray, ModelArray] | None = None
    ) -> InMemoryFragment:
        """Encode a fragment's values plus the earlier error, and write the new error to ``residual``.

        The values are computed one span at a time, and never exist as a whole.

        Args:
            size: The number of values.
            compute: ``compute(start, out)`` fills an array with the values from element ``start`` on.
            operands: ``(a, b)`` if the values are ``a - b``. A compiled loop then replaces ``compute`` where it can.
                If ``b`` is in bfloat16, ``a`` counts as rounded to that format.
        """
        parts = [large_arrays.empty_bytes(part.nbytes) for part in self.codec.parts(size)]

        def compute_span(start: int, stop: int) -> None:
            values = scratch("computed", stop - start, np.float32)
            compute(start, values)
            self.encode_span(start, values, parts)

        shortcut = None if operands is None else partial(self.encode_difference, operands=operands, parts=parts)
        for_spans(size, compute_span, shortcut)
        return InMemoryFragment(self.codec, parts)

    def encode_difference(
        self,
        start: int,
        stop: int,
        operands: tuple[FlatArray, ModelArray],
        parts: Sequence[Uint8Array],
        sums: FlatArray | None = None,
    ) -> int:
        """Encode as much of ``(a - b)[start:stop]``, with error feedback, as the compiled INT2 loop can.

        Args:
            operands: ``a`` and ``b``, for the whole fragment.
            parts: The encoded arrays of the whole fragment, which are written.
            sums: If given, its encoded range gets ``b`` plus the decoded values, which are finite. It may be ``a``.

        Returns:
            The first element that wasn't encoded, from which :meth:`encode_span` must continue. That is ``start`` if
            the loop can't be used.
        """
        codec = self.codec
        earlier = self.earlier.values
        residual = self.residual.values

        # The loop takes only whole groups, and ends before the next buffer.
        if isinstance(codec, ExactBuffers):
            stop = min([stop, *(max(span.start, start) for span in codec.spans if span.stop > start)])
            codec = codec.codec
            parts = parts[1:]
        stop -= (stop - start) % INT2.group
        if codec is not INT2 or residual is None or stop == start:
            return start

        a, b = operands
        span = slice(start, stop)
        scales, packed = view_span(INT2, parts, start, stop)
        return start + compiled_loops.encode_difference(
            (a[span], b[span]),
            None if earlier is None else earlier[span],
            self.decay,
            (scales, packed, residual[span]),
            None if sums is None else sums[span],
            (float(BORDER_SHARE), *SAFE_SUMS),
        )

    def encode_span(self, start: int, values: FlatArray, parts: Sequence[Uint8Array]) -> FlatArray:
        """Encode one span of values plus its earlier error into the fragment's ``parts``, and record the new error.

        Args:
            start: The position of the span in the fragment.
            values: The span's values. They are overwritten.

        Returns:
            The values as a reader will decode them, in a scratch array that this thread's next call overwrites.
        """
        stop = start + values.size
        decoded = scratch("decoded", values.size, np.float32)
        self._add_earlier_error(start, values, spare=decoded)
        encode_span(self.codec, start, values, parts)
        self.codec.decode(parts, start, stop, decoded)
        self._store_error(start, values, decoded)
        return decoded

    def _add_earlier_error(self, start: int, values: FlatArray, spare: FlatArray) -> None:
        """Add ``decay`` times the last encoding's error to the span of ``values`` that begins at element ``start``.

        ``spare`` is working memory of the same size.
        """
        earlier = self.earlier.values
        if earlier is None:
            return
        stop = start + values.size
        is_bf16 = earlier.dtype == np.uint16
        if is_bf16 and compiled_loops.add_bf16(values, earlier[start:stop].view(np.uint16), self.decay):
            return
        error = widen(earlier, start, stop, spare)
        values += error if self.decay == 1.0 else np.multiply(error, np.float32(self.decay), out=spare)

    def _store_error(self, start: int, values: FlatArray, decoded: FlatArray) -> None:
        """Write ``values - decoded`` to the residual from element ``start`` on, if there is a residual to fill.

        This may overwrite ``values``.
        """
        residual = self.residual.values
        if residual is None:
            return
        stop = start + values.size
        if residual.dtype == np.float32:
            with np.errstate(invalid="ignore"):
                np.subtract(values, decoded, out=residual[start:stop])
        elif not compiled_loops.subtract_to_bf16(values, decoded, residual[start:stop].view(np.uint16)):
            # Ties and NaN need no care here, which saves most of the time that rounding to bfloat16 takes.
            with np.errstate(invalid="ignore"):
                bits = np.subtract(values, decoded, out=values).view(np.uint32)
            bits += np.uint32(0x8000)
            bits >>= np.uint32(16)
            np.copyto(residual[start:stop], bits, casting="unsafe")


def allocate_residual(size: int, dtype: ResidualDtype) -> Residual:
    """Allocate an uninitialized array for the encoding errors of ``size`` values, in fp32 or as bfloat16 bits."""
    return Residual(large_arrays.empty(size) if dtype == "F32" else large_arrays.empty_bytes(2 * size).view(np.uint16))
