"""The script of the stored runs: ``python program.py CASE MAILBOX NODE``. Without arguments, it lists the cases.

It has to continue the runs of all released commits. So add cases, and change one only to follow a renamed argument.
"""

# mypy: ignore-errors

import json
import sys
import time
from pathlib import Path

import torch

import gradientmail_core as gm
from gradientmail_core.adapters.torch.checkpoint import TorchCheckpoint

SECRET = "the secret of a stored run"
STEPS = 24

ALGORITHMS = {
    "small": lambda: gm.DiLoCo(),
    "large": lambda: gm.DiLoCo(),
    "preset": lambda: gm.DiLoCo.streaming(sync_every=8, fragments=2),
    "changes": lambda: gm.DiLoCo(
        sync_every=4, fragments=2, overlap_steps=0, quorum_size=2, outer_lr=0.5, commit_dtype="INT8", full_every=4
    ),
    "gossip": lambda: gm.FactoredGossip.global_m1_local_m2(sync_every=6, fragments=2),
    "momentum": lambda: gm.FactoredGossip(sync_every=6, fragments=2, mixes_per_round=2),
    "encrypted": lambda: gm.DiLoCo(sync_every=8),
    "checkpoint": lambda: gm.DiLoCo(sync_every=8, fragments=2, overlap_steps=0, quorum_size=2),
    "handoff": lambda: gm.DiLoCo(sync_every=8, fragments=2, overlap_steps=0, quorum_size=2),
    "handover": lambda: gm.DiLoCo(sync_every=8),
}
FIRST_RELEASE_ONLY = ("momentum", "handoff")


class Model(torch.nn.Module):
    """With ``unused`` more parameters. They stay zero, so that the payloads of a large model can be compressed."""

    def __init__(self, unused=0):
        super().__init__()
        self.layers = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.BatchNorm1d(8), torch.nn.Linear(8, 1))
        self.layers[2].bias.requires_grad_(False)
        if unused:
            self.unused = torch.nn.Parameter(torch.zeros(unused))


def make_model(case):
    torch.manual_seed(0)
    return Model(4_000_000 if case == "large" else 0)


def train(case, mailbox, node, min_nodes=2, steps=STEPS, callbacks=(), on_join=lambda session, model, optimizer: None):
    model = make_model(case)
    optimizer = torch.optim.AdamW(model.layers.parameters(), lr=1e-2)
    options = {}
    if case == "encrypted":
        options = {"secret": SECRET, "encrypt": True}
    elif case in ("checkpoint", "handoff"):
        options = {"remote_checkpoint": TorchCheckpoint(model, optimizer), "remote_checkpoint_every": STEPS}
    data = torch.Generator().manual_seed(ord(node[0]))
    algorithm = ALGORITHMS[case]()
    with gm.Session(
        model, mailbox=mailbox, algorithm=algorithm, node=node, min_nodes=min_nodes, callbacks=callbacks, **options
    ) as session:
        on_join(session, model, optimizer)
        for _ in range(steps):
            inputs = torch.randn(16, 4, generator=data)
            optimizer.zero_grad()
            (model.layers(inputs) - inputs.sin().sum(1, keepdim=True)).pow(2).mean().backward()
            optimizer.step()
            session.step(16)
            if min_nodes > 1:
                time.sleep(0.02)  # real steps take long enough for a merge
        if case == "handover" and node == "b":
            session.close(within=10)
    return session, model


def wait_for_other_node(*_):
    """Otherwise one node may be done before the other has seen it."""
    Path(f"{sys.argv[2]}.{sys.argv[3]}").touch()
    while not all(Path(f"{sys.argv[2]}.{node}").exists() for node in "ab"):
        time.sleep(0.01)


if __name__ == "__main__":
    if len(sys.argv) == 1:
        cases = [case for case in ALGORITHMS if case not in FIRST_RELEASE_ONLY]
        print(json.dumps({case: SECRET if case == "encrypted" else None for case in cases}))
    else:
        case = sys.argv[1]
        train(*sys.argv[1:], steps=STEPS * 10 if case in ("small", "large") else STEPS + 2, on_join=wait_for_other_node)
