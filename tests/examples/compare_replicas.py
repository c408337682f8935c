"""Runs an example, and compares the replicas after each step: ``compare_replicas.py EXAMPLE MAILBOX``."""

import runpy
import sys
from pathlib import Path

import torch
import torch.distributed as dist

from gradientmail_core.session.distributed_session import DistributedSession
from gradientmail_core.session.node_session import NodeSession

kind = NodeSession if "SharedLoop" in Path(sys.argv[1]).read_text() else DistributedSession
stock_step, stock_broadcast = kind.step, dist.broadcast_object_list


def step_and_compare(self: DistributedSession | NodeSession, *args: int, **options: bool) -> bool:
    changed = stock_step(self, *args, **options)
    adapter = self._processes._model
    values = torch.cat([adapter.parameter(tensor.name).detach().flatten() for tensor in adapter.schema.tensors])
    replicas = [torch.empty_like(values) for _ in range(dist.get_world_size())]
    dist.all_gather(replicas, values)
    assert all(torch.equal(replica, values) for replica in replicas), f"replicas differ at step {self._steps}"
    if self._steps == 300 and dist.get_rank() == 0:
        print(f"compared {len(replicas)} replicas")
    if self._steps == 300 and kind is NodeSession:
        dist.broadcast_object_list = broadcast_apart
    return changed


def broadcast_apart(objects, src=None, group=None):
    assert group is not None, "after a last broadcast in its own group, the script may hang at its end"
    stock_broadcast(objects, src, group)


kind.step = step_and_compare  # type: ignore[method-assign]  # for this process
sys.argv = sys.argv[1:]
runpy.run_path(sys.argv[0], run_name="__main__")
if dist.is_initialized():
    dist.destroy_process_group()  # Fabric leaves it open, and PyTorch may abort if the interpreter ends before
