"""Notices that a step has lowered the loss scale, because its fp16 gradients have overflowed.

Special cases (Devices):

* With fp16, skipped steps aren't trained again after a machine's first update or its 32nd overflow, or if they share
  GRPO's completions with other steps. ``gradientmail compare`` allows for the steps that a ``GradScaler`` skips, but
  not DeepSpeed's.
"""

from functools import cached_property
from typing import Final

from torch import GradScaler

from gradientmail_core.adapters.instances import find_instances
from gradientmail_core.adapters.torch.deepspeed import Untyped, find_engines
from gradientmail_core.adapters.torch.optimizers import ModelOptimizers

MAX_OVERFLOWS: Final = 32
"""This many overflows take the largest usual first scale, 2**32, down to 1. More mean that the loss isn't finite."""


class LossScales:
    """Watches PyTorch's gradient scalers and DeepSpeed's engines for steps that were skipped after an fp16 overflow.

    Args:
        optimizers: The model's optimizers, if they are known. Unless they have a trainer to ask, the heap is searched
            for scalers and engines.
    """

    def __init__(self, optimizers: ModelOptimizers | None) -> None:
        self._optimizers = optimizers
        self._scales: dict[GradScaler, float] = {}
        self._skipped_steps = 0
        self._overflows = 0

    def is_adjusting(self) -> bool:
        """Return whether gradients have overflowed since the last call, and a lower loss scale may still help.

        After ``MAX_OVERFLOWS`` overflows, the result is always False.
        """
        scales = {scaler: scaler.get_scale() for scaler in self._scalers}
        has_fallen = any(scale < self._scales.get(scaler, scaler._init_scale) for scaler, scale in scales.items())
        skipped_steps = sum(engine.skipped_steps for engine in self._engines)
        has_overflowed = has_fallen or skipped_steps > self._skipped_steps
        self._scales = scales
        self._skipped_steps = skipped_steps
        if has_overflowed:
            self._overflows += 1
        return has_overflowed and self._overflows <= MAX_OVERFLOWS

    @cached_property
    def _scalers(self) -> list[GradScaler]:
        """The enabled gradient scalers: the trainer's, or without a trainer all of this process."""
        ask_trainer = None if self._optimizers is None else self._optimizers.ask_trainer
        candidates = (
            find_instances(GradScaler)
            if ask_trainer is None
            else [getattr(holder, "scaler", None) for holder in ask_trainer()]
        )
        return [scaler for scaler in candidates if isinstance(scaler, GradScaler) and scaler.is_enabled()]

    @cached_property
    def _engines(self) -> list[Untyped]:
        """The model's DeepSpeed engines, or all engines in this process if the model's optimizers are unknown."""
        return find_engines() if self._optimizers is None else self._optimizers.find_engines()
