"""Copies of a ``DataLoader`` with another sampler. The original loader is never changed."""

import copy
from collections.abc import Mapping
from typing import TypeVar

from torch.utils.data import DataLoader

T = TypeVar("T")


def with_sampler(loader: DataLoader[T], sampler: object) -> DataLoader[T]:
    """Return a copy of ``loader`` that uses ``sampler``."""
    parts = {"sampler": sampler}
    if loader.batch_sampler is not None:
        batches = copy.copy(loader.batch_sampler)
        vars(batches)["sampler"] = sampler
        parts["batch_sampler"] = batches
    return _copy_loader(loader, parts)


def with_batches(loader: DataLoader[T], batches: object) -> DataLoader[T]:
    """Return a copy of ``loader`` that uses the batch sampler ``batches``."""
    return _copy_loader(loader, {"batch_sampler": batches})


def _copy_loader(loader: DataLoader[T], parts: Mapping[str, object]) -> DataLoader[T]:
    clone = copy.copy(loader)
    clone._iterator = None
    for name, part in parts.items():
        # DataLoader forbids this after its construction, because its other fields wouldn't change with it.
        object.__setattr__(clone, name, part)
    return clone
