"""Decides which of the steps that fp16 has skipped are trained again.

A loss scale starts too high, and the optimizer skips steps until it fits. One machine loses the job's first steps in
this way. Each further machine would lose as many of its own, so it repeats them. Later overflows stay skipped: they are
as frequent as on one machine, and a batch that always overflows would drive the scale to zero.
"""

import sys
from collections.abc import Callable
from typing import Any

from gradientmail_core.adapters.framework_choice import framework_of


class FirstOverflows:
    """Watches a node's steps until its optimizer's first update."""

    def __init__(self, adapter: Any) -> None:
        self._is_adjusting: Callable[[], bool] | None = None
        self._next_step = 0
        self._has_jumped = False
        if "torch" in sys.modules:  # the core has to work without it, and MLX has no loss scale
            from gradientmail_core.adapters.torch_loss_scales import LossScales

            optimizers = adapter._optimizers if framework_of(adapter) == "torch" else None
            self._is_adjusting = LossScales(optimizers).is_adjusting

    def begin_step(self, number: int) -> None:
        """Note that the job's step ``number`` begins."""
        self._has_jumped |= number != self._next_step
        self._next_step = number + 1

    def note_update(self) -> None:
        """Note that the optimizer has made a step."""
        self._is_adjusting = None

    def should_repeat(self) -> bool:
        """Return whether the step that has ended was skipped, although one machine would have trained it."""
        return self._has_jumped and self._is_adjusting is not None and self._is_adjusting()
