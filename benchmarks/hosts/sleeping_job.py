"""A user's script that sleeps for its steps, and prints when it gets where. ``sleeping_job.py STEPS STEP_SECONDS``."""

import json
import os
import sys
import time
from collections.abc import Iterable
from contextlib import ExitStack


def read_clocks() -> tuple[float, float]:
    return time.time(), time.process_time()


def mark(name: str, clocks: tuple[float, float] | None = None) -> None:
    now, processor = clocks or read_clocks()
    print(json.dumps({"name": name, "time": now, "processor": processor}), flush=True)


def main(steps: int, step_seconds: float) -> None:
    mark("script began")
    import torch

    torch.manual_seed(0)
    model = torch.nn.Sequential(*(torch.nn.Linear(512, 512) for _ in range(4)))
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-4)
    mark("model loaded")
    batches: Iterable[int] = range(steps)
    with ExitStack() as stack:
        if "GRADIENTMAIL_MAILBOX" in os.environ:
            from gradientmail_core import Session

            session = stack.enter_context(Session(model, mailbox=os.environ["GRADIENTMAIL_MAILBOX"]).attach(optimizer))
            mark("joined")
            batches = session.split(range(steps))
        step_ends: list[tuple[float, float]] = []
        for batch in batches:
            if not step_ends:
                mark("first step began")
            ends_at = time.monotonic() + step_seconds
            optimizer.zero_grad()
            model(torch.randn(4, 512, generator=torch.Generator().manual_seed(batch))).square().mean().backward()
            time.sleep(max(ends_at - time.monotonic(), 0))
            optimizer.step()
            step_ends.append(read_clocks())
        if step_ends:
            mark(f"last of {len(step_ends)} steps ended", step_ends[-1])
        mark("loop ended")
    torch.save(model.state_dict(), "model.pt")
    mark("model saved")


if __name__ == "__main__":
    main(int(sys.argv[1]), float(sys.argv[2]))
