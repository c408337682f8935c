# %% [markdown]
# # Lightning
#
# This trains a small language model on the source code of PyTorch. The strategy is the only difference to training on
# one machine.
#
# Try it with two terminals on one computer. Start this in both:
#
# ```bash
# python examples/lightning_text.py /tmp/my-run
# ```
#
# On two machines, use a bucket instead, such as `s3://my-bucket/run-1`. This training is so short that it waits for the
# second machine (`min_nodes=2`). Usually, machines start and join whenever they are ready.

# %%
import sys
from pathlib import Path

import torch
from lightning.pytorch import LightningModule, Trainer
from torch import Tensor
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, TensorDataset

from gradientmail_lightning import GradientMailStrategy

mailbox = sys.argv[1]

# %% [markdown]
# ## A model and its data
#
# An ordinary `LightningModule`. It reads 31 bytes and predicts the next one. All machines load the same data.


# %%
class NextByte(LightningModule):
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


text = b"".join(path.read_bytes() for path in sorted(Path(torch.__file__).parent.glob("*.py")))
windows = torch.frombuffer(bytearray(text), dtype=torch.uint8)[: len(text) // 32 * 32].view(-1, 32)
loader = DataLoader(TensorDataset(windows.long()), batch_size=16, shuffle=True)

# %% [markdown]
# ## Train
#
# The first machine creates the run. Others join whenever they start, with the current model. With `split_work=True`,
# they make the 240 steps together, and each batch goes to one of them.

# %%
trainer = Trainer(
    strategy=GradientMailStrategy(mailbox=mailbox, split_work=True, min_nodes=2),
    max_steps=240,
    logger=False,
    enable_checkpointing=False,
)
trainer.fit(NextByte(), loader)

# %% [markdown]
# After `fit`, the module holds the merged parameters. To get them on another computer, run
# `gradientmail export URL model.safetensors`. [Lightning](../lightning.md) describes data, validation and checkpoints.
