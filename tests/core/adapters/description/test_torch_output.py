"""The probe of a PyTorch model's output leaves no trace, and gives nothing rather than something wrong."""

import copy
import random

import numpy as np
import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper
from torch.distributed.fsdp import fully_shard
from torch.nn.utils import prune

from gradientmail_core.adapters.torch.model import TorchModel
from gradientmail_core.membership.same_output import OutputGap

transformers = pytest.importorskip("transformers")

SIZES = {"vocab_size": 40, "hidden_size": 16, "intermediate_size": 24, "num_hidden_layers": 2, "num_attention_heads": 2}


def make_llama(kind=None, **options):
    return (kind or transformers.LlamaForCausalLM)(transformers.LlamaConfig(**SIZES, **options))


def probe(model):
    return TorchModel(model).probed_output


class Calling(nn.Module):
    """An activation that is a function of the script."""

    def __init__(self, function):
        super().__init__()
        self.function = function

    def forward(self, values):
        return self.function(values)


def with_activation(model, activation):
    model.model.layers[0].mlp.act_fn = activation
    return model


@pytest.fixture
def process_group():
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    yield
    dist.destroy_process_group()


def test_stored_outputs_stay_comparable():
    """Runs of format 12 hold such numbers, so other ones need another format."""
    output = probe(make_llama())
    assert output.tokens[:4] == (17, 2, 33, 11)
    assert output.logits[-1][:3] == pytest.approx((-1.4185, 0.11734, -0.78838), abs=1e-3)


def test_probe_leaves_no_trace():
    def draw(values):
        return values + 0 * (random.random() + np.random.random() + torch.rand(()))

    def read_generators():
        return (
            random.getstate(),
            np.random.get_state()[1].tolist(),
            np.random.get_state()[2],
            torch.get_rng_state().tolist(),
        )

    model = with_activation(make_llama(attention_dropout=0.5), nn.Sequential(nn.BatchNorm1d(64), Calling(draw))).train()
    calls = []
    for part in model.modules():
        part.register_forward_pre_hook(lambda *_: calls.append("before"))
        part.register_forward_hook(lambda *_: calls.append("after"))
    model.forward = lambda **_: calls.append("wrapper")
    state, config, generators = copy.deepcopy(model.state_dict()), copy.deepcopy(vars(model.config)), read_generators()
    seen = set()
    with nn.modules.module.register_module_forward_hook(lambda part, *_: seen.add(type(part))):
        assert probe(model) is not None
    assert seen.isdisjoint(map(type, model.modules()))
    assert calls == [] and read_generators() == generators and vars(model.config) == config
    assert all(torch.equal(value, state[name]) for name, value in model.state_dict().items())
    assert all(part.training for part in model.modules())


def test_wrappers_and_settings_of_the_program_change_nothing(process_group):
    expected = probe(make_llama())
    wrapped = make_llama(attn_implementation="flex_attention")
    blocks = wrapped.model.layers
    blocks[0], blocks[1] = torch.compile(blocks[0], backend="eager"), checkpoint_wrapper(blocks[1])
    sharded = make_llama()
    for part in (*sharded.model.layers, sharded):
        fully_shard(part)
    checkpointed = make_llama()
    checkpointed.gradient_checkpointing_enable()
    inside = nn.ModuleDict({"teacher": make_llama(hidden_act="relu").requires_grad_(False), "student": make_llama()})
    for model in (wrapped, sharded, checkpointed, inside, nn.parallel.DistributedDataParallel(make_llama())):
        assert probe(model) == expected
    adapter = TorchModel(make_llama())
    with torch.autocast("cpu", torch.bfloat16), torch.device("meta"):
        assert adapter.probed_output == expected


def test_forward_with_a_collective_is_stopped(process_group):
    def reduce(values):
        dist.all_reduce(values)
        reached.append(True)
        return values

    reached = []
    assert probe(with_activation(make_llama(), Calling(reduce))) is None and not reached


def test_forward_that_reaches_the_own_weights_gives_nothing():
    model = make_llama()
    assert probe(with_activation(model, Calling(lambda values: values * model.model.norm.weight[0]))) is None
    pruned = make_llama()
    prune.random_unstructured(pruned.model.layers[0].mlp.up_proj, "weight", 0.5)
    assert probe(pruned) is None


def test_failing_forward_gives_nothing():
    assert probe(with_activation(make_llama(), Calling(lambda values: values[99]))) is None
    assert probe(with_activation(make_llama(), Calling(lambda values: values * torch.nan))) is None


def test_other_models_are_not_called():
    class Counting(transformers.LlamaForCausalLM):
        def forward(self, **inputs):
            calls.append(inputs)

    calls = []
    assert probe(make_llama(Counting)) is None and not calls
    assert probe(make_llama(transformers.LlamaForSequenceClassification)) is None


@pytest.mark.parametrize("model_type", ["gpt2", "gpt_neox", "opt", "bloom", "mixtral", "falcon"])
def test_other_weights_and_dtype_are_within_the_tolerance(model_type):
    config = transformers.AutoConfig.for_model(model_type, **SIZES, num_key_value_heads=2)
    first, second = (transformers.AutoModelForCausalLM.from_config(config) for _ in range(2))
    gap = OutputGap.between(probe(first), probe(second.bfloat16()))
    assert gap.median < gap.tolerance / 3
