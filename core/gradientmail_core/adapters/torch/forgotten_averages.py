"""Notices a moving average of the weights that a hand-written loop keeps, but hasn't handed over."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Final

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from gradientmail_core.adapters.torch.moving_averages import probe
from gradientmail_core.adapters.torch.shards import local_shard
from gradientmail_core.adapters.torch.weight_copies import WeightCopy, find_holders

_FIRST_TURNS: Final = 33
"""The steps, and the pauses between epochs, that are all watched. torchvision's recipes average in every 32nd step."""
_LATE_SHARE: Final = 16
"""Later ones are watched at each 16th of the next power of two. Weight averaging usually takes a job's last quarter."""
_LEAST_VALUES: Final = 16
"""A smaller tensor could move towards a weight by chance."""
_LEAST_COSINE: Final = 0.99
"""An average moves straight towards the weights, apart from rounding. A sum of gradients doesn't."""
_SNAPSHOT_SHARE: Final = 0.6
"""A tensor that goes this share of the way to the weights at once is a snapshot, as of the best model.

A mean of two goes half the way. A snapshot of the merged model may fall short of this machine's own weights.
"""

_Path = tuple[object, ...]
_Look = dict[tuple[_Path, int, int], tuple[Tensor, Tensor]]
"""Sampled values of a tensor and of a weight, by the path of the tensor's holder, its index there, and the weight's."""


class ForgottenAverages:
    """Watches the tensors in a loop's variables that have the shape of the model's first or last trained matrix.

    It keeps only their names, because the script may replace or free them. No method is collective.

    Args:
        read_variables: Returns the loop's current variables by name.
        known: The objects that the session looks after.

    Attributes:
        found: The name of a variable that holds a moving average; empty until one has moved.
    """

    def __init__(
        self, module: nn.Module, read_variables: Callable[[], Mapping[str, object]], known: Sequence[object]
    ) -> None:
        trained = [parameter for parameter in module.parameters() if parameter.requires_grad and parameter.ndim > 1]
        matrices = [parameter for parameter in trained if local_shard(parameter).numel() >= _LEAST_VALUES]
        self._weights = matrices[:1] + matrices[1:][-1:]
        self._module = module
        tensors = [*module.named_parameters(remove_duplicate=False), *module.named_buffers(remove_duplicate=False)]
        self._max_length = 2 * len(tensors)
        """The most entries of a copy, with room for its settings. Reading a list of 50,000 samples takes 0.4 s."""
        self._read_variables = read_variables
        self._known = known
        self._counts = {False: 0, True: 0}
        """The steps and the pauses so far."""
        self._paths: list[_Path] = []
        self._before: _Look = {}
        self.found = ""

    def begin(self, *, is_pause: bool) -> bool:
        """Note the values before a step or a pause between epochs, and return whether that one is watched.

        An average may be made or begin late. But each look waits for the GPU, and a search takes milliseconds.
        """
        self._counts[is_pause] += 1
        count = self._counts[is_pause]
        is_late = count > _FIRST_TURNS
        if is_late and count % (2 ** count.bit_length() // _LATE_SHARE):
            return False
        if is_pause or is_late or count.bit_count() == 1:
            self._paths = self._find_paths()
        self._before = self._look()
        return True

    def end(self) -> None:
        """Compare the values with those at :meth:`begin`, if that has noted any."""
        before = self._before
        self._before = {}
        for key, values in (self._look() if before else {}).items():
            if key in before and _is_averaging(*before[key], *values):
                self.found = self.found or str(key[0][0])

    def _find_paths(self) -> list[_Path]:
        shapes = {local_shard(weight).shape for weight in self._weights}
        addresses = {local_shard(parameter).data_ptr() for parameter in self._module.parameters()}
        known = [held for value in self._known for _, held in self._search("", value, addresses)]
        addresses |= {tensor.data_ptr() for held in known for tensor in held}
        return [
            path
            for name, value in self._read_variables().items()
            if value is not self._module and not isinstance(value, Optimizer)  # each machine has its own optimizer
            for path, held in self._search(name, value, addresses)
            if any(tensor.shape in shapes for tensor in held)
        ]

    def _look(self) -> _Look:
        if not self._paths:
            return {}
        variables = self._read_variables()
        weights = [(shard.shape, _sample(shard)) for shard in map(local_shard, self._weights)]
        return {
            (path, index, weight_number): (_sample(tensor), values)
            for path in self._paths
            for index, tensor in _find_tensors(variables, path).items()
            for weight_number, (shape, values) in enumerate(weights)
            if tensor.shape == shape
        }

    def _search(self, name: str, value: object, addresses: set[int]) -> Iterator[tuple[_Path, list[Tensor]]]:
        """Yield each group of tensors in a variable that has none of these ``addresses``, with its path."""
        with suppress(Exception):  # a script may hold anything, such as a proxy that fails when its class is asked for
            yield from find_holders({name: value}, (), addresses, self._max_length)


def _find_tensors(variables: Mapping[str, object], path: _Path) -> dict[int, Tensor]:
    """Return the tensors that are at a path now, by their index."""
    name = str(path[0])
    return WeightCopy({name: variables.get(name)}, path, {}, {}).find_tensors()


def _sample(tensor: Tensor) -> Tensor:
    return torch.tensor(probe(tensor), dtype=torch.float64, device="cpu")


def _is_averaging(before: Tensor, weight_before: Tensor, after: Tensor, weight_after: Tensor) -> bool:
    """Return whether a tensor has moved a part of the way towards a weight, as that was before or after the step."""
    move = after - before
    ways = [way for way in (weight_before - before, weight_after - before) if way.any()]
    is_straight = any(move.dot(way) > _LEAST_COSINE * move.norm() * way.norm() for way in ways)
    return is_straight and all(move.dot(way) < _SNAPSHOT_SHARE * way.dot(way) for way in ways)
