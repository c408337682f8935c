"""Describes a training's schedule and held-out data, so that nodes can compare them."""

from collections.abc import Iterable, Mapping, Sized
from typing import Final

from torch.optim import Optimizer
from torch.utils.data import DataLoader, IterableDataset, Subset, SubsetRandomSampler, TensorDataset

from gradientmail_core.adapters.data_loading.split_work_lists_and_streams import fingerprint
from gradientmail_core.adapters.torch_parameter_names import is_a

_SAMPLES_READ: Final = 16
"""Two random splits almost never agree on so many samples."""


def describe_learning_rates(optimizers: Iterable[Optimizer]) -> dict[str, object]:
    """Return the learning rates before any schedule changed them."""
    rates = [group.get("initial_lr", group.get("lr")) for optimizer in optimizers for group in optimizer.param_groups]
    known = sorted({float(rate) for rate in rates if rate is not None})
    return {"learning_rate": known} if known else {}


def describe_held_out(data: object) -> dict[str, object]:
    """Return the size of datasets or loaders, and a digest if that needs none of the script's code.

    Reading a sample of another dataset might use up random numbers.
    """
    if isinstance(data, Mapping):
        return {str(name): describe_held_out(part) for name, part in data.items()}
    if isinstance(data, list | tuple) and data and isinstance(data[0], DataLoader):
        return describe_held_out(dict(enumerate(data)))
    if isinstance(data, DataLoader):
        data = data.sampler if isinstance(data.sampler, SubsetRandomSampler) else data.dataset
    if isinstance(data, IterableDataset) or not isinstance(data, Sized):
        return {}
    places = range(0, len(data), len(data) // _SAMPLES_READ + 1)
    if isinstance(data, Subset | SubsetRandomSampler):
        samples: object = sorted(map(int, data.indices))
    elif type(data) in (list, tuple, TensorDataset) or is_a(data, "DatasetInfoMixin"):
        rows = data.with_format(None) if hasattr(data, "with_format") else data
        samples = [rows[place] for place in places]  # type: ignore[index]  # all these have rows
    else:
        return {"samples": len(data)}
    return {"samples": len(data), "digest": fingerprint(samples)[:16]}
