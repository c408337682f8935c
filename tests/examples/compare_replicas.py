"""Runs an example, and compares the replicas after each step: ``compare_replicas.py EXAMPLE MAILBOX``."""

import runpy
import sys
from pathlib import Path

import torch
import torch.distributed as dist

from gradientmail_core import Session

is_plugin = "SharedLoop" in Path(sys.argv[1]).read_text()
method = "count_step" if is_plugin else "step"
stock_step, stock_broadcast = getattr(Session, method), dist.broadcast_object_list


def step_and_compare(self: Session, *args: int, **options: bool) -> bool:
    changed = stock_step(self, *args, **options)
    adapter = self._processes._model
    steps = self._steps if is_plugin else self._replicas._steps
    values = torch.cat([adapter.parameter(tensor.name).detach().flatten() for tensor in adapter.schema.tensors])
    replicas = [torch.empty_like(values) for _ in range(dist.get_world_size())]
    dist.all_gather(replicas, values)
    assert all(torch.equal(replica, values) for replica in replicas), f"replicas differ at step {steps}"
    if steps == 300 and dist.get_rank() == 0:
        print(f"compared {len(replicas)} replicas")
    if steps == 300 and is_plugin:
        dist.broadcast_object_list = broadcast_apart
    return changed


def broadcast_apart(objects, src=None, group=None):
    assert group is not None, "after a last broadcast in its own group, the script may hang at its end"
    stock_broadcast(objects, src, group)


setattr(Session, method, step_and_compare)
sys.argv = sys.argv[1:]
runpy.run_path(sys.argv[0], run_name="__main__")
if dist.is_initialized():
    dist.destroy_process_group()  # Fabric leaves it open, and PyTorch may abort if the interpreter ends before
