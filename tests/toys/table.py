"""The toy's model for PyTorch."""

import random
from collections.abc import Callable, Mapping
from typing import Any

import numpy as np
import torch
from torch.optim.lr_scheduler import LambdaLR, ReduceLROnPlateau

from tests.device import DEVICE
from tests.toys.node import Node
from tests.trial import is_in_trial

LOSS = 5.0


class Table(torch.nn.Module):
    """Has one weight for each sample, which only that sample raises. So a model shows which samples it contains."""

    def __init__(self, node: Node) -> None:
        super().__init__()
        toy = node.toy
        self.node = node
        self.get_step: Callable[[], int | None] = lambda: None  # a trainer gives its counter
        self.weights = torch.nn.Parameter(torch.zeros(toy.folds * toy.samples))
        self.extra = torch.nn.Parameter(torch.ones(2), requires_grad=False)
        # DDP refuses trainable parameters that aren't used.
        self.pruned = torch.nn.Parameter(torch.ones(2), requires_grad=toy.prunes or toy.manual_optimizers > 1)
        self.is_switched = False
        self.scored_name = "weights"
        if toy.average == "inside":
            self.mean = torch.nn.ParameterDict({"weights": torch.zeros(toy.samples)}).requires_grad_(False)
            self.scored_name = "mean.weights"

    @property
    def group(self) -> dict[str, Any]:
        return self.optimizer.param_groups[0]

    def forward(self, index: torch.Tensor, labels: torch.Tensor | None = None) -> dict[str, torch.Tensor]:
        toy = self.node.toy
        if self.training and not is_in_trial():
            self._begin_batch(index)
        kept = torch.ones(len(index), device=index.device)
        if toy.dropout:
            kept = torch.nn.functional.dropout(kept, 0.5, self.training)
        values = self.weights[index].half() if toy.overflows else self.weights[index]
        loss = LOSS + (kept * (values.detach() - values)).sum()
        if toy.unfreezes_inside_at:
            loss = loss + self.extra.square().sum()
        if toy.has_uneven_loss:
            loss = loss + index.sum()
        if toy.nan_sample is not None and toy.nan_sample in index:
            loss = loss * torch.nan
        return {"loss": loss, "logits": kept}

    def make_optimizer(self) -> tuple[Any, Any]:
        """Return the optimizer, and its scheduler or None."""
        toy = self.node.toy
        kind = torch.optim.AdamW if toy.adam else torch.optim.SGD
        self.optimizer = kind(self.parameters(), lr=toy.rate)
        if toy.adam:
            self.optimizer.register_step_pre_hook(lambda *_: self.node.write("momentum", beta=self.group["betas"][0]))
        if toy.schedule == "linear":
            return self.optimizer, LambdaLR(self.optimizer, lambda step: 1 - step / toy.steps)
        if toy.schedule == "plateau":
            return self.optimizer, ReduceLROnPlateau(self.optimizer, factor=0.5, patience=0)
        return self.optimizer, None

    def make_scaler(self) -> torch.GradScaler:
        toy = self.node.toy
        divisor = 1 if toy.plugin == "plain" else toy.accumulate  # of the loss
        return torch.GradScaler(DEVICE, divisor * 2.0 ** (15 + toy.overflows), enabled=toy.overflows > 0)

    def evaluate(self, step: int) -> dict[str, float]:
        return self.node.evaluate(step, self.get_parameter(self.scored_name))

    def sum_saved(self, state: Mapping[str, torch.Tensor], prefix: str = "") -> float:
        return state[prefix + self.scored_name].sum().item()

    def note_end(self, step: int, **more: object) -> None:
        self.node.note_end(
            step,
            self.group["lr"],
            self.get_parameter(self.scored_name),
            switches={"is_switched": self.is_switched, "is_unfrozen": self.extra.requires_grad},
            extra=self.extra.tolist(),
            betas=self.group.get("betas"),
            groups=len(self.optimizer.param_groups),
            **more,
        )

    def _begin_batch(self, index: torch.Tensor) -> None:
        self.node.note_batch(index.tolist(), self.group["lr"], self.get_step())
        if self.node.toy.draws_noise:
            of_torch = torch.rand((), dtype=torch.float64, device=DEVICE).item()
            self.node.write("noise", draws=[of_torch, np.random.rand(), random.random()])
        if self.node.toy.average == "inside":
            self.mean.weights.data.lerp_(self.weights.data, 0.5)
