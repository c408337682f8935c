import numpy as np
import pytest
import torch
from torch import nn

from gradientmail_core.adapters.torch.model import TorchModel
from gradientmail_core.errors import ConfigurationError
from tests.core.adapters.torch.test_model import Gpt, LightningModule, make_layout, make_module, make_values


@pytest.mark.parametrize("head_first", [False, True])
def test_tied_weight_has_the_embeddings_name(head_first):
    model = TorchModel(Gpt(head_first=head_first))
    assert [
        tensor.name for tensor in model.schema.tensors if tensor.shape == (16, 4) and "blocks" not in tensor.name
    ] == ["wte.weight"]
    assert model.schema == TorchModel(Gpt()).schema
    assert model.schema.digest != TorchModel(Gpt(tied=False)).schema.digest


def test_parameters_with_shared_memory_are_tied():
    gpt = Gpt(tied=False)
    gpt.lm_head.weight = nn.Parameter(gpt.wte.weight.data)
    model = TorchModel(gpt)
    assert model.schema == TorchModel(Gpt()).schema
    model.write(make_layout(model.schema), make_values(model))
    assert gpt.lm_head.weight.data_ptr() == gpt.wte.weight.data_ptr()
    assert torch.equal(gpt.lm_head.weight, gpt.wte.weight)


def test_only_trainable_parameters_are_merged():
    gpt = Gpt()
    gpt.requires_grad_(False)
    gpt.blocks[0][1].requires_grad_(True)
    assert [tensor.name for tensor in TorchModel(gpt).schema.tensors] == ["blocks.0.1.bias", "blocks.0.1.weight"]


def test_quantized_tensors_may_be_frozen():
    module = make_module(adapter=torch.zeros(2))
    module.packed = nn.Parameter(torch.arange(6, dtype=torch.uint8), requires_grad=False)
    module.small = nn.Parameter(torch.zeros(4).to(torch.float8_e4m3fn), requires_grad=False)
    fingerprint = TorchModel(module).frozen_fingerprint
    module.packed.data[5] = 9
    assert TorchModel(module).frozen_fingerprint != fingerprint


def test_parameters_that_were_trained_before_are_merged_while_frozen():
    gpt = Gpt()
    before = TorchModel(gpt)
    gpt.wte.requires_grad_(False)
    after = TorchModel(gpt, trained=before.parameter_names)
    assert (after.schema, after.frozen_fingerprint) == (before.schema, before.frozen_fingerprint)


@pytest.mark.parametrize("mode", ["statistics", "mean"])
def test_merged_buffers_are_in_the_schema(mode):
    norm = nn.Sequential(nn.Linear(2, 2), nn.BatchNorm1d(2), nn.Tanh())
    norm.register_buffer("scratch", torch.zeros(1), persistent=False)
    model = TorchModel(norm, buffers=mode)
    roles = {tensor.name: tensor.role for tensor in model.schema.tensors}
    assert [name for name, role in roles.items() if role == "buffer"] == ["1.running_mean", "1.running_var"]
    assert (model.unmerged_buffers, model.find_newly_trainable()) == ([], [])
    layout = make_layout(model.schema)
    kept = model.backup()
    model.write(layout, np.arange(layout.size, dtype=np.float32))
    found = np.empty(layout.size, np.float32)
    model.read(layout, found)
    assert np.array_equal(found, np.arange(layout.size))
    assert norm[1].running_var.tolist() == [10.0, 11.0]
    model.restore(kept)
    assert norm[1].running_var.tolist() == [1.0, 1.0]


def test_buffers_outside_the_lightning_model_are_ignored():
    inner = nn.Sequential(nn.Linear(2, 2), nn.BatchNorm1d(2))
    outer = LightningModule()
    outer.net = inner
    outer.register_buffer("steps", torch.zeros(1))
    assert TorchModel(outer, buffers="mean").schema == TorchModel(inner, buffers="mean").schema


# Refusals


def test_model_without_trainable_parameters_is_rejected():
    with pytest.raises(ConfigurationError, match="Gpt has no trainable parameters"):
        TorchModel(Gpt().requires_grad_(False))


@pytest.mark.parametrize("dtype", [torch.complex64, torch.float8_e4m3fn])
def test_unsupported_trainable_tensors_are_rejected(dtype):
    with pytest.raises(ConfigurationError, match=r"odd is trainable, but a Tensor of torch\..*train adapters"):
        TorchModel(make_module(fine=torch.zeros(2), odd=torch.zeros(2).to(dtype)))


def test_meta_and_lazy_tensors_are_rejected():
    with pytest.raises(ConfigurationError, match="on the meta device"):
        TorchModel(nn.Linear(2, 2, device="meta"))
    with pytest.raises(ConfigurationError, match="lazy parameters without a shape"):
        TorchModel(nn.LazyLinear(2))


def test_fsdp1_is_rejected():
    class FullyShardedDataParallel(nn.Module):
        """FSDP1 needs an accelerator to be built; its class name is what is looked for."""

    wrapper = FullyShardedDataParallel()
    wrapper.inner = nn.Linear(2, 2)
    with pytest.raises(ConfigurationError, match=r"FSDP1.*fsdp_version: 2.*ModelParallelStrategy"):
        TorchModel(wrapper)


def test_parameters_with_the_same_name_are_refused() -> None:
    wrapper = nn.DataParallel(nn.Linear(2, 2))
    wrapper.bias = nn.Parameter(torch.zeros(2))
    with pytest.raises(ConfigurationError, match="2 tensors have the name bias"):
        TorchModel(wrapper)
