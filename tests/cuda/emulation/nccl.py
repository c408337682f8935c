"""A default group that asks for NCCL runs over gloo, and takes only tensors on its process's device."""

import functools
import os
import time
from collections.abc import Callable
from typing import Any

import torch
import torch.distributed as dist

from tests.cuda.emulation.compiled import LIBRARY

COLLECTIVES = ("broadcast", "all_reduce", "reduce", "all_gather", "all_gather_into_tensor")
RELEASE_SECONDS = 1.0  # only ends the wait if something else has taken a tensor meanwhile
Function = Callable[..., Any]
_GROUPS: set[dist.ProcessGroup] = set()


def is_nccl(group: dist.ProcessGroup | None) -> bool:
    return (group or dist.group.WORLD) in _GROUPS


def start_group(stock: Function, backend: str | None = None, *args: Any, **options: Any) -> None:
    for name in torch._C._dispatch_get_all_op_names():
        if name.startswith("c10d::") and torch._C._dispatch_has_kernel_for_dispatch_key(name, "CUDA"):
            LIBRARY.replace_kernel(b"c10d", name.encode())
    options.pop("device_id", None)
    stock("gloo", *args, **options)
    if backend in (None, "nccl"):
        _GROUPS.add(dist.group.WORLD)


def run_collective(stock: Function, *args: Any, **options: Any) -> Any:
    arguments = (*args, *options.values())
    group = next((one for one in arguments if isinstance(one, dist.ProcessGroup)), None)
    device = torch.device("cuda", int(os.environ.get("LOCAL_RANK", 0)))
    tensors = list(filter(torch.is_tensor, arguments))
    for tensor in tensors:
        if is_nccl(group) and tensor.device != device:
            raise RuntimeError(f"NCCL got a tensor on {tensor.device}")

    owners = count_owners(tensors)
    work = stock(*args, **options)
    # Gloo's thread lets go of the tensors a moment after the call has returned. That would count as device memory.
    deadline = time.monotonic() + RELEASE_SECONDS
    while work is None and count_owners(tensors) > owners and time.monotonic() < deadline:
        time.sleep(0)
    return work


def count_owners(tensors: list[torch.Tensor]) -> int:
    """Return how many references keep these tensors and their memory alive."""
    return sum(one._use_count() + torch._C._storage_Use_Count(one.untyped_storage()._cdata) for one in tensors)


def wrap(name: str, wrapper: Function) -> None:
    """Replace a function of ``torch.distributed`` by ``wrapper``, which gets it as the first argument."""
    stock = getattr(dist.distributed_c10d, name)
    wrapped = functools.wraps(stock)(lambda *args, **options: wrapper(stock, *args, **options))
    setattr(dist, name, wrapped)
    setattr(dist.distributed_c10d, name, wrapped)


def install() -> None:
    wrap("init_process_group", start_group)
    wrap("get_backend_config", lambda stock, group=None: "cuda:nccl" if is_nccl(group) else stock(group))
    wrap("_get_object_coll_device", lambda stock, group=None: "cuda" if is_nccl(group) else stock(group))
    wrap("barrier", lambda stock, *args, device_ids=None, **options: stock(*args, **options))
    for name in COLLECTIVES:
        wrap(name, run_collective)
    dist.Logger.set_runtime_stats_and_log = lambda logger: None  # DDP's timer for CUDA isn't compiled in
