"""Checksums of samples and weights, for PyTorch and MLX."""

from __future__ import annotations

import dataclasses
import math
import re
import sys
import zlib
from collections.abc import Mapping
from typing import Any

IGNORED_LABEL = -100
OF_THIS_MACHINE = re.compile(r" at 0x\w+|/\S*/")
"""Matches the memory addresses and folders in an object's ``repr``, which differ between machines."""


def digest_weights(model: Any) -> list[int]:
    """Return the CRC-32 of each trainable tensor. The values are in their logical order."""
    return [zlib.crc32(_to_bytes(tensor)) for tensor in list_trained(model) if 0 not in tensor.shape]


def digest_tensors(tree: Any) -> list[int]:
    """Return the CRC-32 of each tensor in nested lists and mappings that has at least one dimension."""
    return [zlib.crc32(_to_bytes(leaf)) for leaf in _flatten(tree) if getattr(leaf, "ndim", 0)]


def list_shapes(model: Any) -> list[tuple[int, ...]]:
    """Return the distinct shapes of the trainable tensors, without those of lazy modules."""
    return sorted({tuple(tensor.shape) for tensor in list_trained(model) if not hasattr(tensor, "materialize")})


def count_parameters(model: Any) -> int:
    """Return the number of trainable values, without those of lazy modules."""
    return sum(math.prod(tensor.shape) for tensor in list_trained(model) if not hasattr(tensor, "materialize"))


def digest_samples(batch: Any) -> list[int]:
    """Return a checksum for each sample of a batch, ignoring padding, which depends on the other samples.

    A batch without tensors is hashed by the ``repr`` of its items.
    """
    targets = None
    if isinstance(batch, Mapping) and {"decoder_input_ids", "labels"} <= batch.keys():
        # They repeat the labels, and the encoder's mask fits neither.
        targets = batch["labels"]
        batch = {name: value for name, value in batch.items() if name != "decoder_input_ids"}
    leaves = _flatten(batch)
    tensors = [leaf for leaf in leaves if getattr(leaf, "ndim", 0) and not getattr(leaf, "is_sparse", False)]
    if not tensors:  # prompts, for example
        rows = batch if isinstance(batch, list) else leaves
        return [zlib.crc32(OF_THIS_MACHINE.sub("", repr(row)).encode()) for row in rows]

    # The largest tensor gives the batch size. Tensors of another length are ignored.
    mask: Any = batch.get("attention_mask") if isinstance(batch, Mapping) else None
    digests = [0] * len(max(tensors, key=lambda tensor: math.prod(tensor.shape)))
    for tensor in tensors:
        if len(tensor) != len(digests):
            continue
        for index, row in enumerate(tensor):
            if hasattr(mask, "bool") and hasattr(row, "bool"):
                if tensor.shape == mask.shape and tensor is not targets:
                    row = row[mask[index].bool()]
                row = row[row != IGNORED_LABEL]
            digests[index] = zlib.crc32(bytes(_to_bytes(row)).rstrip(b"\0") + b";", digests[index])
    return digests


def split_batch(batch: Any, loaders: Any) -> list[Any]:
    """Split a batch that combines several data loaders, as in Lightning, into a flat list of each loader's batch.

    It is split only as far as its lists and dictionaries match those of ``loaders``. Parts that are None are left out.
    """
    if isinstance(loaders, dict) and isinstance(batch, dict) and batch.keys() == loaders.keys():
        batch = [batch[name] for name in loaders]
        loaders = list(loaders.values())
    if isinstance(loaders, (list, tuple)) and isinstance(batch, (list, tuple)) and len(batch) == len(loaders):
        return [part for index, item in enumerate(batch) for part in split_batch(item, loaders[index])]
    return [] if batch is None else [batch]


def list_trained(model: Any) -> list[Any]:
    """Return the trainable tensors of a model of PyTorch or MLX, and none for another object."""
    if isinstance(model, dict) and hasattr(model, "trainable_parameters"):
        return _flatten(model.trainable_parameters())
    parameters: Any = getattr(model, "parameters", None)
    if not callable(parameters):
        return []
    return [parameter for parameter in parameters() if getattr(parameter, "requires_grad", False)]


def _flatten(value: Any) -> list[Any]:
    """Return the leaves of nested lists, tuples, dataclasses and mappings. Mappings are sorted by their keys."""
    if isinstance(value, Mapping):
        value = [value[name] for name in sorted(value, key=str)]
    elif dataclasses.is_dataclass(value):
        value = [getattr(value, field.name, None) for field in dataclasses.fields(value)]
    return [leaf for item in value for leaf in _flatten(item)] if isinstance(value, (list, tuple)) else [value]


def _to_bytes(tensor: Any) -> Any:
    """Return the raw bytes of a PyTorch, MLX or NumPy tensor in row-major order, as a buffer on the host.

    Of a sharded PyTorch tensor, only the local part is returned.
    """
    if not hasattr(tensor, "detach"):
        return bytes(memoryview(tensor))
    local = tensor.to_local() if hasattr(tensor, "to_local") else tensor
    flat = local.detach().reshape(-1)
    return flat.new_empty(flat.shape, device="cpu").copy_(flat).view(sys.modules["torch"].uint8).numpy()
