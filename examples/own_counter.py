"""A loop that counts its steps itself, as the scripts of diffusers do.

    python examples/own_counter.py gpu-2

The marked lines differ from the script for one machine.
"""

import math
import sys

import torch
from torch.utils.data import DataLoader

import gradientmail_core as gm

MAX_TRAIN_STEPS = 250
CHECKPOINTING_STEPS = 100


def main(hosts: list[str] | None) -> None:
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(16, 64), torch.nn.Tanh(), torch.nn.Linear(64, 16))
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
    images = DataLoader(torch.utils.data.TensorDataset(torch.randn(3200, 16).sign()), batch_size=32, shuffle=True)
    epochs = math.ceil(MAX_TRAIN_STEPS / len(images))

    session = gm.Session(model, on=hosts).attach(optimizer)  # added
    global_step = 0
    loader = session.split(images, epochs=epochs, steps=MAX_TRAIN_STEPS, counter="global_step")  # added
    for epoch in loader.epochs():  # instead of `range(epochs)`
        losses = []
        for (image,) in loader:
            noise = torch.randn_like(image)
            loss = (model(image + noise / 4) - noise).pow(2).mean()
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            losses.append(loss.item())
            global_step += 1
            if global_step % CHECKPOINTING_STEPS == 0:
                print(f"checkpoint at step {global_step}")
        if losses:
            print(f"epoch {epoch}: loss {sum(losses) / len(losses):.3f}")  # instead of `/ len(loader)`
    if gm.is_first("publish", mailbox=session.mailbox_url):  # added
        print(f"this machine publishes the model of step {loader.position}")


if __name__ == "__main__":
    main(sys.argv[1:] or None)
