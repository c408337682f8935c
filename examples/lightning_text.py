# %% [markdown]
# # Lightning
#
# This trains a small language model on the source code of PyTorch. The strategy is the only difference to training on
# one machine.
#
# Start it with the name of a machine that you reach with ssh:
#
# ```bash
# python examples/lightning_text.py gpu-2
# ```
#
# If you have no second machine, start this in two terminals of one computer instead:
#
# ```bash
# gradientmail run /tmp/my-run -- python examples/lightning_text.py
# ```
#
# This training is too short to finish sooner on two machines. It even has to wait for the second one, with
# `min_nodes=2`, which your own script does not need.

# %%
import sys
from pathlib import Path

import torch
from lightning.pytorch import LightningModule, Trainer
from torch import Tensor
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, TensorDataset

from gradientmail_lightning import GradientMailStrategy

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
# `on=` names the other machines, here those on the command line. They get this script, and the machines make the 240
# steps together. Each batch goes to one of them.

# %%
trainer = Trainer(
    strategy=GradientMailStrategy(on=sys.argv[1:] or None, min_nodes=2),
    max_steps=240,
    logger=False,
    enable_checkpointing=False,
)
trainer.fit(NextByte(), loader)

# %% [markdown]
# After `fit`, the module holds the merged parameters. Save it as always. The guide for
# [Lightning](../docs/lightning.md) covers several GPUs, checkpoints and `LightningCLI`.
