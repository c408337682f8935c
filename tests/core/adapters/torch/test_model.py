"""PyTorch modules are read and written exactly, whatever their memory layout."""

import gc
import weakref

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn.utils import prune

from gradientmail_core.adapters.torch.model import TorchModel
from gradientmail_core.algorithms.diloco import DiLoCo
from gradientmail_core.errors import ConfigurationError
from gradientmail_core.tensors.schema import FragmentLayout, Piece, Schema


class Gpt(nn.Module):
    """A small language model with a tied or untied head."""

    def __init__(self, *, tied: bool = True, head_first: bool = False) -> None:
        super().__init__()
        if head_first:
            self.lm_head = nn.Linear(4, 16, bias=False)
        self.wte = nn.Embedding(16, 4)
        self.blocks = nn.ModuleList([nn.Sequential(nn.LayerNorm(4), nn.Linear(4, 16), nn.Linear(16, 4))])
        if not head_first:
            self.lm_head = nn.Linear(4, 16, bias=False)
        if tied:
            self.lm_head.weight = self.wte.weight


class LightningModule(nn.Module):
    """Recognized by its name, like the classes of both Lightning packages."""


def make_layout(schema: Schema) -> FragmentLayout:
    """Return a fragment with all tensors."""
    pieces, offset = [], 0
    for tensor in schema.tensors:
        pieces.append(Piece(tensor.name, tensor.shape, offset))
        offset += tensor.elements
    return FragmentLayout(0, tuple(pieces))


def read(model: TorchModel) -> np.ndarray:
    layout = make_layout(model.schema)
    out = np.full(layout.size, np.nan, np.float32)
    model.read(layout, out)
    return out


def make_module(**parameters: torch.Tensor) -> nn.Module:
    module = nn.Module()
    for name, value in parameters.items():
        module.register_parameter(name, nn.Parameter(value))
    return module


def make_values(model: TorchModel) -> np.ndarray:
    return np.random.default_rng(1).standard_normal(model.schema.elements, dtype=np.float32)


# Schema


def test_schema_contains_names_shapes_and_roles():
    tensors = {tensor.name: tensor for tensor in TorchModel(Gpt(tied=False)).schema.tensors}
    assert tensors["wte.weight"].shape == (16, 4)
    roles = {name: tensor.role for name, tensor in tensors.items()}
    assert roles == {
        "wte.weight": "embedding",
        "lm_head.weight": "head",
        "blocks.0.0.weight": "vector",
        "blocks.0.0.bias": "vector",
        "blocks.0.1.weight": "matrix",
        "blocks.0.1.bias": "vector",
        "blocks.0.2.weight": "matrix",
        "blocks.0.2.bias": "vector",
    }


def test_tied_weight_stays_tied_after_write():
    gpt = Gpt()
    model = TorchModel(gpt)
    model.write(make_layout(model.schema), make_values(model))
    assert gpt.lm_head.weight is gpt.wte.weight
    assert np.array_equal(read(model), make_values(model))


def test_lightning_attribute_is_removed_from_names():
    lightning = LightningModule()
    lightning.net = Gpt()
    assert TorchModel(lightning).schema == TorchModel(Gpt()).schema
    lightning.net = torch.compile(lightning.net)
    assert TorchModel(torch.compile(lightning)).schema == TorchModel(Gpt()).schema
    lightning.teacher = Gpt().requires_grad_(False)
    assert TorchModel(lightning).schema == TorchModel(Gpt()).schema


def test_lightning_module_with_two_models_keeps_names():
    lightning = LightningModule()
    lightning.encoder, lightning.decoder = nn.Linear(2, 2), nn.Linear(2, 2)
    assert [tensor.name for tensor in TorchModel(lightning).schema.tensors] == [
        "decoder.bias",
        "decoder.weight",
        "encoder.bias",
        "encoder.weight",
    ]


def test_plain_module_keeps_attribute_names():
    plain = nn.Module()
    plain.net = nn.Linear(2, 2)
    assert [tensor.name for tensor in TorchModel(plain).schema.tensors] == ["net.bias", "net.weight"]


@pytest.mark.parametrize("dtype", [torch.float16, torch.bfloat16, torch.float64])
def test_schema_digest_ignores_dtype(dtype):
    assert TorchModel(Gpt().to(dtype)).schema.digest == TorchModel(Gpt()).schema.digest


# Values


