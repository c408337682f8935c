"""Scales the learning rate of a model's steps, and finds the rate that was used, in PyTorch or MLX."""

import sys
from typing import Any

from gradientmail_core.adapters.framework_choice import framework_of
from gradientmail_core.algorithms.job.rate import Scaling
from gradientmail_core.protocol.update_checks import Rate


class StepRates:
    """Scales the learning rate and momentum of a process's optimizers during each step of a shared job.

    It works on the optimizers of the model ``adapter``. A script's own adapter may train with either framework, so it
    then covers each of PyTorch and MLX that is imported.
    """

    def __init__(self, adapter: Any) -> None:
        self._scalers: list[Any] = []
        framework = framework_of(adapter)
        if framework != "mlx" and "torch" in sys.modules:  # the core has to work without them
            from gradientmail_core.adapters.torch import step_scaling as torch_step_scaling

            self._scalers.append(torch_step_scaling.ScaledOptimizers(adapter._optimizers if framework else None))
        if framework == "mlx" or (not framework and "mlx.optimizers" in sys.modules):
            from gradientmail_core.adapters.mlx.step_scaling import ScaledOptimizers as Scaled

            self._scalers.append(Scaled(adapter._optimizers, adapter.module) if framework else Scaled(()))

    def begin_step(self, scaling: Scaling) -> None:
        """Apply ``scaling`` to the optimizers' updates until :meth:`end_step`."""
        for scaler in self._scalers:
            scaler.begin_step(scaling)

    def end_step(self, *, is_last: bool = False) -> None:
        """Stop scaling, and restore the script's own values. With ``is_last``, also detach from the optimizers."""
        for scaler in self._scalers:
            scaler.end_step(is_last=is_last)

    def find_rate(self) -> Rate | None:
        """Return the highest scaled rate of the current step, with facts about its optimizer; None if it is unknown.

        The checks of a node's updates use it to judge their size.
        """
        return next((rate for scaler in self._scalers if (rate := scaler.find_rate()) is not None), None)

    def find_learning_rate(self) -> float | None:
        """Return the highest scaled learning rate of the current step, for logging; None if it is unknown."""
        return next((rate for scaler in self._scalers if (rate := scaler.find_learning_rate()) is not None), None)
