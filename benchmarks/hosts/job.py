"""A user's script: a 7B Llama's LoRA adapter of rank 16, with invented updates. ``job.py STEPS SECONDS_OF_A_STEP``."""

import os
import sys
import time
from collections.abc import Iterable
from contextlib import ExitStack

import torch

LAYER = [(4096, 4096)] * 4 + [(4096, 11008)] * 2 + [(11008, 4096)]
RANK = 16


def main(steps: int, step_seconds: float) -> None:
    torch.manual_seed(0)
    model = torch.nn.ModuleList(
        torch.nn.ModuleDict(
            {"lora_A": torch.nn.Linear(inputs, RANK, False), "lora_B": torch.nn.Linear(RANK, outputs, False)}
        )
        for inputs, outputs in LAYER * 32
    )
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-4)
    batches: Iterable[int] = range(steps)
    with ExitStack() as stack:
        if "GRADIENTMAIL_MAILBOX" in os.environ:
            from gradientmail_core import Session

            session = stack.enter_context(Session(model, mailbox=os.environ["GRADIENTMAIL_MAILBOX"]).attach(optimizer))
            batches = session.split(range(steps))
        for batch in batches:
            ends_at = time.monotonic() + step_seconds
            noise = torch.randn(1 << 20, generator=torch.Generator().manual_seed(batch))
            for number, one in enumerate(model.parameters()):
                one.grad = noise[number * 1001 :][: one.numel()].view_as(one)
            time.sleep(max(ends_at - time.monotonic(), 0))
            optimizer.step()
    torch.save(model.state_dict(), "adapter.pt")


if __name__ == "__main__":
    main(int(sys.argv[1]), float(sys.argv[2]))
