"""Save and load the complete training state of an MLX trainer: module, optimizer, random generator and others.

Frozen parameters are not saved: they are the same on every node, and the base model of an adapter is much larger than
the adapter. All arrays are evaluated on the training thread, so that no other thread has to.
"""

from collections.abc import Mapping
from typing import Protocol

import mlx.core as mx
import numpy as np
from mlx import nn
from mlx.optimizers import Optimizer
from mlx.utils import tree_flatten, tree_unflatten

from gradientmail_core.adapters.mlx.parameter_selection import Tree, trainer_arrays
from gradientmail_core.adapters.mlx.step_scaling import without_scaling
from gradientmail_core.errors import ConfigurationError
from gradientmail_core.protocol.saved_state import Array, SavedState


class PlainStateful(Protocol):
    """An object, such as a data stream, whose state consists of numbers, text, lists and dictionaries."""

    def state_dict(self) -> dict[str, object]:
        """Return the object's state, to be saved in a checkpoint."""
        ...

    def load_state_dict(self, state_dict: dict[str, object]) -> object:
        """Restore the object from a state that :meth:`state_dict` has returned."""
        ...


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
        arrays: dict[str, Array] = {}
        bf16_keys: list[str] = []
        for name, value in self._state_trees().items():
            for path, array in _flatten(value):
                key = f"{name}/{path}"
                mx.eval(array)
                if array.dtype == mx.bfloat16:
                    bf16_keys.append(key)
                arrays[key] = np.array(array.view(mx.uint16) if array.dtype == mx.bfloat16 else array)
        others = {name: part.state_dict() for name, part in self._others.items()}
        return SavedState(arrays, {"bf16": bf16_keys, "optimizer": self._optimizer_name(), "others": others})

    def load(self, state: SavedState) -> None:
        """Restore the module, the optimizer, the random generator and the other objects from a saved state.

        Raises :class:`ConfigurationError` if the state was saved by a different program, or with a different model.
        """
        others = state.plain.get("others")
        optimizer = state.plain.get("optimizer")
        if not isinstance(others, dict) or others.keys() != self._others.keys() or optimizer != self._optimizer_name():
            raise ConfigurationError(
                f"The remote checkpoint was saved by a different program, with the optimizer {optimizer} "
                f"instead of {self._optimizer_name()} or with other objects.",
                "Start the program that saved it, or use another node name.",
            )
        self._check_names(state)

        self._module.update(_read_tree(state, "module"))
        if self._optimizer is not None:
            self._optimizer.state = _read_tree(state, "optimizer")
        for number, generator in enumerate(_random_state()):
            generator[...] = _read_array(state, f"random/{number}")
        for name, part in self._others.items():
            part.load_state_dict(others[name])
        mx.eval(self._module.parameters(), _random_state())

    def _optimizer_name(self) -> str | None:
        """Return the name of the optimizer's class; None without an optimizer."""
        return None if self._optimizer is None else type(self._optimizer).__name__

    def _check_names(self, state: SavedState) -> None:
        """Raise :class:`ConfigurationError` unless the saved state has the same array names as this module."""
        names = {name.removeprefix("module/") for name in state.arrays if name.startswith("module/")}
        differing = sorted(names ^ {path for path, _ in _flatten(self._state_trees()["module"])})
        if differing:
            raise ConfigurationError(
                f"The remote checkpoint was saved by a different model: {', '.join(differing[:5])} don't match.",
                "Use the same model, or another node name.",
            )

    def _state_trees(self) -> Mapping[str, Tree]:
        """Return the nested arrays to save, under ``"module"``, ``"optimizer"`` and ``"random"``."""
        state = without_scaling(self._optimizer.state) if self._optimizer is not None else {}
        return {
            "module": tree_unflatten(list(trainer_arrays(self._module).items())),
            "optimizer": state,
            "random": _random_state(),
        }


def _random_state() -> list[mx.array]:
    """Return the arrays that hold the state of MLX's global random generator."""
    state: Tree = mx.random.state
    return list(state)


def _flatten(tree: Tree) -> list[tuple[str, mx.array]]:
    """Return the arrays in a tree with their paths."""
    leaves: Tree = tree_flatten(tree)
    return list(leaves)


def _read_tree(state: SavedState, name: str) -> Tree:
    """Rebuild the nested MLX arrays that were saved under ``name``, such as ``"module"``; ``{}`` if there are none."""
    prefix = f"{name}/"
    leaves = [(key.removeprefix(prefix), _read_array(state, key)) for key in state.arrays if key.startswith(prefix)]
    return tree_unflatten(leaves) if leaves else {}


def _read_array(state: SavedState, key: str) -> mx.array:
    """Return the saved array with this key as an MLX array, in bf16 if it was saved from bf16."""
    bf16_keys = state.plain.get("bf16")
    array = mx.array(state.arrays[key])
    return array.view(mx.bfloat16) if isinstance(bf16_keys, list) and key in bf16_keys else array
