"""Notices that a script's optimizers follow different losses, as the generator and the critic of a GAN do."""

from weakref import WeakKeyDictionary, WeakSet

import torch
from torch import Tensor
from torch.optim import Optimizer


class GameWatch:
    """Sets ``is_game`` if an optimizer gets new gradients after another one has stepped in the same training step.

    Optimizers that divide the parameters of one loss, such as Muon and AdamW, all have their gradients by then.
    """

    def __init__(self) -> None:
        self.is_game = False
        self._optimizers: WeakSet[Optimizer] = WeakSet()
        # A gradient of each optimizer at the training step's first update. None if it had none.
        self._gradients: WeakKeyDictionary[Optimizer, Tensor | None] = WeakKeyDictionary()

    def add(self, optimizer: Optimizer) -> None:
        self._optimizers.add(optimizer)

    def note_update(self, optimizer: Optimizer) -> None:
        # Layer-wise optimizers share one loss, but step during its backward pass. PyTorch disables gradients there.
        if self.is_game or len(self._optimizers) < 2 or not torch.is_grad_enabled():
            return
        if not self._gradients:
            others = (other for other in self._optimizers if other is not optimizer)
            self._gradients.update({other: _find_gradient(other) for other in others})
        elif optimizer in self._gradients and (gradient := _find_gradient(optimizer)) is not None:
            self.is_game = gradient is not self._gradients[optimizer]

    def end_step(self) -> None:
        self._gradients.clear()


def _find_gradient(optimizer: Optimizer) -> Tensor | None:
    gradients = (parameter.grad for group in optimizer.param_groups for parameter in group["params"])
    return next((gradient for gradient in gradients if gradient is not None), None)
