"""Notices a moving average of the weights that a hand-written loop keeps, but hasn't handed over."""

from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Final

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from gradientmail_core.adapters.torch.moving_averages import probe
from gradientmail_core.adapters.torch.shards import local_shard
from gradientmail_core.adapters.torch.weight_copies import WeightCopy, find_holders

_FIRST_STEPS: Final = 33
"""The steps that are all watched. torchvision's recipes update their average in every 32nd."""
_LEAST_VALUES: Final = 16
"""A smaller tensor could move towards a weight by chance."""
_LEAST_COSINE: Final = 0.99
"""An average moves straight towards the weights, apart from rounding. A sum of gradients doesn't."""
_SNAPSHOT_SHARE: Final = 0.9
"""A tensor that goes this share of the way to the weights in one step is a snapshot, as of the best model."""

_Look = dict[tuple[int, int, int], tuple[Tensor, Tensor]]
"""Sampled values of a tensor and of a weight, by the numbers of the copy, of its tensor, and of the weight."""


class ForgottenAverages:
    """Watches the tensors in a loop's variables that have the shape of the model's first or last trained matrix.

    It is false if there are none. No method is collective.

    Args:
        variables: The loop's variables by name. They are searched once.
        known: The objects that the session looks after.

    Attributes:
        found: The name of a variable that holds a moving average; empty until one has moved.
    """

    def __init__(self, module: nn.Module, variables: Mapping[str, object], known: Iterable[object]) -> None:
        trained = [parameter for parameter in module.parameters() if parameter.requires_grad and parameter.ndim > 1]
        matrices = [parameter for parameter in trained if local_shard(parameter).numel() >= _LEAST_VALUES]
        self._weights = matrices[:1] + matrices[1:][-1:]
        self._steps = 0
        self.found = ""

        shapes = {local_shard(weight).shape for weight in self._weights}
        addresses = {local_shard(parameter).data_ptr() for parameter in module.parameters()}
        addresses |= {
            tensor.data_ptr() for value in known for _, held in _search("", value, addresses) for tensor in held
        }
        self._copies = [
            copy
            for name, value in variables.items()
            if value is not module and not isinstance(value, Optimizer)  # each machine has its own optimizer
            for copy, held in _search(name, value, addresses)
            if any(tensor.shape in shapes for tensor in held)
        ]

    def __bool__(self) -> bool:
        return bool(self._copies)

    @property
    def is_due(self) -> bool:
        """Whether the latest step was watched. An average may begin late, but each look waits for the GPU."""
        return self._steps <= _FIRST_STEPS or self._steps.bit_count() == 1

    @contextmanager
    def step(self) -> Iterator[None]:
        """Enclose one of this machine's steps."""
        self._steps += 1
        before = self._look() if self.is_due else {}
        yield
        after = self._look() if before else {}
        for key in sorted(before.keys() & after.keys()):
            if _is_averaging(*before[key], *after[key]):
                self.found = self.found or str(self._copies[key[0]].path[0])

    def _look(self) -> _Look:
        weights = [(shard.shape, _sample(shard)) for shard in map(local_shard, self._weights)]
        return {
            (copy_number, index, weight_number): (_sample(tensor), values)
            for copy_number, copy in enumerate(self._copies)
            for index, tensor in copy.find_tensors().items()
            for weight_number, (shape, values) in enumerate(weights)
            if tensor.shape == shape
        }


def _search(name: str, value: object, addresses: set[int]) -> Iterator[tuple[WeightCopy, list[Tensor]]]:
    """Yield each group of tensors in a variable that has none of these ``addresses``, with its tensors."""
    root = {name: value}
    with suppress(Exception):  # a script may hold anything, such as a proxy that fails when its class is asked for
        for path, held in find_holders(root, (), addresses):
            yield WeightCopy(root, path, {}, {}), held


def _sample(tensor: Tensor) -> Tensor:
    return torch.tensor(probe(tensor), dtype=torch.float64, device="cpu")


def _is_averaging(before: Tensor, weight_before: Tensor, after: Tensor, weight_after: Tensor) -> bool:
    """Return whether a tensor has moved a part of the way towards a weight, as that was before or after the step."""
    move = after - before
    ways = [way for way in (weight_before - before, weight_after - before) if way.any()]
    is_straight = any(move.dot(way) > _LEAST_COSINE * move.norm() * way.norm() for way in ways)
    return is_straight and all(move.dot(way) < _SNAPSHOT_SHARE * way.dot(way) for way in ways)
