"""The training that every file in this folder starts. Put your own in its place.

It is a plain Lightning script: `gradientmail run` shares it.
"""

import random
import sys

import torch
from lightning.pytorch import LightningModule, Trainer
from torch import Tensor
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, TensorDataset


class NextByte(LightningModule):
    """Reads 31 bytes of sums such as 12+30=42, and predicts the next one."""

    def __init__(self) -> None:
        super().__init__()
        self.embedding = torch.nn.Embedding(256, 48)
        self.gru = torch.nn.GRU(48, 96, batch_first=True)
        self.head = torch.nn.Linear(96, 256)

    def training_step(self, batch: list[Tensor], index: int) -> Tensor:
        (text,) = batch
        hidden, _ = self.gru(self.embedding(text[:, :-1]))
        loss = cross_entropy(self.head(hidden).flatten(0, 1), text[:, 1:].flatten())
        self.log("loss", loss, prog_bar=True)
        return loss

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.AdamW(self.parameters(), lr=3e-3)


# Every machine needs the same data, whatever is installed on it.
draw = random.Random(0).random
pairs = [(int(100 * draw()), int(100 * draw())) for _ in range(200_000)]
text = " ".join(f"{a}+{b}={a + b}" for a, b in pairs).encode()
windows = torch.frombuffer(bytearray(text), dtype=torch.uint8)[: len(text) // 32 * 32].view(-1, 32)
loader = DataLoader(TensorDataset(windows.long()), batch_size=16, shuffle=True)

steps = int(sys.argv[1]) if len(sys.argv) > 1 else 3000
trainer = Trainer(max_steps=steps, logger=False, enable_checkpointing=False)
trainer.fit(NextByte(), loader)
