"""Trains a Llama with 1.1 billion parameters on two nodes of one machine, and records their memory.

    PYTHONPATH=. python benchmarks/big_model.py [--merges 10] [--layers 22] [--json FILE] [--png FILE]

Both nodes train a bf16 model with random weights and plain SGD, merge through an S3 server on the same machine, and
must end with the same parameters. Every two seconds, the machine's free memory and that of the nodes are written to the
log: what the system can't take back, and mapped files. The nodes are stopped if less than 2 GiB of memory or 4 GiB of
the disk are available.
"""

import argparse
import contextlib
import json
import os
import shutil
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from benchmarks.memory import read_memory
from tests.core.mailbox.servers import S3Server, environment, restartable_seaweedfs

ROOT = Path(__file__).resolve().parent.parent
POLL_SECONDS = 2.0
FREE_SPACE_SECONDS = 60.0
MIN_AVAILABLE_BYTES = 2 * 2**30
MIN_DISK_BYTES = 4 * 2**30
SYNC_EVERY = 8
GIB = 2**30


def make_linear_layers_fast() -> None:
    """Replace the gradients of linear layers by ones that are correct for a single token only.

    Most CPUs can't multiply bf16 matrices, so PyTorch takes a minute for a step of this model. Products with a vector
    are fast.
    """
    import torch

    class Product(torch.autograd.Function):
        @staticmethod
        def forward(context: Any, token: torch.Tensor, weight: torch.Tensor) -> torch.Tensor:
            context.save_for_backward(token, weight)
            return torch.mv(weight, token.flatten()).view(*token.shape[:-1], -1)

        @staticmethod
        def backward(context: Any, *gradients: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
            token, weight = context.saved_tensors
            gradient = gradients[0].flatten()
            return torch.mv(weight.t(), gradient).view_as(token), torch.outer(gradient, token.flatten())

    def forward(layer: torch.nn.Linear, token: torch.Tensor) -> Any:
        return Product.apply(token, layer.weight)  # type: ignore[no-untyped-call]

    torch.nn.Linear.forward = forward  # type: ignore[method-assign, assignment]


def train(mailbox: str, merges: int, layers: int) -> None:
    """Train one node until every fragment was merged ``merges`` times.

    Prints a line of JSON for each step, and a last one with the fingerprint of the final parameters.
    """
    import torch
    from transformers import LlamaConfig, LlamaForCausalLM

    import gradientmail_core as gm
    from gradientmail_core.adapters.torch.model import TorchModel
    from gradientmail_core.events import FragmentAligned
    from gradientmail_core.sinks import Reporter

    torch.set_num_threads(1)
    make_linear_layers_fast()
    torch.set_default_dtype(torch.bfloat16)
    config = LlamaConfig(
        vocab_size=32_000,
        hidden_size=2048,
        intermediate_size=5632,
        num_hidden_layers=layers,
        num_attention_heads=32,
        num_key_value_heads=4,
    )
    with torch.device("meta"):  # the usual initialization takes minutes
        model = LlamaForCausalLM(config)
    model.to_empty(device="cpu")
    model.model.rotary_emb = type(model.model.rotary_emb)(config=config)
    for name, parameter in model.named_parameters():
        if "norm" in name:
            torch.nn.init.ones_(parameter)
        else:
            torch.nn.init.uniform_(parameter, -0.03, 0.03)
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-3)
    torch.manual_seed(os.getpid())
    # Training waits for merges, because it would take the processors from them.
    settings = gm.DiLoCo(sync_every=SYNC_EVERY, overlap_steps=1, quorum_size=2)
    events: list[gm.Event] = []
    with gm.Session(
        model, mailbox=mailbox, algorithm=settings, min_nodes=2, callbacks=[Reporter(), events.append]
    ) as session:
        while min(session.versions) < merges:
            token, next_token = torch.randint(config.vocab_size, (2, 1))
            logits = model(input_ids=token.view(1, 1), use_cache=False).logits
            loss = torch.nn.functional.cross_entropy(logits[0].float(), next_token)
            loss.backward()  # type: ignore[no-untyped-call]
            optimizer.step()
            optimizer.zero_grad(set_to_none=True)
            session.step(1)
            print(json.dumps({"merges": min(session.versions), "step": session.global_step}), flush=True)
        session.barrier("trained", 2)
    shared = [event.fragment for event in events if isinstance(event, FragmentAligned) and event.participants == 2]
    end = {
        "parameters": model.num_parameters(),
        "merges": min(session.versions),
        "shared_merges": min(map(shared.count, range(len(session.versions)))),
        "fingerprint": TorchModel(model).fingerprint,
    }
    print(json.dumps(end), flush=True)