@pytest.mark.parametrize(
    "tensor",
    [
        torch.zeros(5, 3).t(),
        torch.zeros(2, 3, 4, 5).to(memory_format=torch.channels_last),
        torch.zeros(1, 4).expand(3, 4),
        torch.zeros(6, 8)[::2, ::2],
        torch.zeros(()),
        torch.zeros(0),
        torch.zeros(3, 0),
        torch.zeros(1),
    ],
    ids=["transposed", "channels_last", "expanded", "sliced", "scalar", "empty", "no_columns", "one"],
)
def test_any_torch_memory_layout(tensor):
    model = TorchModel(make_module(weight=tensor, anchor=torch.zeros(2)))
    parameter = model.parameter("weight")
    pointer, strides = parameter.data_ptr(), parameter.stride()
    contiguous = np.arange(tensor.numel(), dtype=np.float32).reshape(tensor.shape) + 0.5
    if 0 in strides and tensor.numel():
        contiguous[:] = contiguous[0]
    values = np.concatenate([[7, 8], contiguous.reshape(-1)]).astype(np.float32)
    model.write(make_layout(model.schema), values)
    assert np.array_equal(read(model), values)
    assert np.array_equal(parameter.detach().numpy(), contiguous)
    model.add(make_layout(model.schema), values)
    assert np.array_equal(read(model), 2 * values)
    assert (parameter.data_ptr(), parameter.stride()) == (pointer, strides)
    assert model.schema == TorchModel(make_module(weight=tensor.contiguous(), anchor=torch.zeros(2))).schema


@pytest.mark.parametrize("shape", [(6, 4), (6, 2, 3), (6,)])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float16])
def test_rows_of_a_tensor(shape, dtype):
    model = TorchModel(make_module(weight=torch.randn(shape).to(dtype)))
    before = model.parameter("weight").detach().float().numpy().copy()
    layout = FragmentLayout(0, (Piece("weight", (2, *shape[1:]), 3, rows=(3, 5)),))
    buffer = np.zeros(3 + layout.size, np.float32)
    model.read(layout, buffer)
    assert np.array_equal(buffer[3:].reshape(2, *shape[1:]), before[3:5])
    model.write(layout, buffer * 2)
    before[3:5] *= 2
    assert np.array_equal(model.parameter("weight").detach().float().numpy(), before)
    model.add(layout, buffer * 2)
    before[3:5] *= 2
    assert np.array_equal(model.parameter("weight").detach().float().numpy(), before)


@pytest.mark.parametrize("dtype", [torch.float16, torch.bfloat16])
def test_half_precision_rounds_to_nearest(dtype):
    model = TorchModel(make_module(weight=torch.zeros(4096, dtype=dtype)))
    values = make_values(model)
    model.write(make_layout(model.schema), values)
    assert np.array_equal(read(model), torch.from_numpy(values).to(dtype).float().numpy())


def test_write_keeps_optimizer_state():
    gpt = Gpt()
    optimizer = torch.optim.AdamW(gpt.parameters())
    gpt.lm_head(gpt.blocks[0](gpt.wte(torch.tensor([1, 2])))).sum().backward()
    optimizer.step()
    state = {key: value["exp_avg"].clone() for key, value in optimizer.state.items()}
    model = TorchModel(gpt)
    model.write(make_layout(model.schema), make_values(model))
    assert all(parameter.requires_grad for parameter in gpt.parameters())
    assert all(torch.equal(optimizer.state[key]["exp_avg"], value) for key, value in state.items())
    assert {id(key) for key in state} == {id(parameter) for parameter in gpt.parameters()}


def test_read_only_values_can_be_written(recwarn):
    model = TorchModel(Gpt())
    values = make_values(model)
    values.flags.writeable = False
    model.write(make_layout(model.schema), values)
    assert np.array_equal(read(model), values)
    assert not recwarn.list


def test_replaced_parameter_is_found():
    module = make_module(weight=torch.zeros(3))
    model = TorchModel(module)
    module.weight = nn.Parameter(torch.ones(3))
    assert np.array_equal(read(model), np.ones(3, np.float32))


# Frozen parameters


def frozen_pair(base: torch.Tensor) -> str | None:
    module = make_module(base=base, adapter=torch.zeros(2))
    module.base.requires_grad_(False)
    return TorchModel(module).frozen_fingerprint


def test_no_fingerprint_without_frozen_parameters():
    assert TorchModel(Gpt()).frozen_fingerprint is None


def test_fingerprint_covers_frozen_values():
    base = torch.randn(64, 8)
    changed = base.clone()
    changed[63, 7] += 1
    assert frozen_pair(base) == frozen_pair(base.t().contiguous().t())
    assert frozen_pair(base) != frozen_pair(changed)
    assert frozen_pair(base) != frozen_pair(base.view(8, 64))
    assert frozen_pair(base.bfloat16()) == frozen_pair(base.bfloat16().float())


def test_fingerprint_ignores_wrappers_and_trained_values():
    module = make_module(base=torch.ones(4), adapter=torch.zeros(2))
    module.base.requires_grad_(False)
    expected = TorchModel(module).frozen_fingerprint
    module.adapter.data.fill_(3)
    assert TorchModel(torch.compile(module)).frozen_fingerprint == expected


