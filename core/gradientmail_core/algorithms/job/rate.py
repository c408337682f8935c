"""By how much the nodes of a shared job raise their learning rate, and shorten their momentum.

The schedule counts the steps of all ``n`` nodes, but their mean moves only as far as one of them. Half of that factor,
``sqrt(n)``, goes into each node's own rate, as it does for a larger batch with Adam (Pollux, arXiv 2008.12260). The
other half goes into the merge: see :mod:`gradientmail_core.algorithms.job.step`.

A *game* of several losses, such as a GAN, bears no longer merges. So all of the factor goes into the rate.
"""

import math
from typing import Any, Final, NamedTuple

from gradientmail_core.algorithms.job.rules import RULES

FACTORS_PER_DOUBLING: Final = 8
"""Factors are rounded, because a compiled optimizer may be compiled again for each new one."""


class Scaling(NamedTuple):
    """How a node adjusts its learning rate and momentum, because one of its steps stands for several steps of the job.

    The default changes nothing. The fields are plain numbers, because rank 0 sends a scaling to the other ranks.

    Attributes:
        stride: How many steps all nodes together train during one step of this node.
        nodes: The effective number of nodes: how many of equal speed the training nodes are worth.
        exponent: The rate's factor is ``nodes`` to this power.
        max_stride: The highest power to which the momentum is raised.
    """

    stride: int = 1
    nodes: float = 1.0
    exponent: float = 0.5
    max_stride: int = RULES.max_stride

    @property
    def is_active(self) -> bool:
        """Whether the optimizer is adjusted for other nodes. A node alone trains exactly as it does without a run."""
        return self.stride > 1 or self.nodes > 1

    @property
    def momentum_power(self) -> int:
        """The power to which the optimizer's momentum (Adam's ``beta1``) is raised: the stride, up to a limit."""
        return min(self.stride, self.max_stride)

    def fade_momentum(self, momentum: float) -> float:
        """Return the lowered momentum that a node uses in place of the script's ``momentum``.

        With it, the optimizer remembers as many steps of the job as it would on one machine (arXiv 2205.10287).
        """
        return momentum**self.momentum_power

    def weigh_gradient(self, momentum: float) -> float:
        """Return the weight of a new gradient that keeps SGD's momentum buffer at its size, although it fades faster.

        ``momentum`` is the script's own. A higher rate instead would make the steps jump whenever a node joins.
        """
        return (1 - self.fade_momentum(momentum)) / (1 - momentum)

    def choose_rate_factor(self) -> float:
        """Return the factor by which a node multiplies the script's learning rate, to an eighth of a doubling."""
        return math.exp2(round(self.exponent * math.log2(self.nodes) * FACTORS_PER_DOUBLING) / FACTORS_PER_DOUBLING)


UNSCALED: Final = Scaling()


def compute_moment_factor(momentum: Any, steps: Any, old_power: int, new_power: int) -> Any:
    """Return the factor for Adam's first moment that keeps its bias correction right when ``beta1`` changes.

    Adam divides that moment by ``1 - beta1 ** steps``, as if ``beta1`` had never changed.

    Args:
        momentum: The script's ``beta1``, as a number or a tensor. Tensors stay on their device.
        steps: The steps that Adam has made so far, as a number or a tensor.
        old_power: The power of ``momentum`` that was used as ``beta1`` until now.
        new_power: The power that is used from now on.
    """
    return (1 - momentum ** (new_power * steps)) / (1 - momentum ** (old_power * steps))
