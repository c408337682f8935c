"""Counts the steps of DeepSpeed, which accumulates gradients and skips overflows itself."""

from collections.abc import Callable
from typing import TYPE_CHECKING

from torch import Tensor
from torch.nn import Module
from torch.optim import Optimizer

from gradientmail_core.plugin.torch import Untyped
from gradientmail_lightning.process_mixins import MultiProcessMixin

if TYPE_CHECKING:
    from lightning.pytorch import LightningModule


class DeepSpeedMixin(MultiProcessMixin):
    """The base of the strategy for a node whose processes train with DeepSpeed."""

    @property
    def _engine(self) -> Untyped:
        """DeepSpeed's engine, which wraps the module."""
        return self.model

    def pre_backward(self, closure_loss: Tensor) -> None:
        """In a shared job, tell DeepSpeed whether this batch ends a step, because some steps have fewer batches."""
        super().pre_backward(closure_loss)
        module = self.lightning_module
        job = self.job
        if job is not None and module is not None and module.automatic_optimization:
            self._engine.set_gradient_accumulation_boundary(not job.batches_left)

    def optimizer_step(
        self,
        optimizer: Optimizer,
        closure: Callable[[], object],
        model: "LightningModule | Module | None" = None,
        **kwargs: object,
    ) -> object:
        """Step as usual, but count a step only if DeepSpeed has applied one. Lightning calls this for every batch."""
        had_stepped = self._step_counter.has_stepped
        result = super().optimizer_step(optimizer, closure, model, **kwargs)
        self._step_counter.has_stepped = had_stepped or self._engine.was_step_applied()
        return result