def read_last_line(log: Path) -> dict[str, object]:
    """Return the last line of a node's log as parsed JSON, or an empty dict if the log is empty."""
    lines = log.read_text().splitlines()
    report: dict[str, object] = json.loads(lines[-1]) if lines else {}
    return report


def read_available_bytes() -> int:
    """Return how much memory programs can still get on this machine."""
    lines = Path("/proc/meminfo").read_text().splitlines()
    return next(1024 * int(line.split()[1]) for line in lines if line.startswith("MemAvailable:"))


@contextlib.contextmanager
def run_server(folder: str) -> Iterator[S3Server]:
    """Run an S3 server that frees the space of deleted objects soon, because the nodes write about 50 GB."""
    with restartable_seaweedfs(folder, ["-master.volumeSizeLimitMB=256", "-volume.max=1000"]) as process:
        has_ended = threading.Event()

        def keep_freeing() -> None:
            while not has_ended.wait(FREE_SPACE_SECONDS):
                with contextlib.suppress(OSError):
                    process.free_space()

        threading.Thread(target=keep_freeing, daemon=True).start()
        try:
            yield process.server
        finally:
            has_ended.set()


def watch(nodes: list["subprocess.Popen[bytes]"], logs: list[Path], started_at: float) -> list[dict[str, object]]:
    """Record memory until both nodes have ended, or the machine runs out of it or of disk space."""
    samples: list[dict[str, object]] = []
    while any(node.poll() is None for node in nodes):
        available = read_available_bytes()
        if available < MIN_AVAILABLE_BYTES or shutil.disk_usage(logs[0].parent).free < MIN_DISK_BYTES:
            raise SystemExit("This machine has too little memory or disk space.")
        usage = [read_memory(node.pid) for node in nodes]
        samples.append(
            {
                "seconds": round(time.monotonic() - started_at, 1),
                "available_gib": round(available / GIB, 2),
                "anonymous_gib": [round(anonymous / GIB, 2) for anonymous, _ in usage],
                "files_gib": [round(files / GIB, 2) for _, files in usage],
                "merges": [read_last_line(log).get("merges", 0) for log in logs],
            }
        )
        time.sleep(POLL_SECONDS)
    return samples


def draw(samples: list[dict[str, object]], path: Path) -> None:
    """Draw the memory over time."""
    import matplotlib.pyplot as plt

    figure, axes = plt.subplots(figsize=(8, 4.5), layout="constrained")
    minutes = [float(str(sample["seconds"])) / 60 for sample in samples]
    for index, name in enumerate("AB"):
        for kind, style in (("anonymous", "-"), ("files", ":")):
            label = f"node {name}, " + ("its own memory" if kind == "anonymous" else "files, which the system may drop")
            values = [sample[f"{kind}_gib"][index] for sample in samples]  # type: ignore[index]  # a list for each node
            axes.plot(minutes, values, style, color=f"C{index}", label=label)
    available = [float(str(sample["available_gib"])) for sample in samples]
    axes.plot(minutes, available, color="grey", label="available on the machine")
    axes.set(xlabel="minutes", ylabel="GiB", ylim=(0, None), title="Two nodes with 1.1 billion bf16 parameters each")
    axes.legend(fontsize="small")
    figure.savefig(path, dpi=120)


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--merges", type=int, default=10)
    parser.add_argument("--layers", type=int, default=22, help="fewer make a smaller model, for a quick trial")
    parser.add_argument("--json", type=Path)
    parser.add_argument("--png", type=Path)
    parser.add_argument("--train", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.train:
        train(options.train, options.merges, options.layers)
        return
    with tempfile.TemporaryDirectory() as folder, run_server(folder) as server:
        command = [sys.executable, __file__, f"--merges={options.merges}", f"--layers={options.layers}"]
        command += ["--train", server.url("big")]
        settings = {"OMP_NUM_THREADS": "1", "PYTHONPATH": os.pathsep.join([str(ROOT / "core"), str(ROOT)])}
        logs = [Path(folder) / name for name in "ab"]
        nodes = []
        started_at = time.monotonic()
        for log in logs:
            with log.open("wb") as output:
                nodes.append(subprocess.Popen(command, env=environment() | settings, stdout=output))
        try:
            samples = watch(nodes, logs, started_at)
        finally:
            for node in nodes:
                node.kill()
        if any(node.returncode for node in nodes):
            raise SystemExit("A node failed.")
        ends = [read_last_line(log) for log in logs]
    figures = {"equal": ends[0]["fingerprint"] == ends[1]["fingerprint"], "nodes": ends, "samples": samples}
    print(json.dumps({**figures, "samples": samples[-1]}, indent=1))
    if options.json is not None:
        options.json.write_text(json.dumps(figures) + "\n")
    if options.png is not None:
        draw(samples, options.png)
    if not figures["equal"]:
        raise SystemExit("The nodes ended with different parameters.")


if __name__ == "__main__":
    main()
