"""The step of ``Isotropic`` in a shared job: it moves the model as far as all nodes' steps would have on one machine.

What the nodes have learned independently is added, and what they have in common is averaged, as in Adasum. Each of them
has already corrected a common error, so a sum would overshoot. The common part is added too where it continues the
earlier merges. All this is divided by the root of the nodes, by which they have raised their own rates.

Matrices are whitened, which makes up for what the nodes lose by not knowing each other's last steps. Where a delta
continues the earlier merges, its strongest directions don't overshoot, so a part of it is added up as it is.
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass

import numpy as np

from gradientmail_core.algorithms.band_steps import Shares, StepArrays, step_bands
from gradientmail_core.algorithms.job.rules import RULES, JobRules
from gradientmail_core.algorithms.outer_optimizers import DEFAULT_OUTER, OVERSHOOT_COSINE, TASK_ELEMENTS, Isotropic
from gradientmail_core.algorithms.whitening import MIN_SQUARES, Band, BandSums, group_bands, measure_group
from gradientmail_core.tensors.kernels import for_each
from gradientmail_core.tensors.schema import FragmentLayout, Piece


@dataclass(frozen=True, slots=True)
class JobStep:
    """One outer step of a shared job. It lengthens the merged delta so that the steps of all nodes count.

    The aggregator creates one for each merge of several deltas, and calls :meth:`apply` on the compute thread.

    Attributes:
        outer: The run's outer optimizer, for its learning rate and momentum.
        layout: The tensors in the fragment.
        gains: For each piece (a tensor, or some of its rows), the factor by which averaging has reduced the deltas'
            squared length. It is 1 if they were equal, and their number if they had nothing in common.
        deltas: The number of merged deltas.
        nodes: The effective number of nodes, which is below ``deltas`` if some have trained fewer steps.
        boost: 1 for the full step, down to 0 for only averaging, as at the end of a job.
        warm_up: From 0 to 1, the weight of the parts that continue the earlier merges.
        rules: The tuned constants.
    """

    outer: Isotropic
    layout: FragmentLayout
    gains: Mapping[Piece, float]
    deltas: int
    nodes: float
    boost: float = 1.0
    warm_up: float = 1.0
    rules: JobRules = RULES

    def apply(self, arrays: StepArrays) -> None:
        """Write the new parameters and outer momentum to ``arrays``."""
        groups = group_bands(self.layout)

        def step_group(index: int) -> None:
            group = groups[index]
            with np.errstate(all="ignore"):  # Apple's BLAS reports floating-point errors that didn't happen
                roots, sums = measure_group(group, arrays.delta, arrays.earlier)
                if not self.rules.whitens:
                    roots[:] = np.eye(roots.shape[1])
                    sums = [band_sums._replace(whitened_product=band_sums.squares) for band_sums in sums]
                step_bands(group, arrays, roots, list(map(self._choose_shares, group.bands, sums)))

        for_each(len(groups), step_group, len(groups) if arrays.delta.size <= TASK_ELEMENTS else 1)

    def _choose_shares(self, band: Band, sums: BandSums) -> Shares:
        """Return the weights of the whitened delta, the plain delta and the momentum in one band's step.

        The capital letters in the comments are those of "The outer step" in docs/job-rules.md.
        """
        rules = self.rules
        gain = self.gains[band.piece]
        cosine = _find_cosine(sums)
        boost = self.boost
        scale = self.outer.lr / DEFAULT_OUTER.lr
        average_length = max(gain / self.nodes, 1.0)  # a delta of few steps mustn't shorten one of many

        # A: add up what the nodes have learned independently (L), and a share (P) of all that they have learned.
        sum_length = self.deltas / math.sqrt(self.nodes)
        length = max(gain / math.sqrt(self.nodes), 1.0) if rules.adds_independent else average_length
        lasting = self.warm_up * min(max(cosine / OVERSHOOT_COSINE, 0.0), 1.0) if rules.adds_lasting else 0.0
        # Whitening makes up for the others' steps, so it fades if one delta has nearly all of them.
        unwhitened = max(lasting / self.nodes, 2 - self.nodes)
        plain = boost * scale * unwhitened * sum_length + (1 - boost) * average_length
        white = (1 - unwhitened) * length / max(sums.whitened_cosine, rules.min_kept_cosine)

        # C: add the nodes' common part where it continues the earlier merges.
        continued = 0.0
        if cosine > 0 and not (rules.exempts_token_rows and _has_token_rows(band.piece)):
            common = self.warm_up * rules.continued_gain * (1 - gain / self.deltas) * math.sqrt(self.nodes)
            continued = min(common, (sum_length - length) / cosine**2) * sums.earlier_product / sums.earlier_squares

        return Shares(
            white=boost * scale * white,
            delta=plain,
            earlier=boost * continued,
            momentum=self.outer.momentum,
            kept_size=math.inf,
        )


def _has_token_rows(piece: Piece) -> bool:
    """Return whether a piece is an embedding or a head, which have a row for each token.

    Their steps don't continue the earlier merges. Adam pushes the row of a token that a node hasn't seen yet at its
    full rate. The nodes agree on that for long, but one machine would have seen the token much sooner.
    """
    return piece.role in ("embedding", "head")


def _find_cosine(sums: BandSums) -> float:
    """Return the cosine between a band's delta and the earlier deltas; 0 if either is about zero or not finite."""
    if not all(MIN_SQUARES <= squares < math.inf for squares in (sums.earlier_squares, sums.squares)):
        return 0.0
    return sums.earlier_product / math.sqrt(sums.earlier_squares * sums.squares)
