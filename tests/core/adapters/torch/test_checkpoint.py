"""The state of a PyTorch trainer is restored exactly, and other states are rejected."""

import random
from collections.abc import Callable
from typing import Any

import numpy as np
import pytest
import torch

from gradientmail_core.adapters.objects.packed_state import load_value
from gradientmail_core.adapters.torch.checkpoint import TorchCheckpoint
from gradientmail_core.errors import ConfigurationError
from gradientmail_core.protocol.saved_state import SavedState, decode_state, encode_state


class Position:
    def __init__(self, at: int = 0) -> None:
        self.at = at

    def state_dict(self) -> dict[str, Any]:
        return {"at": self.at, 3: (1, [2.5, None, True, "x"])}  # type: ignore[dict-item]  # torch knows such keys, too

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        assert state_dict[3] == (1, [2.5, None, True, "x"])  # type: ignore[index]  # torch knows such keys, too
        self.at = state_dict["at"]


def trained(dtype: torch.dtype = torch.float32) -> tuple[torch.nn.Module, torch.optim.Optimizer]:
    module = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.BatchNorm1d(4)).to(dtype)
    optimizer = torch.optim.AdamW(module.parameters(), 1e-2, amsgrad=True)
    for _ in range(3):
        optimizer.zero_grad()
        module(torch.randn(8, 4, dtype=dtype)).square().sum().backward()
        optimizer.step()
    return module, optimizer


def encode_and_decode(state: SavedState) -> SavedState:
    found = decode_state(encode_state(state))
    assert isinstance(found, SavedState)
    return found


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float64])
def test_restored_torch_training_continues_exactly(dtype: torch.dtype) -> None:
    module, optimizer = trained(dtype)
    kept = TorchCheckpoint(module, optimizer, data=Position(7)).save()
    expected = torch.randn(3)
    other, fresh, position = (
        torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.BatchNorm1d(4)).to(dtype),
        None,
        Position(),
    )
    fresh = torch.optim.AdamW(other.parameters(), 1.0, amsgrad=True)
    TorchCheckpoint(other, fresh, data=position).load(encode_and_decode(kept))
    assert torch.equal(torch.randn(3), expected) and position.at == 7
    assert all(
        torch.equal(a, b) for a, b in zip(module.state_dict().values(), other.state_dict().values(), strict=True)
    )
    one, two = optimizer.state_dict(), fresh.state_dict()
    assert one["param_groups"] == two["param_groups"]
    for index, state in one["state"].items():
        assert all(torch.equal(value, two["state"][index][name]) for name, value in state.items())


def test_saved_state_is_a_copy() -> None:
    module, optimizer = trained()
    kept = TorchCheckpoint(module, optimizer).save()
    before = encode_state(kept)
    with torch.no_grad():
        for parameter in module.parameters():
            parameter.add_(1.0)
    assert encode_state(kept) == before


def test_state_of_another_program_is_rejected() -> None:
    module, optimizer = trained()
    with pytest.raises(ConfigurationError, match="optimizer don't match"):
        TorchCheckpoint(module).load(TorchCheckpoint(module, optimizer).save())


@pytest.mark.parametrize(
    "damage",
    [
        lambda state: SavedState({}, state.plain),
        lambda state: SavedState({name: array[:-4] for name, array in state.arrays.items()}, state.plain),
        lambda state: SavedState(state.arrays, {**state.plain, "module": {"dict": [["weight"]]}}),
        lambda state: SavedState(state.arrays, {**state.plain, "random": {"tensor": "x", "dtype": "F", "shape": 3}}),
    ],
)
def test_damaged_state_is_rejected(damage: Callable[[SavedState], SavedState]) -> None:
    module, optimizer = trained()
    checkpoint = TorchCheckpoint(module, optimizer)
    with pytest.raises(ConfigurationError, match="remote checkpoint is damaged"):
        checkpoint.load(damage(checkpoint.save()))


@pytest.mark.parametrize("other", ["kind", "groups"])
def test_state_of_another_optimizer_changes_nothing(other: str) -> None:
    """torch itself accepts the state of another optimizer and fails only in the next step."""
    (module, optimizer), (here, _) = trained(), trained()
    groups = [{"params": [parameter]} for parameter in here.parameters()]
    own = torch.optim.SGD(here.parameters(), 0.1) if other == "kind" else torch.optim.AdamW(groups, amsgrad=True)
    kept = TorchCheckpoint(module, optimizer).save()
    before = [parameter.detach().clone() for parameter in here.parameters()]
    with pytest.raises(
        ConfigurationError, match="AdamW instead of SGD" if other == "kind" else "other parameter groups"
    ):
        TorchCheckpoint(here, own).load(encode_and_decode(kept))
    assert all(torch.equal(one, two) for one, two in zip(before, here.parameters(), strict=True))


def test_unsupported_values_are_named() -> None:
    module, _ = trained()
    position: Any = Position()
    position.state_dict = lambda: {"seen": {1, 2}}
    with pytest.raises(ConfigurationError, match="data/seen is a set"):
        TorchCheckpoint(module, data=position).save()


def test_frozen_parameters_are_not_saved() -> None:
    module, other = ([torch.nn.Linear(4, 4), torch.nn.Linear(4, 4)] for _ in range(2))
    for one in (module, other):
        one[0].requires_grad_(False)
    kept, before = TorchCheckpoint(torch.nn.Sequential(*module)).save(), other[0].weight.clone()
    assert not [name for name in load_value(kept, "module") if "0.weight" in name]
    TorchCheckpoint(torch.nn.Sequential(*other)).load(encode_and_decode(kept))
    assert torch.equal(other[0].weight, before) and torch.equal(other[1].weight, module[1].weight)
    other[0].requires_grad_(True)
    with pytest.raises(ConfigurationError, match=r"different model: 0\.bias, 0\.weight"):
        TorchCheckpoint(torch.nn.Sequential(*other)).load(kept)


def test_random_generators_are_restored() -> None:
    module, position = trained()[0], Stated({"best": float("inf"), "low": np.float64(0.5), "ids": np.arange(3)})
    kept = TorchCheckpoint(module, data=position).save()
    expected = (random.random(), float(np.random.rand()), float(torch.rand(1)))
    found = Stated({})
    TorchCheckpoint(module, data=found).load(encode_and_decode(kept))
    assert (random.random(), float(np.random.rand()), float(torch.rand(1))) == expected
    assert (
        found.state["best"] == float("inf") and found.state["low"] == 0.5 and found.state["ids"].tolist() == [0, 1, 2]
    )


class Stated:
    def __init__(self, state: dict[str, Any]) -> None:
        self.state = state

    def state_dict(self) -> dict[str, Any]:
        return self.state

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        self.state = state_dict
