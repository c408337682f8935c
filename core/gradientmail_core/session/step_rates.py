"""Finds the learning rate of the step that a thread trains, in PyTorch or MLX."""

import sys
from contextvars import ContextVar
from typing import TYPE_CHECKING

from gradientmail_core.protocol.update_checks import Rate

if TYPE_CHECKING:
    from gradientmail_core.adapters.mlx_step_scaling import ScaledOptimizers

_mlx: "ContextVar[ScaledOptimizers | None]" = ContextVar("mlx_optimizers", default=None)


def watch_rates(mlx: "ScaledOptimizers | None") -> None:
    """Note that a step begins, with PyTorch's optimizers or these."""
    _mlx.set(mlx)
    if "torch" in sys.modules:  # the core has to work without PyTorch
        from gradientmail_core.adapters import torch_step_scaling

        torch_step_scaling.watch_rates()


def find_rate() -> Rate | None:
    """Return the rate of the optimizer's step since then; None if it is unknown."""
    if "torch" in sys.modules:
        from gradientmail_core.adapters import torch_step_scaling

        if (rate := torch_step_scaling.find_rate()) is not None:
            return rate
    mlx = _mlx.get()
    return None if mlx is None else mlx.find_rate()
