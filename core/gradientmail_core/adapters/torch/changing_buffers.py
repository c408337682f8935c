"""Finds the buffers that a training changes and that no merge contains, and copies them between machines."""

from collections.abc import Collection
from typing import Final

import safetensors.torch
import torch
from safetensors import SafetensorError
from torch import Tensor, nn

from gradientmail_core.adapters.torch.parameter_names import TensorLocation, find_buffers
from gradientmail_core.adapters.torch.script_state import SMALL_ELEMENTS, are_equal, is_plain, sample_values

MOST_BYTES: Final = 256 << 20
"""Larger buffers hold a moving average of the model. Uploading that for each evaluation would take too long."""


class ChangingBuffers:
    """Watches a model's persistent buffers of any name, type and shape, except for those with an id in ``merged``.

    Args:
        has_trained: Whether the model comes from a checkpoint or an earlier stage. Its small buffers then count as
            changed, because another machine may lack them.
    """

    def __init__(self, module: nn.Module, merged: Collection[int], *, has_trained: bool) -> None:
        self._module = module
        self._merged_names = {place.path for place in find_buffers(module) if id(place.parameter) in merged}
        buffers = {name: place.parameter for name, place in self._find().items()}
        self._at_start = {name: _sample(buffer).clone() for name, buffer in buffers.items()}
        self._changed = {name for name, buffer in buffers.items() if has_trained and buffer.numel() <= SMALL_ELEMENTS}

    def __bool__(self) -> bool:
        """Whether the model had any such buffer at the start."""
        return bool(self._at_start)

    def list_changed_matrices(self) -> list[str]:
        """Return the names of the buffers with several dimensions that have changed on this machine."""
        places = self._find().items()
        return [name for name, place in places if place.parameter.ndim > 1 and self._has_changed(name, place)]

    def encode(self) -> bytes:
        """Return the buffers that have ever changed, in the format of safetensors; empty bytes if none has."""
        places = self._find()
        self._changed |= {name for name, place in places.items() if self._has_changed(name, place)}
        tensors = {name: places[name].parameter.detach() for name in self._changed if name in places}
        if sum(tensor.nbytes for tensor in tensors.values()) > MOST_BYTES:
            tensors = {name: tensor for name, tensor in tensors.items() if tensor.numel() <= SMALL_ELEMENTS}
        copies = {  # an export reads them with NumPy, which has no bfloat16
            name: tensor.to("cpu", torch.float32 if tensor.dtype == torch.bfloat16 else None, copy=True).contiguous()
            for name, tensor in tensors.items()
        }
        return safetensors.torch.save(copies) if copies else b""

    @torch.no_grad()
    def load(self, body: bytes, prefix: str = "") -> None:
        """Write a result of :meth:`encode` into the model. Damaged bytes and unknown names are ignored.

        The stored names may begin with a ``prefix`` that this model's lack.
        """
        try:
            tensors = safetensors.torch.load(body) if body else {}
        except SafetensorError:
            return
        tensors = {name.removeprefix(prefix): tensor for name, tensor in tensors.items()} | tensors
        places = self._find()
        for name in tensors.keys() & places.keys():
            buffer = places[name].parameter
            self._changed.add(name)
            if buffer.shape != tensors[name].shape:  # an observer gets its size from the first batch
                buffer.data = tensors[name].to(buffer)
            elif not are_equal(buffer, tensors[name].to(buffer.dtype)):
                buffer.copy_(tensors[name])

    def _find(self) -> dict[str, TensorLocation]:
        places = (place for place in find_buffers(self._module) if place.path not in self._merged_names)
        return {place.path: place for place in places if is_plain(place.parameter) and not place.parameter.is_complex()}

    def _has_changed(self, name: str, place: TensorLocation) -> bool:
        return name not in self._at_start or not are_equal(_sample(place.parameter), self._at_start[name])


def _sample(buffer: Tensor) -> Tensor:
    """Return all values of a small buffer, and enough of a large one to show a change."""
    return sample_values(buffer.detach(), SMALL_ELEMENTS)
