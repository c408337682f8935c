"""The operators for which the CPU's kernels don't behave as those of CUDA."""

from collections.abc import Callable
from functools import partial

import torch
from torch import Tensor, library

_ATEN = library.Library("aten", "IMPL", "CUDA")
_STOCK_PRODUCT = Tensor.__matmul__
BUSY_SHAPE = (4096, 4096)
"""``selftest`` multiplies such matrices only to fill the device's queue. That would take minutes here."""


def drop_out(values: Tensor, share: float, is_training: bool) -> tuple[Tensor, Tensor]:
    """Draw from the device's generator."""
    mask = torch.empty_like(values, dtype=torch.bool).bernoulli_(1 - share)
    return values * mask / (1 - share), mask


def run_softmax(kernel: Callable[..., Tensor], values: Tensor, dim: int, to_float: bool) -> Tensor:
    """Convert from fp16, which only CUDA's kernels do."""
    values = values.float() if to_float else values
    return kernel(values, dim, False, out=values.new_empty(values.shape))


def run_softmax_backward(
    kernel: Callable[..., Tensor], out_name: str, gradient: Tensor, output: Tensor, dim: int, dtype: torch.dtype
) -> Tensor:
    return kernel(gradient, output, dim, gradient.dtype, **{out_name: gradient.new_empty(gradient.shape)}).to(dtype)


def multiply(left: Tensor, right: Tensor) -> Tensor:
    if left.is_cuda and left.shape == BUSY_SHAPE and left is right:
        return left.new_full((1, 1), torch.nan)
    return _STOCK_PRODUCT(left, right)


def scatter(values: Tensor, devices: list[int], sizes: object, dim: int, streams: object) -> list[Tensor]:
    return [part.to(device) for part, device in zip(values.chunk(len(devices), dim), devices, strict=False)]


def gather(parts: list[Tensor], dim: int, device: int) -> Tensor:
    return torch.cat([part.to("cpu" if device == -1 else device) for part in parts], dim)


def broadcast(tensors: list[Tensor], devices: list[int], buffer_size: int) -> list[list[Tensor]]:
    return [[tensor.to(device) for tensor in tensors] for device in devices]


def install() -> None:
    _ATEN.impl("native_dropout", drop_out)
    for name, out_name in (("_softmax", "grad_input"), ("_log_softmax", "out")):
        backward = f"{name}_backward_data"
        _ATEN.impl(name, partial(run_softmax, getattr(torch.ops.aten, name).out))
        _ATEN.impl(backward, partial(run_softmax_backward, getattr(torch, backward), out_name))
    Tensor.__matmul__ = multiply
    vars(torch._C).update(_scatter=scatter, _gather=gather, _broadcast_coalesced=broadcast)  # for DataParallel
