"""What the script's own callbacks do, in both trainers for PyTorch."""

from typing import Any

import torch

from tests.toys.table import Table

AWAITED_STEPS = (0, 7, 8, 22)
AWAITED_INTERVAL = 7


class TorchHook:
    def __init__(self, table: Table) -> None:
        self.table = table
        self.node = table.node
        self.toy = table.node.toy
        self.calls = 0
        self.scores: list[float] = []

    def switch(self, step: int) -> None:
        """A late node must repeat the second branch, and not the first."""
        if step == 0:
            torch.nn.init.zeros_(self.table.weights)
        if step == 3:
            self.table.is_switched = True

    def begin_step(self, step: object) -> None:
        self.node.write("begin", step=step, pruned=self.table.pruned[0].item())

    def end_step(self, step: int) -> None:
        self.calls += 1
        self.node.write("step", step=step)
        if self.calls == self.toy.unfreezes_at:
            self.table.extra.requires_grad_(True)

    def end_epoch(self, step: int) -> None:
        self.node.write("epoch", step=step)
        if self.toy.prunes and step == self.toy.epoch_steps:
            self.table.pruned.data[0] = 0.0

    def note_result(self, step: int, metrics: dict[str, Any], prefix: str = "") -> None:
        self.node.note_result(step, metrics[f"{prefix}score"], metrics[f"{prefix}sum"], self.table.weights)

    def should_stop_after(self, score: Any) -> bool:
        self.scores.append(float(score))
        return self.node.is_out_of_patience(self.scores)
