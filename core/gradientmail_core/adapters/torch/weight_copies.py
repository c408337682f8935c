"""Finds the copies of a model's weights that a script keeps in its own objects."""

import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from types import ModuleType
from typing import Any, Final

import numpy as np
import torch
from torch import Tensor, nn

from gradientmail_core.adapters.torch.device_copies import overwrite
from gradientmail_core.adapters.torch.moving_averages import find_copies, probe
from gradientmail_core.adapters.torch.shards import is_dtensor, local_shard

_MAX_DEPTH: Final = 3  # as in callback.averages[0].shadow
_MAX_CONTAINER_LENGTH: Final = 16  # a longer list of objects is data
_MAX_TENSORS: Final = 50_000  # a longer list of tensors or numbers is data
_PROBED_TENSORS: Final = 8  # a few tensors may get no gradient, but each look waits for the GPU
_FRAMEWORKS: Final = ("torch", "transformers", "accelerate", "deepspeed", "lightning", "pytorch_lightning")
"""Objects of these packages aren't searched: their copies, such as master weights, aren't the script's."""


@dataclass(frozen=True, slots=True)
class WeightCopy:
    """A copy of a model's weights that a script keeps, such as a moving average or a reference model.

    The copy is a module, list, dictionary or array. It is looked up at each use, because the script may replace it or
    its tensors.

    Attributes:
        root: The script's object in which the copy was found.
        path: The attribute names, keys and indices that lead from ``root`` to the copy.
        sources: The model's tensor for each tensor of the copy, by its index in the copy. Empty if they are unknown.
        probes: Sampled values of a few of the copy's tensors when it was found, by the same index.
        is_flat: Whether the copy is one vector that holds all sources in a row.
    """

    root: object
    path: tuple[object, ...]
    sources: Mapping[int, Tensor]
    probes: Mapping[int, tuple[float, ...]]
    is_flat: bool = False

    def has_changed(self) -> bool:
        """Return whether the copy's values have changed since it was found. Another dtype or device is no change."""
        tensors = self.find_tensors()
        return any(
            probe(tensors[index]) != _round_to(self.probes[index], tensors[index].dtype)
            for index in tensors.keys() & self.probes
        )

    def is_outdated(self) -> bool:
        """Return whether the copy is closer to the values it was found with than to the model's current weights.

        A copy that the script has just made again, as of a best model, isn't outdated.
        """
        tensors = self.find_tensors()
        now = {index: probe(tensors[index]) for index in tensors.keys() & self.probes & self.sources.keys()}
        to_first = sum(math.dist(values, self.probes[index]) for index, values in now.items())
        to_model = sum(math.dist(values, probe(local_shard(self.sources[index]))) for index, values in now.items())
        return to_first < to_model

    @torch.no_grad()
    def renew(self) -> None:
        """Overwrite the copy with the model's current weights."""
        tensors = self.find_tensors()
        for index in tensors.keys() & self.sources:
            overwrite(tensors[index], local_shard(self.sources[index]))

    def find_tensors(self) -> dict[int, Tensor]:
        """Return the copy's current tensors by their index, except those with another shape than their source."""
        holder = self.root
        for name in self.path:
            holder = _list_parts(holder).get(name)
        tensors = [local_shard(tensor) for tensor in _list_tensors(holder)]
        shapes = {index: local_shard(source).shape for index, source in self.sources.items()}
        if self.is_flat:
            tensors = _split_vector(tensors, list(shapes.values()))
        return {
            index: tensor for index, tensor in enumerate(tensors) if tensor.shape == shapes.get(index, tensor.shape)
        }