@pytest.mark.parametrize("limit", [1, 14, 1000])
def test_small_tensors_are_copied_together_without_a_search_of_the_modules(limit, monkeypatch):
    monkeypatch.setattr("gradientmail_core.adapters.torch.model.STAGING_ELEMENTS", limit)
    dtypes = [torch.float32] * 4 + [torch.bfloat16] * 2 + [torch.float64] * 2
    module = nn.ParameterList(torch.full((2, 3), number, dtype=dtype) for number, dtype in enumerate(dtypes))
    module[3].data = module[3].data.T.contiguous().T
    model, change = TorchModel(module), np.arange(48, dtype=np.float32)
    model.track_optimizer(_optimizer := torch.optim.SGD(module.parameters()))
    module.named_modules = None
    model.add(make_layout(model.schema), change)
    values = [value for one in module for value in one.flatten().tolist()]
    assert values == read(model).tolist() == (change + change // 6).tolist()
    assert model.find_newly_trainable() == []


def test_newly_trainable_parameters_are_found():
    gpt = Gpt()
    gpt.wte.requires_grad_(False)
    model = TorchModel(gpt)
    assert model.find_newly_trainable() == []
    gpt.wte.requires_grad_(True)
    assert model.find_newly_trainable() == ["wte.weight"]


def test_pruned_parameters_keep_their_names():
    linear = nn.Linear(3, 2)
    model = TorchModel(linear)
    [layout] = DiLoCo(fragments=1).partition.layouts(model.schema, 1)
    prune.l1_unstructured(linear, "weight", amount=2)
    model.write(layout, np.full(layout.size, 3, np.float32))
    linear(torch.zeros(1, 3))
    assert sorted(linear.weight.flatten().tolist()) == [0, 0, 3, 3, 3, 3]
    assert TorchModel(linear).schema == model.schema


def test_removed_parameter_is_reported():
    module = make_module(first=torch.zeros(2), second=torch.zeros(2))
    model = TorchModel(module)
    del module.first
    with pytest.raises(ConfigurationError, match="first was removed from the model"):
        model.parameter("first")


def test_unmerged_buffers_are_listed():
    norm = nn.Sequential(nn.Linear(2, 2), nn.BatchNorm1d(2))
    norm.register_buffer("scratch", torch.zeros(1), persistent=False)
    norm.register_buffer("average", torch.zeros(1))
    assert TorchModel(norm, buffers="local").unmerged_buffers == ["1.running_mean", "1.running_var", "average"]
    assert TorchModel(norm).unmerged_buffers == ["average"]
    assert TorchModel(Gpt()).unmerged_buffers == []


# Optimizers


def trained(optimizer: torch.optim.Optimizer, parameter: nn.Parameter) -> torch.Tensor:
    for step in range(3):
        optimizer.zero_grad()
        (parameter * (step + 1.0)).sum().backward()
        optimizer.step()
    return parameter.detach().clone()


@pytest.mark.parametrize("kind", [torch.optim.AdamW, torch.optim.SGD, torch.optim.Adagrad])
def test_reset_optimizer_steps_like_new(kind):
    settings = {"momentum": 0.9} if kind is torch.optim.SGD else {}
    module = make_module(weight=torch.ones(3))
    model = TorchModel(module)
    optimizer = kind(module.parameters(), lr=0.1, **settings)
    model.track_optimizer(optimizer)
    fresh = trained(optimizer, module.weight)
    model.reset_optimizer()
    module.weight.data.fill_(1.0)
    assert torch.equal(trained(optimizer, module.weight), fresh)


def test_untracked_optimizers_are_found_and_reset():
    module, stranger = make_module(weight=torch.ones(3)), make_module(weight=torch.ones(3))
    own, other = (torch.optim.AdamW(each.parameters(), lr=0.1) for each in (module, stranger))
    trained(own, module.weight)
    trained(other, stranger.weight)
    TorchModel(module).reset_optimizer()
    assert not own.state and other.state


def test_tracked_optimizer_can_be_deleted():
    module = make_module(weight=torch.ones(3))
    model = TorchModel(module)
    optimizer = torch.optim.AdamW(module.parameters())
    model.track_optimizer(optimizer)
    reference = weakref.ref(optimizer)
    del optimizer
    gc.collect()
    assert reference() is None
    model.reset_optimizer()


def test_backup_is_exact_for_any_memory_layout():
    module = nn.Module()
    module.wide = nn.Parameter(torch.randn(4, 3, dtype=torch.float64))
    module.expanded = nn.Parameter(torch.randn(1, 3).expand(4, 3))
    module.transposed = nn.Parameter(torch.randn(3, 4).t())
    model = TorchModel(module)
    before = [parameter.detach().clone() for parameter in module.parameters()]
    kept = model.backup()
    model.write(make_layout(model.schema), np.zeros(make_layout(model.schema).size, np.float32))
    model.restore(kept)
    assert all(torch.equal(one, two) for one, two in zip(before, module.parameters(), strict=True))
