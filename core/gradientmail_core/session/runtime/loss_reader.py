"""Reads the losses that a script reports. A loss on a CUDA device is read later, so that no step waits for it."""

import time
from typing import TYPE_CHECKING, Any, SupportsFloat

from gradientmail_core.membership.reported_loss import TrainingLoss

if TYPE_CHECKING:
    from gradientmail_core.adapters.torch.late_copies import LateLosses


class LossReader:
    """Adds the script's training losses to the ``average`` that ``gradientmail status`` shows, without a GPU sync."""

    def __init__(self, average: TrainingLoss) -> None:
        self._average = average
        self._cuda_losses: LateLosses | None = None

    def report(self, loss: Any) -> None:
        """Add a loss, as a number or a tensor, to the average.

        A CUDA tensor is copied in the background, and added by a later call. While a copy is on its way, further CUDA
        losses are dropped.
        """
        if getattr(loss, "is_cuda", False):
            from gradientmail_core.adapters.torch import late_copies as torch_late_copies

            self._cuda_losses = self._cuda_losses or torch_late_copies.LateLosses()
            loss = self._cuda_losses.exchange(loss)
        self._add(loss)

    def note_step(self) -> None:
        """Add a CUDA loss whose copy has arrived meanwhile. Call it in each step: the next report may be far off."""
        if self._cuda_losses is not None:
            self._add(self._cuda_losses.take())

    def _add(self, loss: SupportsFloat | None) -> None:
        """Offer a loss to the average, with the current time. None is ignored."""
        if loss is not None:
            self._average.sample(loss, time.monotonic())
