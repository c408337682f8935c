"""Finds the copies of a model's weights that a script keeps in its own objects."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from types import ModuleType
from typing import Any, Final

import torch
from torch import Tensor, nn

from gradientmail_core.adapters.torch_device_copies import overwrite
from gradientmail_core.adapters.torch_moving_averages import find_copies, probe
from gradientmail_core.adapters.torch_shards import is_dtensor, local_shard

_DEPTH: Final = 3  # as in callback.averages[0].shadow
_MOST_HOLDERS: Final = 16  # a longer list of objects is data
_FRAMEWORKS: Final = ("torch", "transformers", "accelerate", "deepspeed", "lightning", "pytorch_lightning")
"""Their own copies, such as master weights, aren't the script's."""


@dataclass(frozen=True, slots=True)
class WeightCopy:
    """The module, list or dictionary at ``path`` from ``root``. A script may replace it or its tensors.

    ``sources`` has the model's tensor for each place in it, and ``probes`` some of the values that were copied.
    """

    root: object
    path: tuple[object, ...]
    sources: Mapping[int, Tensor]
    probes: Mapping[int, tuple[float, ...]]

    def read(self) -> dict[int, Tensor]:
        """Return the tensors that are at those places now."""
        holder = self.root
        for name in self.path:
            holder = _list_parts(holder).get(name)
        held = {place: local_shard(one) for place, one in enumerate(_list_tensors(holder)) if place in self.sources}
        return {place: one for place, one in held.items() if one.shape == local_shard(self.sources[place]).shape}

    def probe_source(self, place: int) -> tuple[float, ...]:
        return probe(local_shard(self.sources[place]))

    @torch.no_grad()
    def renew(self) -> None:
        """Copy the model's weights again."""
        for place, tensor in self.read().items():
            overwrite(tensor, local_shard(self.sources[place]))


class CopySearch:
    """Compares with the tensors that ``module`` has now, except for frozen copies. No method is collective."""

    def __init__(self, module: nn.Module) -> None:
        named = {name: one for name, one in module.named_parameters() if _is_plain(one)}
        frozen = {name: local_shard(one) for name, one in named.items() if not one.requires_grad}
        trained = {name: local_shard(one) for name, one in named.items() if one.requires_grad}
        copies = {id(named[name]) for name in find_copies(frozen, trained)}
        self._sources = [one for one in _list_tensors(module) if id(one) not in copies]

    def find(self, roots: Iterable[object]) -> Iterator[WeightCopy]:
        """Yield the copies that these objects hold."""
        shards = [local_shard(one) for one in self._sources]
        addresses = {one.data_ptr() for one in shards}
        probes = [probe(one) for one in shards]
        for root in roots:
            for path, tensors in _find_holders(root, (), addresses):
                numbers = _match(tensors, shards, probes)
                sources = {place: self._sources[number] for place, number in numbers.items()}
                copied = {place: probe(tensors[place]) for place in numbers}
                # A sum of gradients begins with zeros, as half of an adapter does.
                if any(any(values) for values in copied.values()):
                    yield WeightCopy(root, path, sources, copied)


def _match(copies: Sequence[Tensor], sources: Sequence[Tensor], probes: Sequence[tuple[float, ...]]) -> dict[int, int]:
    """Return the index of each copy's source. Many tensors begin as zeros or ones, so their order decides."""
    shapes = {one.shape for one in sources}
    equal: dict[object, list[int]] = {}
    for dtype in {one.dtype for one in copies}:
        for number, source in enumerate(sources):
            rounded = torch.tensor(probes[number], device="cpu").to(dtype).tolist()
            equal.setdefault((source.shape, dtype, *rounded), []).append(number)
    found = {}
    last = -1
    for place, copy in enumerate(copies):
        if copy.shape in shapes and (numbers := equal.get((copy.shape, copy.dtype, *probe(copy)))):
            last = next((number for number in numbers if number > last), numbers[0])
            found[place] = last
    return found


def _find_holders(
    holder: object, path: tuple[object, ...], addresses: set[int]
) -> Iterator[tuple[tuple[object, ...], list[Tensor]]]:
    """Yield the paths and contents of the groups of tensors that share no memory with the model's ``addresses``."""
    tensors = [local_shard(one) for one in _list_tensors(holder)] if path else []
    if tensors and not any(one.data_ptr() in addresses for one in tensors):
        yield path, tensors
    elif len(path) < _DEPTH:
        for name, part in _list_parts(holder).items():
            yield from _find_holders(part, (*path, name), addresses)


def _list_parts(holder: object) -> Mapping[Any, object]:
    if isinstance(holder, nn.Module):
        own = {name: one for name, one in vars(holder).items() if name not in ("_modules", "_parameters")}
        return own | holder._modules
    if isinstance(holder, dict | list | tuple):
        if len(holder) > _MOST_HOLDERS:
            return {}
        return holder if isinstance(holder, dict) else dict(enumerate(holder))
    package = str(type(holder).__module__).partition(".")[0]
    if package in _FRAMEWORKS or package.startswith("gradientmail_") or isinstance(holder, ModuleType | type):
        return {}
    return vars(holder) if type(holder).__dictoffset__ else {}


def _list_tensors(holder: object) -> list[Tensor]:
    values: Iterable[Any] = [holder]
    if isinstance(holder, nn.Module):  # in the order of a state_dict, which could be collective
        values = (one for part in holder.modules() for one in (*part._parameters.values(), *part._buffers.values()))
    elif isinstance(holder, dict):
        values = holder.values()
    elif isinstance(holder, list | tuple):
        values = holder
    return [one for one in values if _is_plain(one)]


def _is_plain(value: object) -> bool:
    if not isinstance(value, Tensor) or not (type(value) in (Tensor, nn.Parameter) or is_dtensor(value)):
        return False
    has_values = value.layout == torch.strided and not value.is_meta and local_shard(value).numel() > 0
    return has_values and value.is_floating_point()
