"""Which arrays of an MLX module are merged, and which modules are refused."""

# ruff: noqa: E402  # what follows the skip needs mlx

import numpy as np
import pytest

mx = pytest.importorskip("mlx.core", reason="mlx has no wheel for this platform")

import mlx.nn as nn
from mlx.utils import tree_flatten

from gradientmail_core.adapters import adapt_model
from gradientmail_core.adapters.mlx.model import MlxModel
from gradientmail_core.errors import ConfigurationError
from tests.core.adapters.mlx.test_model import Gpt, make_module, read
from tests.sessions import whole


def make_values(model):
    return np.random.default_rng(1).standard_normal(model.schema.elements, dtype=np.float32)


def test_tied_weight_is_merged_once_and_stays_tied():
    gpt = Gpt()
    model = MlxModel(gpt)
    names = [tensor.name for tensor in model.schema.tensors]
    assert "lm_head.weight" in names and "wte.weight" not in names
    model.write(whole(model), make_values(model))
    assert gpt.lm_head is gpt.wte
    assert np.array_equal(read(model), make_values(model))


def test_shared_array_is_not_tied():
    gpt = Gpt(tied=False)
    gpt.lm_head.weight = gpt.wte.weight
    assert MlxModel(gpt).schema == MlxModel(Gpt(tied=False)).schema


def test_only_trainable_parameters_are_merged():
    gpt = Gpt()
    gpt.freeze()
    gpt.blocks[1].layers[1].unfreeze()
    model = MlxModel(gpt)
    assert [tensor.name for tensor in model.schema.tensors] == ["blocks.1.layers.1.bias", "blocks.1.layers.1.weight"]
    before = {name: np.array(array) for name, array in tree_flatten(gpt.parameters())}
    model.write(whole(model), make_values(model))
    changed = [name for name, array in tree_flatten(gpt.parameters()) if not np.array_equal(array, before[name])]
    assert changed == ["blocks.1.layers.1.weight", "blocks.1.layers.1.bias"]


def test_running_statistics_can_be_local():
    module = nn.Sequential(nn.Linear(2, 2), nn.BatchNorm(2))
    model = MlxModel(module, buffers="local")
    assert not [tensor for tensor in model.schema.tensors if tensor.role == "buffer"]
    assert model.frozen_fingerprint is None


def test_running_statistics_are_merged():
    module = nn.Sequential(nn.Linear(2, 2), nn.BatchNorm(2))
    model = adapt_model(module)
    roles = {tensor.name: tensor.role for tensor in model.schema.tensors}
    assert roles["layers.1.running_mean"] == roles["layers.1.running_var"] == "buffer"
    model.write(whole(model), np.full(model.schema.elements, 3, np.float32))
    assert module.layers[1].running_var.tolist() == [3, 3]


# Refusals


def test_model_without_trainable_parameters_is_rejected():
    with pytest.raises(ConfigurationError, match=r"Gpt has no trainable parameters.*LoRA"):
        MlxModel(Gpt().freeze())


@pytest.mark.parametrize("dtype", ["uint32", "complex64"])
def test_unsupported_trainable_arrays_are_rejected(dtype):
    with pytest.raises(ConfigurationError, match=rf"odd is trainable, but an array of .*{dtype}.*LoRA"):
        MlxModel(make_module(fine=mx.zeros(2), odd=mx.zeros(2, dtype=getattr(mx, dtype))))
