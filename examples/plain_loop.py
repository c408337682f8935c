# %% [markdown]
# # Your own PyTorch loop
#
# You have a training loop and two machines. Open a `Session` around the loop, let it split the steps, and call
# `session.step()` after each optimizer step. That is all.
#
# Try it with two terminals on one computer. Start this in both:
#
# ```bash
# python examples/plain_loop.py /tmp/my-run
# ```
#
# On two machines, use a bucket instead, such as `s3://my-bucket/run-1`. This training is so short that it waits for the
# second machine (`min_nodes=2`). Usually, machines start and join whenever they are ready.

# %%
import sys

import torch

import gradientmail_core as gm

mailbox = sys.argv[1]

# %% [markdown]
# ## A model and its data
#
# The model learns the sum of sines. Each machine draws its own random numbers, so no two see the same data.

# %%
model = torch.nn.Sequential(
    torch.nn.Linear(16, 256), torch.nn.Tanh(), torch.nn.Linear(256, 256), torch.nn.Tanh(), torch.nn.Linear(256, 1)
)
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)


def random_batch(size: int = 64) -> tuple[torch.Tensor, torch.Tensor]:
    inputs = torch.randn(size, 16)
    return inputs, inputs.sin().sum(1, keepdim=True)


# %% [markdown]
# ## Train
#
# `session.split()` gives each of the 3000 steps to one machine. It also takes a `DataLoader`.
#
# `session.step()` takes the number of samples in the step. It doesn't wait for the network: uploads and merges happen
# in the background. `session.report_loss()` is optional. It makes `gradientmail status --watch` show the loss.

# %%
with gm.Session(model, mailbox=mailbox, split_work=True, min_nodes=2) as session:
    for step in session.split(range(3000)):
        inputs, targets = random_batch()
        loss = (model(inputs) - targets).pow(2).mean()
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        session.report_loss(loss)
        session.step(len(inputs))
        if step % 500 == 0:
            print(f"step {step}: loss {loss.item():.3f}, {session.rounds_seen} merges")

# %% [markdown]
# When the session ends, `model` holds the merged parameters. The last line that it prints says how many merges combined
# the work of several machines. If that is 0, see [Is it merging?](../get-started.md#is-it-merging)
#
# Save the model as always, for example with `torch.save(model.state_dict(), "model.pt")`.
