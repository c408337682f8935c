"""Saves and loads the state of PyTorch optimizers by parameter name, so that another node can continue with it.

Settings such as the learning rate are not part of it: they come from the program.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any, Final, cast

import torch
from torch import Tensor
from torch.optim import Optimizer

from gradientmail_core.adapters.objects.packed_state import load_value, save_values
from gradientmail_core.adapters.torch.checkpoint import quantize_state
from gradientmail_core.errors import ConfigurationError
from gradientmail_core.protocol.saved_state import SavedState

_QUANTIZATION_KEYS: Final = ("qmap", "absmax")
"""With these, bitsandbytes names the tables and scales of its 8-bit state."""


def count_bytes(optimizers: Iterable[Optimizer], names: Mapping[Tensor, str]) -> dict[str, int]:
    """Return the bytes of optimizer state by parameter name, for each parameter in ``names`` that has any."""
    sizes: dict[str, int] = {}
    for optimizer in optimizers:
        for parameter, state in list(optimizer.state.items()):
            tensors = [value for value in state.values() if isinstance(value, Tensor)]
            if parameter in names and tensors:
                sizes[names[parameter]] = sum(tensor.numel() * tensor.element_size() for tensor in tensors)
    return sizes


def read_states(optimizers: Iterable[Optimizer], names: Mapping[Tensor, str], wanted: Collection[str]) -> SavedState:
    """Return a copy of the optimizer state of some parameters in host memory, with their optimizers' class names.

    Args:
        names: The name of each parameter.
        wanted: The names of the parameters whose state is copied.

    Raises:
        ConfigurationError: If a state contains a type that can't be saved.
    """
    return save_values(
        {
            names[parameter]: [type(optimizer).__name__, dict(state)]
            for optimizer in optimizers
            for parameter, state in list(optimizer.state.items())
            if names.get(parameter) in wanted
        }
    )


def write_states(optimizers: Sequence[Optimizer], names: Mapping[Tensor, str], saved: SavedState) -> None:
    """Load states from :func:`read_states` into the optimizers, by parameter name.

    Parameters without a saved state start fresh. An optimizer with no saved state at all is left as it is.

    Raises:
        ConfigurationError: If the states belong to other optimizers or parameters. Nothing is changed then.
    """
    states = [_collect_states(optimizer, names, saved) for optimizer in optimizers]
    for optimizer, indexed in zip(optimizers, states, strict=True):
        if indexed:
            _load_state_dict(optimizer, {**optimizer.state_dict(), "state": indexed})


def _load_state_dict(optimizer: Optimizer, saved: dict[str, Any]) -> None:
    """Load a ``state_dict`` into an optimizer, and keep its moments paged or quantized as the optimizer would."""
    if not getattr(optimizer, "is_paged", False):
        optimizer.load_state_dict(saved)
        quantize_state(optimizer)
        return

    # bitsandbytes would move the moments to the GPU for good. So it loads empty ones, which are replaced afterwards.
    moments = {
        index: {name: state[name] for name in state.keys() & {"state1", "state2"}}
        for index, state in saved["state"].items()
    }
    without_moments = {
        index: state | dict.fromkeys(moments[index], torch.empty(0)) for index, state in saved["state"].items()
    }
    optimizer.load_state_dict(saved | {"state": without_moments})
    parameters = (parameter for group in optimizer.param_groups for parameter in group["params"])
    for index, parameter in enumerate(parameters):
        for name, values in moments.get(index, {}).items():
            optimizer.state[parameter][name] = (
                cast(Any, optimizer).get_state_buffer(parameter, values.dtype).copy_(values)
            )


def _collect_states(optimizer: Optimizer, names: Mapping[Tensor, str], saved: SavedState) -> dict[int, object]:
    """Decode the saved states of an optimizer's parameters, and return them by their index in its ``state_dict``.

    Raises :class:`ConfigurationError` if a state is from another class of optimizer, or has the wrong shape.
    """
    parameters = [parameter for group in optimizer.param_groups for parameter in group["params"]]
    states: dict[int, object] = {}
    for index, parameter in enumerate(parameters):
        if names.get(parameter) not in saved.plain:
            continue
        try:
            saved_class, state = load_value(saved, names[parameter])
        except ValueError as error:
            raise ConfigurationError(f"It is damaged: {error}.") from None
        own_class = type(optimizer).__name__
        if saved_class != own_class:
            raise ConfigurationError(f"It belongs to {saved_class}, and this node trains with {own_class}.")
        if not all(_fits(value, parameter) or str(key).startswith(_QUANTIZATION_KEYS) for key, value in state.items()):
            raise ConfigurationError(f"It doesn't have the shape of {names[parameter]}.")
        states[index] = state
    return states


def _fits(value: object, parameter: Tensor) -> bool:
    """Return whether a value of an optimizer's state can belong to ``parameter``.

    Most values are a number, or have one for each element. So only a tensor with as many dimensions as the parameter,
    but another shape, doesn't fit.
    """
    return not isinstance(value, Tensor) or value.ndim != parameter.ndim or value.shape == parameter.shape
