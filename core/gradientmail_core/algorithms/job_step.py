"""The step of ``Isotropic`` in a shared job: it moves the model as far as all nodes' steps would have on one machine.

What the nodes have learned independently is added, and what they have in common is averaged, as in Adasum. Each of them
has already corrected a common error, so a sum would overshoot. The common part is added too where it continues the
earlier merges. All this is divided by the root of the nodes, by which they have raised their own rates.

Matrices are whitened, which makes up for what the nodes lose by not knowing each other's last steps.
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass
from statistics import median
from typing import Final

import numpy as np

from gradientmail_core.algorithms.band_steps import Shares, StepArrays, step_bands
from gradientmail_core.algorithms.outer_optimizers import (
    DEFAULT_OUTER,
    MIN_KEPT_COSINE,
    OVERSHOOT_COSINE,
    TASK_ELEMENTS,
    Isotropic,
)
from gradientmail_core.algorithms.whitening import MIN_SQUARES, Band, BandSums, group_bands, measure_group
from gradientmail_core.tensors.kernels import for_each
from gradientmail_core.tensors.schema import FragmentLayout, Piece

CONTINUED_GAIN: Final = 1.5
"""The earlier merges are noisy, so a projection on them underestimates the lasting part of a delta."""
WHITENED_NODES, STEEP_TREND = 4, 0.15
"""Whitening slows the few directions of a steep descent: two nodes then fell behind one machine by a third of the job.
Fewer than so many nodes have little to make up for, so they leave a part of it out as the trend rises to this value.
At a high rate, whose trend is about 0, they need all of it."""


@dataclass(frozen=True, slots=True)
class JobStep:
    """The step along the mean of so many ``deltas``, which are worth those of so many ``nodes`` of equal speed.

    ``gains`` says for each piece by how much the mean has reduced the squared length of the deltas: 1 if they were
    equal, and their number if they had nothing in common. With a ``boost`` of 0 instead of 1, the step only averages.
    ``trend`` is that of the earlier merges.
    """

    outer: Isotropic
    layout: FragmentLayout
    gains: Mapping[Piece, float]
    deltas: int
    nodes: float
    boost: float = 1.0
    trend: float = 0.0

    def apply(self, arrays: StepArrays) -> float | None:
        """Take the step. Return the usual cosine of the delta with the earlier ones; None if there are none."""
        groups, of_matrices, of_others = group_bands(self.layout), list[float](), list[float]()

        def step_group(index: int) -> None:
            group = groups[index]
            with np.errstate(all="ignore"):  # Apple's BLAS reports floating-point errors that didn't happen
                roots, sums = measure_group(group, arrays.delta, arrays.earlier)
                step_bands(group, arrays, roots, list(map(self._choose_shares, group.bands, sums)))
            for band, own in zip(group.bands, sums, strict=True):
                if (cosine := _find_cosine(own)) is not None:  # the earlier deltas were whitened, which turned them
                    (of_matrices if band.width > 1 else of_others).append(cosine / max(own.cosine, MIN_KEPT_COSINE))

        for_each(len(groups), step_group, len(groups) if arrays.delta.size <= TASK_ELEMENTS else 1)
        return median(cosines) if (cosines := of_matrices or of_others) else None

    def _choose_shares(self, band: Band, sums: BandSums) -> Shares:
        gain, cosine = self.gains[band.piece], _find_cosine(sums)
        scale = self.outer.lr / DEFAULT_OUTER.lr
        trust = self.boost * min(max(1.0 + (cosine or 0.0) / OVERSHOOT_COSINE, 0.0), 1.0)
        length = max(gain / math.sqrt(self.nodes), 1.0)
        white, continued = length / max(sums.cosine, MIN_KEPT_COSINE), 0.0
        if cosine is not None and cosine > 0 and not _has_token_rows(band.piece):
            missing = self.deltas / math.sqrt(self.nodes) - length  # up to the sum of all deltas
            common = CONTINUED_GAIN * (1 - gain / self.deltas) * math.sqrt(self.nodes)
            continued = min(common, missing / cosine**2) * sums.product / sums.earlier_squares
        average = max(gain / self.nodes, 1.0)  # a delta of few steps mustn't shorten one of many
        steep = min(max(self.trend / STEEP_TREND, 0.0), 1.0)
        left_out = steep * max(WHITENED_NODES - self.nodes, 0) / (WHITENED_NODES - 1)
        white *= 1 - left_out
        lost = steep * (length - white * sums.cosine) + (1 - steep) * left_out * length if left_out else 0.0
        plain = (1 - trust) * average + trust * scale * lost  # the step along the delta keeps its length
        return Shares(trust * scale * white, plain, trust * continued, self.outer.momentum, math.inf)


def _has_token_rows(piece: Piece) -> bool:
    """Return whether a piece has a row for each token.

    Adam pushes the row of a token that a node hasn't seen yet at its full rate. The nodes agree on that for long, but
    one machine would have seen the token much sooner.
    """
    return piece.role in ("embedding", "head")


def _find_cosine(sums: BandSums) -> float | None:
    if not all(MIN_SQUARES <= squares < math.inf for squares in (sums.earlier_squares, sums.squares)):
        return None
    return sums.product / math.sqrt(sums.earlier_squares * sums.squares)
