"""An object's state goes through bytes into another object of its kind."""

import copy
from collections import deque
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import nn
from torch.optim.swa_utils import AveragedModel

from gradientmail_core import ConfigurationError
from gradientmail_core.adapters.objects.script_object import ScriptObject, list_script_objects


def make_model():
    return nn.Sequential(nn.Linear(3, 3), nn.BatchNorm1d(3))


def transfer(source, target, models=(None, None)):
    ScriptObject("it", target, models[1]).load(ScriptObject("it", source, models[0]).pack())


def test_values_keep_their_types():
    state = {
        "numbers": [1, 2.5, None, True, float("inf"), np.float32(2)],
        3: (deque([1], 4), "text"),
        "tensors": [torch.tensor(3), torch.ones(2, 3, dtype=torch.bfloat16).T, torch.zeros(0), torch.tensor([True])],
        "array": np.arange(6, dtype=np.int16).reshape(2, 3).T,
    }
    target = {}
    transfer(state, target)

    assert repr(target) == repr(state)


def test_attributes_are_filled_in_place_and_paths_stay():
    def make(path):
        shadow = {"w": torch.rand(3)}
        return SimpleNamespace(
            shadow=shadow, copy=make_model(), count=len(path), path=path, folder=Path(path), log=print
        )

    source = make("first")
    target = make("b")
    alias = target.shadow["w"]
    transfer(source, target)

    assert torch.equal(alias, source.shadow["w"]) and target.shadow["w"] is alias
    assert torch.equal(target.copy[0].weight, source.copy[0].weight)
    assert (target.count, target.path, target.folder) == (5, "b", Path("b"))


def test_trained_model_inside_an_object_is_neither_stored_nor_overwritten():
    models = make_model(), make_model()
    source, target = (nn.ModuleDict({"online": model, "average": AveragedModel(model)}) for model in models)
    before = copy.deepcopy(models[1].state_dict())
    transfer(source, target, models)

    torch.testing.assert_close(models[1].state_dict(), before)
    torch.testing.assert_close(target.average.state_dict(), source.average.state_dict())
    assert len(ScriptObject("it", source, models[0]).pack()) < len(ScriptObject("it", source, None).pack())


def test_copy_of_the_best_weights_never_overwrites_the_model():
    model = make_model()
    before = copy.deepcopy(model.state_dict())
    target = SimpleNamespace(best=model.state_dict())  # not a copy
    transfer(SimpleNamespace(best=make_model().state_dict()), target, (model, model))

    torch.testing.assert_close(model.state_dict(), before)
    assert not torch.equal(target.best["0.weight"], before["0.weight"])


def test_what_the_session_looks_after_is_left_out():
    model = make_model()
    optimizer = torch.optim.SGD(model.parameters())
    state = {
        "model": model,
        "optimizer": optimizer,
        "scheduler": torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer),
        "scaler": torch.GradScaler("cpu"),
        "average": None,
        "history": [],
    }

    assert [found.name for found in list_script_objects(state, model)] == ["state['history'] (list)"]


def test_state_of_another_kind_is_refused():
    with pytest.raises(ValueError, match="size mismatch"):
        transfer(nn.Linear(2, 2), nn.Linear(3, 3))


@settings(max_examples=200, derandomize=True, deadline=None)
@given(st.integers(0, 200), st.integers(0, 255))
def test_damaged_bytes_load_or_are_refused(place, byte):
    packed = ScriptObject("it", {"a": torch.ones(2), "b": np.ones(2), "c": [1.5]}, None).pack()
    packed[place % len(packed)] = byte
    target = {}
    try:
        ScriptObject("it", target, None).load(packed)
    except ValueError:
        assert not target
    else:
        assert len(target) in (2, 3)


def test_modules_in_a_list_stay_the_same_objects():
    source, target = (SimpleNamespace(averages=[make_model(), make_model()]) for _ in range(2))
    modules = list(target.averages)
    transfer(source, target)

    assert target.averages == modules
    torch.testing.assert_close(modules[1].state_dict(), source.averages[1].state_dict())


def test_copy_of_an_mlx_model_is_loaded():
    mx = pytest.importorskip("mlx.core")
    layers = pytest.importorskip("mlx.nn")
    source, target = (layers.Sequential(layers.Linear(200, 100)) for _ in range(2))
    source.set_dtype(mx.bfloat16)
    source.count = mx.array(3)
    transfer(source, target)

    inputs = mx.ones(200)
    assert mx.array_equal(target(inputs), source(inputs))
    assert (target.count.item(), target.layers[0].weight.dtype) == (3, mx.bfloat16)


@pytest.mark.parametrize("value", [0.5, "text", (1, 2), print, lambda: 0, SimpleNamespace(path="a"), nn.Linear])
def test_value_without_a_state_is_refused(value):
    with pytest.raises(ConfigurationError, match="no state that can be changed"):
        list_script_objects([value], None)
