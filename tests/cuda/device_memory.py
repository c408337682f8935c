"""Prints the MiB that a session adds on each device. The arguments are a folder, the tensors and the fragments."""

import os
import sys

import torch

from gradientmail_core import DiLoCo, Session

WIDTH = 4096
"""A square of 16.8 million parameters: several times what a staging buffer holds."""


def measure(folder: str, tensors: int, fragments: int) -> float:
    """Return the most MiB beside a model in bf16, from joining to leaving."""
    shape = (WIDTH // tensors, WIDTH)
    model = torch.nn.ParameterList(torch.zeros(shape, dtype=torch.bfloat16, device="cuda") for _ in range(tensors))
    torch.cuda.reset_peak_memory_stats()
    before = torch.cuda.memory_allocated()
    algorithm = DiLoCo(sync_every=fragments, fragments=fragments, overlap_steps=0)
    with Session(model, mailbox=folder, algorithm=algorithm, callbacks=[]) as session:
        for _ in range(2 * fragments):
            for parameter in model:
                parameter.data.add_(2**-10)
            session.step()
    return (torch.cuda.max_memory_allocated() - before) / 2**20


if __name__ == "__main__":
    if "LOCAL_RANK" in os.environ:
        torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
        torch.distributed.init_process_group("nccl")
    sys.stdout.write(f"{measure(sys.argv[1], *map(int, sys.argv[2:])):.0f}\n")
