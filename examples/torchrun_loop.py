"""Your own PyTorch training loop on several machines with several GPUs each.

    gradientmail run --on gpu-2 -- torchrun --nproc-per-node 2 examples/torchrun_loop.py

The processes of a machine average their gradients in each step, as always. For the other machines they are one node.
"""

import os

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

import gradientmail_core as gm

STEPS = 300
BATCH = 32


def main() -> None:
    dist.init_process_group()
    device = torch.device("cuda", int(os.environ["LOCAL_RANK"])) if torch.cuda.is_available() else torch.device("cpu")
    model = torch.nn.Sequential(torch.nn.Linear(16, 64), torch.nn.Tanh(), torch.nn.Linear(64, 1)).to(device)
    model = DistributedDataParallel(model)
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
    with gm.Session(model) as session:
        for step in session.split(range(STEPS)):
            inputs = torch.randn(BATCH, 16, device=device)
            loss = (model(inputs) - inputs.sin().sum(1, keepdim=True)).pow(2).mean()
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            session.step(BATCH)  # on every process, with its own number of tokens or samples
            if step % 100 == 0 and dist.get_rank() == 0:
                print(f"step {step}: loss {loss.item():.3f}, {session.rounds_seen} rounds")
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
