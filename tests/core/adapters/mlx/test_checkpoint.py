"""The state of an MLX trainer is restored exactly, and other states are rejected."""

# ruff: noqa: E402  # what follows the skip needs mlx

from typing import Any

import numpy as np
import pytest

mx = pytest.importorskip("mlx.core", reason="mlx has no wheel for this platform")

import mlx.nn as nn
import mlx.optimizers as optim
from mlx.utils import tree_flatten

from gradientmail_core.adapters.mlx.checkpoint import MlxCheckpoint
from gradientmail_core.adapters.objects.packed_state import load_value
from gradientmail_core.errors import ConfigurationError
from gradientmail_core.protocol.saved_state import SavedState, decode_state, encode_state


class Position:
    def __init__(self, at: int = 0) -> None:
        self.at = at

    def state_dict(self) -> dict[str, Any]:
        return {"at": self.at}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        self.at = state_dict["at"]


def program(seed: int, dtype: Any = None) -> tuple[nn.Module, optim.Optimizer]:
    mx.random.seed(seed)
    module = nn.Sequential(nn.Linear(4, 8), nn.Linear(8, 4))
    module.set_dtype(dtype or mx.float32)
    return module, optim.AdamW(1e-2)


def train(module: nn.Module, optimizer: optim.Optimizer, steps: int) -> None:
    step = nn.value_and_grad(module, lambda model, inputs: model(inputs).square().sum())
    inner: Any = module
    for _ in range(steps):
        _, slopes = step(module, mx.random.normal((3, 4)).astype(inner.layers[0].weight.dtype))
        optimizer.update(module, slopes)
        mx.eval(module.parameters(), optimizer.state)


def flat(module: nn.Module) -> dict[str, Any]:
    leaves: Any = tree_flatten(module.parameters())
    return {name: np.array(array.astype(mx.float32)) for name, array in leaves}


@pytest.mark.parametrize("dtype", ["float32", "bfloat16"])
def test_restored_mlx_training_continues_exactly(dtype: str) -> None:
    module, optimizer = program(0, getattr(mx, dtype))
    train(module, optimizer, 3)
    kept = decode_state(encode_state(MlxCheckpoint(module, optimizer, data=Position(7)).save()))
    assert isinstance(kept, SavedState)
    train(module, optimizer, 3)
    other, fresh = program(1, getattr(mx, dtype))
    position = Position()
    MlxCheckpoint(other, fresh, data=position).load(kept)
    train(other, fresh, 3)
    assert position.at == 7
    assert all(np.array_equal(array, flat(other)[name]) for name, array in flat(module).items())


def test_state_of_another_program_is_rejected() -> None:
    module, optimizer = program(0)
    with pytest.raises(ConfigurationError, match="saved by a different program"):
        MlxCheckpoint(module, data=Position()).load(MlxCheckpoint(module, optimizer).save())


def test_state_of_another_optimizer_is_rejected() -> None:
    module, optimizer = program(0)
    with pytest.raises(ConfigurationError, match=f"the optimizer {type(optimizer).__name__} instead of Lion"):
        MlxCheckpoint(module, optim.Lion(0.1)).load(MlxCheckpoint(module, optimizer).save())


def test_frozen_parameters_are_not_saved() -> None:
    module, other = program(0)[0], program(1)[0]
    for one in (module, other):
        one.freeze(recurse=True)
        layers: Any = one
        layers.layers[1].unfreeze()
    kept, before = MlxCheckpoint(module).save(), flat(other)
    assert sorted(load_value(kept, "module")) == ["layers.1.bias", "layers.1.weight"]
    MlxCheckpoint(other).load(kept)
    assert np.array_equal(flat(other)["layers.0.weight"], before["layers.0.weight"])
    assert np.array_equal(flat(other)["layers.1.weight"], flat(module)["layers.1.weight"])
    other.unfreeze()
    with pytest.raises(ConfigurationError, match=r"different model: layers\.0"):
        MlxCheckpoint(other).load(kept)
