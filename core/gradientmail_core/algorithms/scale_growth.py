"""Lets a weight matrix grow faster while the nodes' training makes it larger as a whole.

Only shared jobs of formats 3 and 4 do this, which continue as they began.

A new output layer begins with small weights, and its predictions are vague until they have grown several times. Adam
moves each weight by about its learning rate, so that takes many steps, and a node of a shared job has few. But the
scale is a single direction, which all weights of the matrix measure together. A longer step along it adds little noise.

The cosine between the weights and their change tells which matrices grow. In fine-tunes, it was 0.1 to 0.3 for new
layers while they grew, and about 0.01 for pretrained ones. Nothing shrinks faster: that would multiply weight decay.

This is only for samples that the model sees for the first time. Those that it has memorized always ask for larger
weights, and would make it overconfident.
"""

import math
from dataclasses import dataclass
from typing import Final

from gradientmail_core.algorithms.whitening import MIN_SQUARES

MIN_COSINE: Final = 0.03
"""Pretrained matrices stay below this cosine, and need no further pass."""
CHANCE_DEVIATIONS: Final = 2.0
"""In a small matrix, chance alone gives larger cosines. So many standard deviations of them don't count either."""
FULL_COSINE: Final = 0.07
"""From so much more on, the growth is as long as the outer step itself. It is never longer."""
MAX_GROWTH: Final = 0.25
"""This bounds how far one round can overshoot."""


@dataclass(frozen=True, slots=True)
class ScaleSums:
    """Inner products of some ``elements`` of a matrix before a step: of its weights and delta, and each with itself."""

    elements: int
    product: float
    weight_squares: float
    delta_squares: float


def choose_growth(sums: ScaleSums, step_factor: float) -> float:
    """Return by which share the weights grow, after a step of ``step_factor`` times the delta's length."""
    if not all(MIN_SQUARES <= squares < math.inf for squares in (sums.weight_squares, sums.delta_squares)):
        return 0.0
    cosine = -sums.product / math.sqrt(sums.weight_squares * sums.delta_squares)  # a delta is subtracted
    step = step_factor * math.sqrt(sums.delta_squares / sums.weight_squares)
    # The weights contain the last step, which this delta partly continues. That alone gives a cosine of up to its
    # relative length, as in a training from scratch, where more growth raised the loss.
    excess = cosine - max(MIN_COSINE, CHANCE_DEVIATIONS / math.sqrt(sums.elements), step)
    return min(min(excess / FULL_COSINE, 1.0) * step, MAX_GROWTH) if excess > 0 else 0.0