class CopySearch:
    """Searches a script's objects for copies of a model's weights, by comparing shapes and sampled values.

    It compares with the tensors that ``module`` has when the search is created, except for frozen copies of trained
    parameters. No method is collective.
    """

    def __init__(self, module: nn.Module) -> None:
        named = {name: parameter for name, parameter in module.named_parameters() if _is_plain(parameter)}
        frozen = {name: local_shard(parameter) for name, parameter in named.items() if not parameter.requires_grad}
        trained = {name: local_shard(parameter) for name, parameter in named.items() if parameter.requires_grad}
        copies = {id(named[name]) for name in find_copies(frozen, trained)}
        self._sources = [tensor for tensor in _list_tensors(module) if id(tensor) not in copies]

    def find(self, roots: Iterable[object]) -> Iterator[WeightCopy]:
        """Yield the copies of the model's trained weights that the objects in ``roots`` hold, up to three levels deep.

        Other tensors whose values vary are yielded too, without ``sources``: they may be a copy in an unknown form.
        """
        shards = [local_shard(source) for source in self._sources]
        addresses = {shard.data_ptr() for shard in shards}
        probes = [probe(shard) for shard in shards]
        for root in roots:
            for path, held in find_holders(root, (), addresses):
                # An "index" counts the holder's tensors, and a "number" those of the model.
                flat_numbers = _match_vector(held, shards, probes)
                is_flat = bool(flat_numbers)
                tensors = _split_vector(held, [shards[number].shape for number in flat_numbers]) if is_flat else held
                numbers = dict(enumerate(flat_numbers)) if is_flat else _match_tensors(tensors, shards, probes)
                sources = {index: self._sources[number] for index, number in numbers.items()}

                # Equal zeros prove no copy: a sum of gradients begins with zeros, as half of an adapter does.
                trained = [
                    index for index, source in sources.items() if source.requires_grad and any(probes[numbers[index]])
                ]
                if trained:
                    yield WeightCopy(root, path, sources, _probe_some(tensors, trained), is_flat)
                    continue
                varied = [index for index, tensor in enumerate(held) if index not in sources and _is_varied(tensor)]
                if varied:
                    yield WeightCopy(root, path, {}, _probe_some(held, varied))


def _probe_some(tensors: Sequence[Tensor], indices: Sequence[int]) -> dict[int, tuple[float, ...]]:
    """Choose a few evenly spaced ``indices``, and return sampled values of their tensors by index."""
    stride = len(indices) // _PROBED_TENSORS + 1
    return {index: probe(tensors[index]) for index in indices[::stride]}


def _is_varied(tensor: Tensor) -> bool:
    """Return whether the tensor's sampled values are finite, and not all equal."""
    values = probe(tensor)
    return len(set(values)) > 1 and all(map(math.isfinite, values))


def _round_to(values: tuple[float, ...], dtype: torch.dtype) -> tuple[float, ...]:
    """Return ``values`` as they would be in a tensor of ``dtype``."""
    return tuple(torch.tensor(values, device="cpu").to(dtype).tolist())


def _split_vector(held: Sequence[Tensor], shapes: Sequence[torch.Size]) -> list[Tensor]:
    """Split the only tensor in ``held``, a vector, into views with these ``shapes``.

    Returns an empty list unless ``held`` is exactly one vector of the right length.
    """
    sizes = [shape.numel() for shape in shapes]
    if [tensor.shape for tensor in held] != [(sum(sizes),)]:
        return []
    return [part.view(shape) for part, shape in zip(held[0].split_with_sizes(sizes), shapes, strict=True)]


def _match_vector(held: Sequence[Tensor], sources: Sequence[Tensor], probes: Sequence[tuple[float, ...]]) -> list[int]:
    """If ``held`` is one vector made of some of the ``sources`` in a row, return their indices; else an empty list.

    Args:
        probes: The sampled values of each source.
    """
    if len(held) != 1 or held[0].ndim != 1:
        return []
    unmatched = held[0]
    numbers = []
    for number, source in enumerate(sources):
        size = source.numel()
        if size <= len(unmatched) and probe(unmatched[:size]) == _round_to(probes[number], unmatched.dtype):
            numbers.append(number)
            unmatched = unmatched[size:]
    return [] if len(unmatched) else numbers


