"""What the training loop needs of a model."""

import torch
from torch.optim.lr_scheduler import LambdaLR

WARMUP_SHARE = 0.1


class Job(torch.nn.Module):
    """A model with its data and optimizer. The learning rate warms up, and then falls linearly to zero.

    Calling it with a step's number and a range of that step's samples returns their part of the step's mean loss.
    """

    def __init__(self, model: torch.nn.Module, optimizer: torch.optim.Optimizer, steps: int) -> None:
        super().__init__()
        self.model = model
        self.optimizer = optimizer
        warmup = max(round(WARMUP_SHARE * steps), 1)
        self._schedule = LambdaLR(optimizer, lambda step: min(step / warmup, (steps - step) / max(steps - warmup, 1)))

    @property
    def trained(self) -> dict[str, torch.nn.Parameter]:
        return {name: parameter for name, parameter in self.model.named_parameters() if parameter.requires_grad}

    def update(self) -> None:
        """Make the optimizer step."""
        self.optimizer.step()
        self._schedule.step()
        self.optimizer.zero_grad()
