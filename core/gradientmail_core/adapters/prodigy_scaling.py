"""Scales the steps of Prodigy, which is Adam with the learning rate ``lr`` times its own estimate ``d``."""

import math
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any, Final

from gradientmail_core.algorithms.job_rate import Scaling

JUMP: Final = 1.2
"""While it searches, ``d`` grows by more than this factor within a few steps. Later it only creeps."""
SETTLING_STEPS: Final = 10
"""After a jump, the second moment is nearly empty. Ten steps later, a step is only a third as long."""


@dataclass(frozen=True, slots=True)
class ProdigyScaling:
    """An optimizer at its ``step``, whose ``estimate`` has last jumped at the step ``jumped_at``."""

    estimate: float = 0.0
    jumped_at: int = 0
    step: int = 0

    def observe(self, group: Mapping[str, Any]) -> "ProdigyScaling":
        step = int(group.get("k", group.get("step", self.step + 1)))  # packages name it differently, or have none
        has_jumped = group["d"] > JUMP * self.estimate or step < self.step
        return ProdigyScaling(group["d"], step, step) if has_jumped else replace(self, step=step)

    def choose_values(self, group: Mapping[str, Any], scaling: Scaling) -> dict[str, object]:
        """Return the values that replace those of the ``group`` during one step."""
        (momentum, second), d_coef, factor = group["betas"], group["d_coef"], scaling.choose_rate_factor()
        if not group.get("use_bias_correction"):
            # Its steps are longer until the second moment has filled, which must take as many of the job's as alone.
            second **= scaling.stride
            # On stale weights, the longest ones overshoot. So they begin by cancelling the merge's factor.
            settled = min((self.step - self.jumped_at) / SETTLING_STEPS, 1.0)
            factor = settled * factor + (1 - settled) / math.sqrt(scaling.nodes)
            if group.get("safeguard_warmup"):  # the estimate would shrink with the factor
                d_coef = d_coef / factor
        return {"betas": (scaling.fade_momentum(momentum), second), "lr": group["lr"] * factor, "d_coef": d_coef}


def is_prodigy(optimizer: object, group: Mapping[str, Any]) -> bool:
    """Return whether a group belongs to a class of that name, and has its values."""
    is_named = any(kind.__name__ == "Prodigy" for kind in type(optimizer).__mro__)
    return is_named and {"betas", "d", "d_coef"} <= group.keys()
