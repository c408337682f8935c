"""Save and load the complete training state of an MLX trainer: module, optimizer, random generator and others.

Frozen parameters are not saved: they are the same on every node, and the base model of an adapter is much larger than
the adapter. All arrays are evaluated on the training thread, so that no other thread has to.
"""

from typing import Protocol

import mlx.core as mx
from mlx import nn
from mlx.optimizers import Optimizer
from mlx.utils import tree_flatten, tree_unflatten

from gradientmail_core.adapters.mlx.parameter_selection import Tree, trainer_arrays
from gradientmail_core.adapters.mlx.step_scaling import without_scaling
from gradientmail_core.adapters.objects.packed_state import load_value, save_values
from gradientmail_core.errors import ConfigurationError
from gradientmail_core.protocol.saved_state import SavedState


class PlainStateful(Protocol):
    """An object, such as a data stream, whose state consists of numbers, text, lists and dictionaries."""

    def state_dict(self) -> dict[str, object]:
        """Return the object's state, to be saved in a checkpoint."""
        ...

    def load_state_dict(self, state_dict: dict[str, object]) -> object: ...


class MlxCheckpoint:
    """Saves and loads an MLX training state, for ``Session(remote_checkpoint=...)``.

    The state has the module's trainable parameters and running statistics, the optimizer, and MLX's random generator.
    ``others`` are further objects to save, such as a data stream.
    """

    def __init__(self, module: nn.Module, optimizer: Optimizer | None = None, **others: PlainStateful) -> None:
        self._module = module
        self._optimizer = optimizer
        self._others = others

    def save(self) -> SavedState:
        """Return a copy of the module's, the optimizer's, the random generator's and the other state in host memory."""
        optimizer: Tree = without_scaling(self._optimizer.state) if self._optimizer is not None else {}
        return save_values(
            {
                "module": trainer_arrays(self._module),
                "optimizer": dict(tree_flatten(optimizer)),
                "optimizer_class": self._optimizer_name(),
                "random": _random_state(),
                "others": {name: part.state_dict() for name, part in self._others.items()},
            }
        )

    def load(self, state: SavedState) -> None:
        """Restore the module, the optimizer, the random generator and the other objects from a saved state.

        Raises :class:`ConfigurationError` if the state was saved by a different program, or with a different model.
        """
        others = load_value(state, "others") if "others" in state.plain else None
        optimizer = load_value(state, "optimizer_class") if "optimizer_class" in state.plain else None
        if not isinstance(others, dict) or others.keys() != self._others.keys() or optimizer != self._optimizer_name():
            raise ConfigurationError(
                f"The remote checkpoint was saved by a different program, with the optimizer {optimizer} "
                f"instead of {self._optimizer_name()} or with other objects.",
                "Start the program that saved it, or use another node name.",
            )
        module = load_value(state, "module")
        differing = sorted(module.keys() ^ trainer_arrays(self._module).keys())
        if differing:
            raise ConfigurationError(
                f"The remote checkpoint was saved by a different model: {', '.join(differing[:5])} don't match.",
                "Use the same model, or another node name.",
            )

        self._module.update(_unflatten(module))
        if self._optimizer is not None:
            self._optimizer.state = _unflatten(load_value(state, "optimizer"))
        for generator, saved in zip(_random_state(), load_value(state, "random"), strict=True):
            generator[...] = saved
        for name, part in self._others.items():
            part.load_state_dict(others[name])
        mx.eval(self._module.parameters(), _random_state())

    def _optimizer_name(self) -> str | None:
        """Return the name of the optimizer's class; None without an optimizer."""
        return None if self._optimizer is None else type(self._optimizer).__name__


def _random_state() -> list[mx.array]:
    """Return the arrays that hold the state of MLX's global random generator."""
    state: Tree = mx.random.state
    return list(state)


def _unflatten(arrays: dict[str, mx.array]) -> Tree:
    """Return the nested form of arrays that are named by their paths."""
    return tree_unflatten(list(arrays.items())) if arrays else {}
