"""A training loop with Hugging Face Accelerate on several machines.

    accelerate launch --num_processes 2 examples/accelerate_loop.py file:///shared/run

Run this command on every machine, with the same directory or bucket. Open the session after ``accelerator.prepare()``.
"""

import sys

import torch
from accelerate import Accelerator

import gradientmail_core as gm

STEPS, BATCH = 300, 32


def main(mailbox: str) -> None:
    accelerator = Accelerator()
    model = torch.nn.Sequential(torch.nn.Linear(16, 64), torch.nn.Tanh(), torch.nn.Linear(64, 1))
    model, optimizer = accelerator.prepare(model, torch.optim.AdamW(model.parameters(), lr=1e-2))
    with gm.Session(model, mailbox=mailbox, split_work=True) as session:
        for step in session.split(range(STEPS)):
            inputs = torch.randn(BATCH, 16, device=accelerator.device)
            loss = (model(inputs) - inputs.sin().sum(1, keepdim=True)).pow(2).mean()
            optimizer.zero_grad()
            accelerator.backward(loss)
            optimizer.step()
            session.step(BATCH)  # on every process, with its own number of tokens or samples
            if step % 100 == 0:
                accelerator.print(f"step {step}: loss {loss.item():.3f}, {session.rounds_seen} rounds")
    accelerator.end_training()


if __name__ == "__main__":
    main(sys.argv[1])
