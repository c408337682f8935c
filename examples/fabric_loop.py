"""A training loop with Lightning Fabric on several machines.

    gradientmail run --on gpu-2 -- fabric run --devices 2 examples/fabric_loop.py

Open the session after ``fabric.setup()``.
"""

import torch
from lightning.fabric import Fabric

import gradientmail_core as gm

STEPS = 300
BATCH = 32


def main() -> None:
    fabric = Fabric()
    fabric.launch()
    model = torch.nn.Sequential(torch.nn.Linear(16, 64), torch.nn.Tanh(), torch.nn.Linear(64, 1))
    model, optimizer = fabric.setup(model, torch.optim.AdamW(model.parameters(), lr=1e-2))
    with gm.Session(model) as session:
        for step in session.split(range(STEPS)):
            inputs = torch.randn(BATCH, 16, device=fabric.device)
            loss = (model(inputs) - inputs.sin().sum(1, keepdim=True)).pow(2).mean()
            optimizer.zero_grad()
            fabric.backward(loss)
            optimizer.step()
            session.step(BATCH)  # on every process, with its own number of tokens or samples
            if step % 100 == 0:
                fabric.print(f"step {step}: loss {loss.item():.3f}, {session.rounds_seen} rounds")


if __name__ == "__main__":
    main()
