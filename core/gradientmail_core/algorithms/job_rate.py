"""By how much the nodes of a shared job raise their learning rate, and shorten their momentum.

The schedule counts the steps of all ``n`` nodes, but their mean moves only as far as one of them. Half of that factor,
``sqrt(n)``, goes into each node's own rate, as it does for a larger batch with Adam (Pollux, arXiv 2008.12260). The
other half goes into the merge: see :mod:`gradientmail_core.algorithms.job_step`.

The *trend* corrects that factor. It is the cosine of a merge with the earlier ones, minus what pure noise would give.
It is positive while successive merges point the same way, and negative if they undo each other, as at a high rate.
"""

import math
from typing import Any, Final, NamedTuple

from gradientmail_core.algorithms.job_rules import RULES, JobRules

FACTORS_PER_DOUBLING: Final = 8
"""Factors are rounded, because a compiled optimizer may be compiled again for each new one."""
MERGE_MEMORY: Final = 0.85
"""The factor by which earlier merges fade. It is the default ``momentum`` of the outer optimizer ``Isotropic``."""


class Scaling(NamedTuple):
    """How a node adjusts its learning rate and momentum, because one of its steps stands for several steps of the job.

    The default changes nothing. Three fields repeat those of :class:`JobRules` as plain numbers, because rank 0
    sends a scaling to the other ranks.

    Attributes:
        stride: How many steps all nodes together train during one step of this node.
        nodes: The effective number of nodes: how many of equal speed the training nodes are worth.
        trend: How much successive merges point the same way, from -1 to 1. None until it is measured.
        warm_up: The power to which the rate's factor is raised. It grows from 0 to 1 at the start of a job.
    """

    stride: int = 1
    nodes: float = 1.0
    trend: float | None = None
    rate_exponent: float = RULES.rate_exponent
    trend_doublings: float = RULES.trend_doublings
    max_stride: int = RULES.max_stride
    warm_up: float = 1.0

    def with_rules(self, rules: JobRules) -> "Scaling":
        """Return a copy that has the ``rate_exponent``, ``trend_doublings`` and ``max_stride`` of ``rules``."""
        return self._replace(**{name: getattr(rules, name) for name in self._fields if hasattr(rules, name)})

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
        """Return the factor by which a node multiplies the script's learning rate.

        It is the square root of the number of nodes, raised by a positive trend and lowered by a negative one. It is
        kept between 1 and the number of nodes, reduced by the warm-up, and rounded to an eighth of a doubling.
        """
        max_doublings = math.log2(self.nodes)
        correction = self.trend_doublings * (self.trend or 0.0)
        doublings = min(max(self.rate_exponent * max_doublings + correction, 0.0), max_doublings)
        return math.exp2(round(self.warm_up * doublings * FACTORS_PER_DOUBLING) / FACTORS_PER_DOUBLING)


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


def compute_noise_cosine(
    momentum: float, steps: float, memory: float = MERGE_MEMORY, rounding: float = 0.0, lost: float = 0.0
) -> float:
    """Return the expected cosine between a delta and the earlier deltas, if all gradients are pure noise.

    It isn't 0, because the optimizer's momentum carries each gradient into later deltas, and error feedback does the
    opposite. The trend is the measured cosine minus this one. It is ``N`` in docs/job-rules.md.

    Args:
        momentum: The momentum of the node's optimizer.
        steps: The optimizer steps in one delta.
        memory: The factor by which the earlier deltas fade with each merge.
        rounding: The share of a delta's squared length that quantization adds, and error feedback then takes back.
        lost: The share of the momentum's effect that doesn't reach the weights, because they are rounded at each step.
    """
    momentum = min(max(momentum, 0.0), 0.999)  # 1 would divide by zero
    decay = math.pow(momentum, steps)
    # Both are inner products, relative to a delta's squared length: with the previous delta, and with all earlier ones.
    with_previous = momentum * (1 - decay) ** 2 / (steps * (1 - momentum**2) - 2 * momentum * (1 - decay))
    with_earlier = ((1 - lost) * with_previous / (1 - memory * decay) - rounding) / (1 + 2 * rounding)
    return with_earlier * math.sqrt((1 - memory**2) / (1 + 2 * memory * with_earlier))
