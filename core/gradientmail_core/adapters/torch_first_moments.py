"""Keeps Adam's bias correction right when a shared job changes its ``beta1``."""

from typing import Any, Final

import torch
from torch import Tensor
from torch.optim import Optimizer

from gradientmail_core.algorithms.job_rate import compute_moment_factor

_SWITCHES: Final = ("bias_correction", "correct_bias", "use_bias_correction")
"""With these, DeepSpeed, transformers and Prodigy turn the correction off."""
_BIASED_STEPS: Final = 1000
"""After these, no bias is left even with a ``beta1`` of 0.99, so a change needs no pass over the moments."""


class FirstMoments:
    """Knows the power of ``beta1`` in each parameter's last step. A loaded state is taken to have the current one."""

    def __init__(self) -> None:
        self._powers: dict[int, int] = {}  # by parameter, because ZeRO 3 steps a group in parts
        self._steps: dict[int, int] = {}

    @torch.no_grad()
    def prepare_step(self, optimizer: Optimizer, group: dict[str, Any], power: int) -> None:
        """Rescale the moments of a ``group`` whose ``beta1`` is about to be raised to another ``power`` than before."""
        if not all(group.get(name, True) for name in _SWITCHES):
            return
        for parameter in group["params"]:
            key = id(parameter)
            state = optimizer.state.get(parameter, {})
            before = self._powers.get(key, power)
            self._powers[key] = power
            self._steps[key] = self._steps.get(key, 0) + 1 if state else 0
            if before == power or self._steps[key] > _BIASED_STEPS:
                continue
            moment = _find_moment(state)
            steps = state.get("step", group.get("step"))
            if moment is not None and steps is not None:
                # A fused optimizer has a state without a step after an overflow.
                steps = steps.clamp(min=1) if isinstance(steps, Tensor) else max(steps, 1)
                moment.mul_(compute_moment_factor(group["betas"][0], steps, before, power))


def _find_moment(state: dict[str, Any]) -> Tensor | None:
    """Return the first moment, or its scales if bitsandbytes or torchao has quantized it."""
    moment = next((state[name] for name in ("absmax1", "max1", "state1", "exp_avg") if name in state), None)
    moment = getattr(moment, "_local_tensor", moment)
    moment = getattr(moment, "scale", moment)
    return moment if type(moment) is Tensor and moment.is_floating_point() else None
