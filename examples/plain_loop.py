# %% [markdown]
# # Your own PyTorch loop
#
# This script has the lines that share a hand-written loop, and hands over a moving average. Start it in one of
# these ways:
#
# ```bash
# python examples/plain_loop.py                                 # alone; those lines do nothing
# gradientmail run --on gpu-2 -- python examples/plain_loop.py  # together with a machine that you reach with ssh
# ```
#
# The training is so short that it waits for the second machine (`min_nodes=2`). To try it on one computer, give it a
# folder as its mailbox, and start this in two terminals:
#
# ```bash
# python examples/plain_loop.py /tmp/my-run
# ```

# %%
import copy
import sys

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from gradientmail_core import Session

mailbox = sys.argv[1] if len(sys.argv) > 1 else None

# %% [markdown]
# ## A model and its data
#
# The model learns a sum of sines. Every machine makes the same data, as if it read the same files.

# %%
torch.manual_seed(0)
points = torch.randn(16_000, 16)
loader = DataLoader(TensorDataset(points, points.sin().sum(1, keepdim=True)), batch_size=64, shuffle=True)
model = nn.Sequential(nn.Linear(16, 256), nn.Tanh(), nn.Linear(256, 256), nn.Tanh(), nn.Linear(256, 1))
average = copy.deepcopy(model).requires_grad_(False)
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)

# %% [markdown]
# ## Train
#
# `split` gives each step to one machine. The loop still sees all steps, and trains where `loader.is_mine` is true. So
# the moving average gets an update in every step, as on one machine. With `state=`, a machine that joins late gets it.

# %%
session = Session(model, mailbox=mailbox, split_work=True, min_nodes=2)
loader = session.attach(optimizer).split(loader, epochs=6, state=[average])
for epoch in loader.epochs():
    total = 0.0
    for inputs, targets in loader:
        if loader.is_mine:
            loss = (model(inputs) - targets).square().mean()
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
        total += loss.item()
        for averaged, parameter in zip(average.parameters(), model.parameters(), strict=True):
            averaged.lerp_(parameter.detach(), 0.01)
    print(f"epoch {epoch}: loss {total / len(loader):.3f}")

# %% [markdown]
# After the loop, every machine has the same `model` and the same `average`. Save them as always, for example with
# `torch.save(average.state_dict(), "average.pt")`.
