"""Measures a batch's tokens or samples, and digests a model's inputs to show whether two nodes read the same."""

import hashlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final

import torch
from torch import Tensor, nn

from gradientmail_core.adapters.torch.device_copies import to_host

VALUES: Final = 4096
"""About how many values are read of each input tensor. Fewer might all be padding."""


class InputDigest:
    """A forward pre-hook that hashes the input tensors of ``module`` during training, until it is closed.

    Nodes compare the hashes to find out whether they train on the same batches. The constructor registers the hook.
    """

    def __init__(self, module: nn.Module) -> None:
        self._digests: list[bytes] = []
        is_script = isinstance(module, torch.jit.ScriptModule)  # it has no hooks
        self._hook = None if is_script else module.register_forward_pre_hook(self, with_kwargs=True)

    def __call__(self, module: nn.Module, args: object, kwargs: object) -> None:
        """Hash evenly spaced values of each input tensor. Does nothing without gradients, or while being compiled."""
        if torch.compiler.is_compiling() or not torch.is_grad_enabled() or self._hook is None:
            return
        if torch.cuda.is_initialized() and torch.cuda.is_current_stream_capturing():  # type: ignore[no-untyped-call]  # torch leaves it unannotated
            return
        for tensor in _find_tensors((args, kwargs)):
            with suppress(RuntimeError, TypeError):  # sparse and nested ones, and those under vmap, can't be read
                stride = (tensor.numel() // VALUES) | 1  # an odd one doesn't stay in one column
                values = tensor.detach().reshape(-1)[::stride]
                self._digests.append(hashlib.sha256(repr(to_host(values, copy=True).tolist()).encode()).digest())

    def __getstate__(self) -> dict[str, object]:
        """Return an empty state, so that a copy of the module, such as a moving average, gets an inactive hook."""
        return {"_digests": [], "_hook": None}

    def take(self) -> bytes:
        """Return the joined hashes of the inputs since the last call, and forget them. Empty if there were none."""
        digests = self._digests
        self._digests = []
        return b"".join(digests)

    def close(self) -> None:
        if self._hook is not None:
            self._hook.remove()


def _find_tensors(value: object) -> Iterator[Tensor]:
    """Yield the plain tensors in nested mappings, lists and tuples. Subclasses of ``Tensor`` are left out."""
    if type(value) is Tensor:
        yield value
    elif isinstance(value, Mapping | list | tuple):
        for part in value.values() if isinstance(value, Mapping) else value:
            yield from _find_tensors(part)


_TOKENS: Final = "input_ids"


def measure_batch(batch: Any, count: Callable[[Any], int] | None = None) -> tuple[int, str]:
    """Return the size of ``batch`` and its unit. Only shapes are read, so this doesn't wait for the GPU.

    Args:
        count: The script's own function that measures a batch. Its unit is unknown.

    Returns:
        The number of ``input_ids`` with ``"tokens"``, or else the length of the first tensor or list with
        ``"samples"``. Without any of these, the size is 1. An unknown unit is ``""``.
    """
    if count is not None:
        return count(batch), ""
    tokens = batch.get(_TOKENS) if isinstance(batch, Mapping) else getattr(batch, _TOKENS, None)
    if isinstance(tokens, Tensor):
        return tokens.numel(), "tokens"
    size = _first_length(batch)
    return (1, "") if size is None else (size, "samples")


def _first_length(batch: object) -> int | None:
    """Return the first dimension of the first tensor in a nested batch, or a list's length if it has none.

    Returns None if the batch contains neither.
    """
    if isinstance(batch, Tensor):
        return batch.shape[0] if batch.ndim else None
    if isinstance(batch, str | bytes):
        return None
    if isinstance(batch, Mapping):
        parts: Sequence[object] = list(batch.values())
    else:
        parts = batch if isinstance(batch, Sequence) else list(getattr(batch, "__dict__", {}).values())
    lengths = (_first_length(part) for part in parts)
    own_length = len(batch) if isinstance(batch, Sequence) and batch else None
    return next((length for length in lengths if length is not None), own_length)
