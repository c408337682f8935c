"""Measures how many weights in bf16 or fp16 stay as they are, because their steps are too small for the format."""

from statistics import fmean
from typing import Final

import numpy as np

from gradientmail_core.diloco.aligner import subtract_part
from gradientmail_core.diloco.messages import Snapshot
from gradientmail_core.tensors.schema import FragmentLayout

SAMPLED_ELEMENTS: Final = 4096
"""So many weights of a tensor give its share to a hundredth."""


def measure_unmoved(snapshot: Snapshot, layout: FragmentLayout) -> float | None:
    """Return the mean share in the tensors from which the trend is taken; None if the model doesn't round."""
    if not snapshot.rounded_spans:
        return None
    shares = []
    for piece in [one for one in layout.pieces if one.role == "matrix"] or layout.pieces:
        spans = tuple(span for span in snapshot.rounded_spans if span.start <= piece.offset < span.stop)
        delta = np.empty(min(piece.elements, SAMPLED_ELEMENTS), np.float32)
        with np.errstate(all="ignore"):  # a delta that isn't finite is refused elsewhere
            subtract_part(snapshot.base, snapshot.values, spans, piece.offset, delta)
        if delta.any():  # otherwise it probably had no gradient
            shares.append(float(np.mean(delta == 0)) if spans else 0.0)
    return round(fmean(shares), 2) if shares else None