def _match_tensors(
    copies: Sequence[Tensor], sources: Sequence[Tensor], probes: Sequence[tuple[float, ...]]
) -> dict[int, int]:
    """Find for each tensor in ``copies`` a tensor in ``sources`` with the same shape and sampled values.

    Many tensors begin as zeros or ones. So among equal sources, the next one after the last match is chosen.

    Args:
        probes: The sampled values of each source.

    Returns:
        The index in ``sources`` for each index in ``copies`` that has a match.
    """
    shapes = {source.shape for source in sources}
    equal_sources: dict[object, list[int]] = {}
    for dtype in {copy.dtype for copy in copies}:
        for number, source in enumerate(sources):
            equal_sources.setdefault((source.shape, dtype, *_round_to(probes[number], dtype)), []).append(number)

    matches = {}
    last_match = -1
    for index, copy in enumerate(copies):
        if copy.shape not in shapes:
            continue
        numbers = equal_sources.get((copy.shape, copy.dtype, *probe(copy)))
        if numbers:
            last_match = next((number for number in numbers if number > last_match), numbers[0])
            matches[index] = last_match
    return matches


def find_holders(
    holder: object, path: tuple[object, ...], addresses: set[int], max_length: int = _MAX_TENSORS
) -> Iterator[tuple[tuple[object, ...], list[Tensor]]]:
    """Search an object recursively for modules, containers and single tensors that share no memory with the model.

    Args:
        holder: The object to search.
        path: The names that lead to ``holder`` from where the search began.
        addresses: The data pointers of the model's tensors.
        max_length: A longer container of tensors is data, and isn't read.

    Yields:
        The path of each find, and its tensors.
    """
    tensors = [local_shard(tensor) for tensor in _list_tensors(holder, max_length)] if path else []
    if tensors and not any(tensor.data_ptr() in addresses for tensor in tensors):
        yield path, tensors
    elif len(path) < _MAX_DEPTH:
        for name, part in _list_parts(holder).items():
            yield from find_holders(part, (*path, name), addresses, max_length)


def _list_parts(holder: object) -> Mapping[Any, object]:
    """Return the attributes, submodules or items of ``holder`` by name, key or index, for the search to descend.

    The result is empty for long containers, classes, Python modules, and for the objects of frameworks and of
    GradientMail, unless they are an ``nn.Module``.
    """
    if isinstance(holder, nn.Module):
        attributes = {name: value for name, value in vars(holder).items() if name not in ("_modules", "_parameters")}
        return attributes | holder._modules
    if isinstance(holder, dict):  # a subclass may import modules for its items, as transformers' mappings do
        return dict(dict.items(holder)) if dict.__len__(holder) <= _MAX_CONTAINER_LENGTH else {}
    if isinstance(holder, list | tuple):
        return dict(enumerate(holder)) if len(holder) <= _MAX_CONTAINER_LENGTH else {}
    package = str(type(holder).__module__).partition(".")[0]
    if package in _FRAMEWORKS or package.startswith("gradientmail_") or isinstance(holder, ModuleType | type):
        return {}
    return vars(holder) if type(holder).__dictoffset__ else {}


def _list_tensors(holder: object, max_length: int = _MAX_TENSORS) -> list[Tensor]:
    """Return the plain floating-point tensors of a module, dictionary, list or tuple, or ``holder`` if it is one.

    A numpy array of floats counts too, and is returned as a tensor that shares its memory.
    """
    values: Iterable[Any] = [holder]
    if isinstance(holder, nn.Module):  # in the order of a state_dict, which could be collective
        values = (
            tensor for part in holder.modules() for tensor in (*part._parameters.values(), *part._buffers.values())
        )
    elif isinstance(holder, dict) and dict.__len__(holder) <= max_length:
        values = dict.values(holder)
    elif isinstance(holder, list | tuple) and len(holder) <= max_length:
        values = holder
    return [value for value in map(_view_array, values) if _is_plain(value)]


def _view_array(value: Any) -> Any:
    """Return a writable, contiguous numpy array of floats as a tensor on the same memory; other values unchanged."""
    if type(value) is np.ndarray and value.dtype in (np.float16, np.float32, np.float64) and value.flags.carray:
        return torch.from_numpy(value)
    return value


def _is_plain(value: object) -> bool:
    """Return whether ``value`` is a dense floating-point tensor, parameter or ``DTensor`` with local values."""
    if not isinstance(value, Tensor) or not (type(value) in (Tensor, nn.Parameter) or is_dtensor(value)):
        return False
    has_values = value.layout == torch.strided and not value.is_meta and local_shard(value).numel() > 0
    return has_values and value.is_floating_point()
