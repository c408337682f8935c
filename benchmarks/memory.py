"""Measures how much memory a node adds to a training, in sizes of its model.

    python benchmarks/memory.py [--millions 48] [--dtype bfloat16] [--store s3] [--split-work] [--json FILE]

First a process trains alone. Then two processes train the same way as nodes of a run. What a node adds is the
difference between the largest amounts of memory. It counts memory that the system can't take back without swap, which
Linux calls anonymous. Pages of files are shown separately: the system drops them if another program needs the memory.
"""

import argparse
import contextlib
import json
import os
import random
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
POLL_SECONDS = 0.05
STEP_SECONDS = 0.25
BACKWARD_EVERY = 3  # the other steps only pass, which takes as much memory and less time
SYNC_EVERY = 15
OVERLAP_STEPS = 10
PHASES = ("start", "training", "end")
WIDTHS = {"bfloat16": 2, "float32": 4}


@dataclass
class Peaks:
    """The most bytes that a process used in each phase: anonymous ones, and those of mapped files."""

    anonymous: dict[str, int] = field(default_factory=lambda: dict.fromkeys(PHASES, 0))
    files: dict[str, int] = field(default_factory=lambda: dict.fromkeys(PHASES, 0))


def train(millions: int, dtype: str, steps: int, mailbox: str | None, splits_work: bool) -> None:
    """Train a model of random matrices, and print when a phase begins."""
    import torch

    import gradientmail_core as gm

    torch.set_num_threads(1)
    torch.manual_seed(0)
    side = 1024 if millions < 200 else 2048
    layers = round(millions * 1e6 / side**2)
    # Each layer is made in its final format, so that building the model is not what needs the most memory.
    model = torch.nn.Sequential(
        *(torch.nn.Linear(side, side, bias=False, dtype=getattr(torch, dtype)) for _ in range(layers))
    )
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-3)
    # Gradients are kept. Freed ones would hide what a node needs meanwhile, and leave gaps of random size in the heap.
    gradients = [torch.ones_like(parameter) for parameter in model.parameters()]
    for parameter, gradient in zip(model.parameters(), gradients, strict=True):
        parameter.grad = gradient
    with contextlib.ExitStack() as stack:
        session = None
        if mailbox is not None:
            # The nodes wait for each other, so that they merge together however slow the machine is.
            settings = gm.DiLoCo(sync_every=SYNC_EVERY, overlap_steps=OVERLAP_STEPS, quorum_size=2)
            if splits_work:  # all fragments are in flight at once
                settings = gm.DiLoCo(quorum_size=2, prefer="speed")
            session = gm.Session(model, mailbox=mailbox, algorithm=settings, min_nodes=2, split_work=splits_work)
            stack.enter_context(session)
        print("training", flush=True)
        for step, _ in enumerate(session.split(range(2 * steps)) if session and splits_work else range(steps)):
            started = time.monotonic()
            if step % BACKWARD_EVERY == 0:
                for gradient in gradients:
                    gradient.fill_(random.gauss(0.0, 1.0))
                optimizer.step()
            time.sleep(max(STEP_SECONDS - (time.monotonic() - started), 0.0))
            if session is not None:
                session.step(1)
        print("end", flush=True)
    if session is not None and not splits_work and session.token_accounting.merged != steps:
        raise SystemExit("Some steps were not merged.")


def run_processes(count: int, arguments: list[str], environment: dict[str, str]) -> list[Peaks]:
    """Run ``count`` training processes at once, and return the peak memory of each."""
    command = [sys.executable, __file__, *arguments]
    with tempfile.TemporaryDirectory() as folder:
        logs = [Path(folder) / str(index) for index in range(count)]
        processes = []
        for log in logs:
            with log.open("wb") as output:
                processes.append(subprocess.Popen(command, env=environment, stdout=output))
        peaks = [Peaks() for _ in processes]
        while any(process.poll() is None for process in processes):
            for process, log, peak in zip(processes, logs, peaks, strict=True):
                phase = PHASES[min(log.read_bytes().count(b"\n"), 2)]
                anonymous, files = read_memory(process.pid)
                peak.anonymous[phase] = max(peak.anonymous[phase], anonymous)
                peak.files[phase] = max(peak.files[phase], files)
            time.sleep(POLL_SECONDS)
        if any(process.returncode for process in processes):
            raise SystemExit("A process failed.")
    return peaks


def read_memory(pid: int) -> tuple[int, int]:
    """The bytes of a process that are anonymous, and those that belong to files; zeros if it has ended."""
    try:
        lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    except OSError:
        return 0, 0
    sizes = {line.split()[0]: 1024 * int(line.split()[1]) for line in lines if line.startswith("Rss")}
    return sizes.get("RssAnon:", 0) + sizes.get("RssShmem:", 0), sizes.get("RssFile:", 0)


@contextlib.contextmanager
def open_store(kind: str) -> Iterator[tuple[str, dict[str, str]]]:
    """A new store's URL, and the environment that its users need."""
    if kind == "s3":
        from tests.core.mailbox.servers import environment, seaweedfs

        with seaweedfs(tempfile.gettempdir()) as server:  # on a disk, because the nodes need the memory
            yield server.url("memory"), environment()
    else:
        with tempfile.TemporaryDirectory() as folder:
            yield folder, dict(os.environ)


def measure(millions: int, dtype: str, steps: int, store: str, splits_work: bool = False) -> dict[str, object]:
    """Return the memory that a node adds to a training, in sizes of the model, overall and for each phase."""
    arguments = ["--train", f"--millions={millions}", f"--dtype={dtype}", f"--steps={steps}"]
    arguments += ["--split-work"] if splits_work else []
    environment = {"OMP_NUM_THREADS": "1", "PYTHONPATH": os.pathsep.join([str(ROOT / "core"), str(ROOT)])}
    (alone,) = run_processes(1, arguments, {**os.environ, **environment})
    with open_store(store) as (url, credentials):
        nodes = run_processes(2, [*arguments, f"--mailbox={url}"], {**credentials, **environment})
    size = millions * 1e6 * WIDTHS[dtype]
    before = max(alone.anonymous.values())
    files_before = max(alone.files.values())
    return {
        "millions": millions,
        "dtype": dtype,
        "added": max(max(node.anonymous.values()) - before for node in nodes) / size,
        "added_files": max(max(node.files.values()) - files_before for node in nodes) / size,
        "phases": {phase: max(node.anonymous[phase] - before for node in nodes) / size for phase in PHASES},
    }


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--millions", type=int, default=48, help="parameters of the model, in millions")
    parser.add_argument("--dtype", choices=WIDTHS, default="bfloat16")
    parser.add_argument("--steps", type=int, default=40)
    parser.add_argument("--store", choices=("s3", "directory"), default="s3")
    parser.add_argument("--split-work", action="store_true", help="the nodes share a job")
    parser.add_argument("--json", type=Path, help="file that the result is added to")
    parser.add_argument("--train", action="store_true", help=argparse.SUPPRESS)
    parser.add_argument("--mailbox", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.train:
        train(options.millions, options.dtype, options.steps, options.mailbox, options.split_work)
        return
    figures = measure(options.millions, options.dtype, options.steps, options.store, options.split_work)
    print(json.dumps(figures, indent=1))
    if options.json is not None:
        earlier = json.loads(options.json.read_text())["rows"] if options.json.exists() else []
        same = (figures["millions"], figures["dtype"])
        rows = [row for row in earlier if (row["millions"], row["dtype"]) != same]
        options.json.write_text(json.dumps({"rows": [*rows, figures]}, indent=1) + "\n")


if __name__ == "__main__":
    main()
