"""A node that computes something else than its run is refused with the likely cause, and rounding is no reason."""

import json

import pytest

pytest.importorskip("mlx_lm", reason="mlx-lm is not installed")

import mlx.core as mx
import torch
import transformers
from mlx import nn
from mlx.utils import tree_flatten

import gradientmail_core as gm
from gradientmail_core.adapters import adapt_model
from gradientmail_core.membership.same_output import MAX_TOLERANCE, OutputGap
from gradientmail_core.tools.cli.adapter_folder import SHARED_MODEL_TYPES
from tests.mlx.pairs import add_mlx, add_peft, join, load_mlx, load_torch, move_weights, save_base

NOT_COMPARED = "couldn't be compared"
LLAMA_3 = {
    "rope_type": "llama3",
    "factor": 8.0,
    "low_freq_factor": 1.0,
    "high_freq_factor": 4.0,
    "original_max_position_embeddings": 8192,
}


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return save_base(tmp_path_factory.mktemp("llama"), initializer_range=0.02)


def with_gelu(model):
    for block in model.model.layers:
        block.mlp.act_fn = torch.nn.GELU()
    return model


def in_dtype(model, dtype):
    model.set_dtype(dtype)
    return model


def measure_gap(first, second):
    return OutputGap.between(adapt_model(first).probed_output, adapt_model(second).probed_output)


WRONG = {
    "RoPE base": lambda folder: (load_torch(folder), load_mlx(folder, rope_theta=1e5)),
    "rope_theta": lambda folder: (add_peft(load_torch(folder)), add_mlx(load_mlx(folder, rope_theta=2e4))),
    "activation": lambda folder: (load_torch(folder, hidden_act="gelu"), load_mlx(folder)),
    "hidden_act": lambda folder: (with_gelu(load_torch(folder)), load_torch(folder)),
    "LoRA scale": lambda folder: (add_peft(load_torch(folder)), add_mlx(load_mlx(folder), scale=20.0)),
    "lora_alpha / r": lambda folder: (add_peft(load_torch(folder)), add_mlx(load_mlx(folder), scale=2.1)),
    "use_rslora": lambda folder: (add_peft(load_torch(folder), use_rslora=True), add_mlx(load_mlx(folder))),
}
RIGHT = {
    "fp16 and bf16": lambda folder: (load_torch(folder, dtype=torch.float16), in_dtype(load_mlx(folder), mx.bfloat16)),
    "rounded RoPE": lambda folder: (add_peft(load_torch(folder).bfloat16()), add_mlx(load_mlx(folder))),
    "dropout": lambda folder: (
        add_peft(load_torch(folder, attention_dropout=0.5), lora_dropout=0.5).train(),
        add_mlx(load_mlx(folder), dropout=0.5).train(),
    ),
    "rsLoRA": lambda folder: (
        add_peft(load_torch(folder), use_rslora=True, r=8),
        add_mlx(load_mlx(folder), rank=8, scale=2.83),
    ),
    "short context": lambda folder: (load_torch(folder, max_position_embeddings=16), load_mlx(folder)),
}


@pytest.mark.parametrize("order", [1, -1])
@pytest.mark.parametrize("cause", WRONG)
def test_other_function_is_refused_with_its_cause(cause, order, folder, tmp_path):
    first, second = WRONG[cause](folder)[::order]
    join(first, tmp_path)
    with pytest.raises(gm.RunMismatch, match=cause):
        join(move_weights(second), tmp_path)


@pytest.mark.parametrize("order", [1, -1])
@pytest.mark.parametrize("case", RIGHT)
def test_same_function_joins_without_a_warning(case, order, folder, tmp_path, caplog):
    first, second = RIGHT[case](folder)[::order]
    join(move_weights(first), tmp_path)
    join(move_weights(second), tmp_path)
    assert "differs" not in caplog.text


@pytest.mark.parametrize("model_type", SHARED_MODEL_TYPES)
def test_tolerance_separates_rounding_from_another_rope_base(model_type, tmp_path):
    folder = save_base(tmp_path, model_type, num_hidden_layers=12, vocab_size=20_000, hidden_size=32, head_dim=8)
    gap = measure_gap(load_torch(folder).bfloat16(), load_mlx(folder))
    assert gap.median < gap.tolerance / 3 and gap.tolerance < MAX_TOLERANCE
    wrong = measure_gap(load_torch(folder), load_mlx(folder, rope_theta=100.0))
    assert wrong.median > wrong.tolerance


def test_logits_show_the_scale_of_a_new_adapter(folder):
    gap = measure_gap(add_peft(load_torch(folder)), add_mlx(load_mlx(folder), scale=4.0))
    assert gap.median > 2 * gap.tolerance


def test_rope_scaling_that_mlx_lm_has_not_read_is_refused(tmp_path):
    rope = LLAMA_3 | {"rope_theta": 5e5}
    folder = save_base(tmp_path / "base", rope_parameters=rope, max_position_embeddings=65536)
    join(load_torch(folder), tmp_path / "run")
    with pytest.raises(gm.RunMismatch, match="rope_scaling"):
        join(load_mlx(folder, rope_parameters=None, rope_scaling=None), tmp_path / "run")
    join(load_mlx(folder, rope_scaling=LLAMA_3), tmp_path / "run")


def test_adapter_on_a_tied_embedding_is_refused(tmp_path):
    folder = save_base(tmp_path / "base", tie_word_embeddings=True)
    join(add_peft(load_torch(folder), target_modules=["embed_tokens"]), tmp_path / "run")
    with pytest.raises(gm.RunMismatch, match="also the head"):
        join(add_mlx(load_mlx(folder), keys=["model.embed_tokens"]), tmp_path / "run")


def test_refusal_can_be_overruled(folder, tmp_path, monkeypatch, caplog):
    join(load_torch(folder), tmp_path)
    monkeypatch.setenv("GRADIENTMAIL_JOIN_ANYWAY", "1")
    join(load_mlx(folder, rope_theta=1e5), tmp_path)
    assert "RoPE base" in caplog.text


def test_resumed_node_is_refused_only_by_the_other_framework(folder, tmp_path, caplog):
    with gm.Session(load_torch(folder), mailbox=tmp_path, node="a", callbacks=()) as session:
        state = session.state_dict()

    def resume(model):
        session = gm.Session(model, mailbox=tmp_path, node="a", callbacks=())
        session.load_state_dict(state)
        session.join().close()

    resume(with_gelu(load_torch(folder)))
    assert "activation function" in caplog.text
    with pytest.raises(gm.RunMismatch, match="RoPE base"):
        resume(load_mlx(folder, rope_theta=1e5))


def load_quantized(folder, **options):
    model = load_mlx(folder)
    nn.quantize(model, **({"group_size": 32} | options))
    return add_mlx(model)


@pytest.mark.parametrize("order", [1, -1])
@pytest.mark.parametrize("other", ["peft", "mlx", {"bits": 8}, {"mode": "mxfp4"}], ids=str)
def test_unequal_quantized_bases_are_refused(other, order, folder, tmp_path):
    whole = {"peft": lambda: add_peft(load_torch(folder)), "mlx": lambda: add_mlx(load_mlx(folder))}
    models = [load_quantized(folder), whole[other]() if isinstance(other, str) else load_quantized(folder, **other)]
    first, second = models[::order]
    join(first, tmp_path)
    with pytest.raises(gm.RunMismatch, match="Quantized bases must be exactly equal"):
        join(second, tmp_path)


def test_equal_quantized_bases_join(folder, tmp_path, caplog):
    join(load_quantized(folder), tmp_path)
    join(load_quantized(folder), tmp_path)
    assert "differs" not in caplog.text


@pytest.mark.parametrize(
    "damage",
    [
        None,
        [],
        {"logits": []},
        {"logits": [[]] * 64},
        {"logits": [[1.0], [1.0, 2.0]] * 32},
        {"logits": [[1.0]] * 64},
        {"logits": [[float("nan")] * 32] * 64},
        {"logits": [[10**400] * 32] * 64},
        {"tokens": [1] * 64},
        {"tokens": [[]] * 64},
        {"rounding": -1},
        {"rounding": "0.1"},
        {"rounding": 1e20},
    ],
    ids=range(13),
)
def test_missing_or_damaged_output_warns_only_the_other_framework(damage, folder, tmp_path, caplog):
    join(load_torch(folder), tmp_path)
    (path,) = (tmp_path / "descriptions").glob("*.json")
    fields = json.loads(path.read_text())
    path.write_text(json.dumps(fields | {"output": fields["output"] | damage if damage else damage}))
    join(load_torch(folder), tmp_path)
    assert "differs" not in caplog.text
    join(load_mlx(folder), tmp_path)
    assert NOT_COMPARED in caplog.text


def test_other_models_warn_only_the_other_framework(tmp_path, caplog):
    join(torch.nn.Linear(2, 2), tmp_path)
    join(torch.nn.Linear(2, 2), tmp_path)
    assert "differs" not in caplog.text
    join(nn.Linear(2, 2), tmp_path)
    assert NOT_COMPARED in caplog.text


def test_mlx_model_is_untouched(folder):
    model = add_mlx(load_mlx(folder), dropout=0.5).train()
    arrays, random_state = dict(tree_flatten(model.parameters())), mx.random.state[0].tolist()
    assert adapt_model(model).probed_output is not None
    assert all(array is arrays[name] for name, array in tree_flatten(model.parameters()))
    assert all(part.training for part in model.modules()) and mx.random.state[0].tolist() == random_state


def test_models_from_scratch_need_no_equal_seeds(folder, tmp_path):
    config = transformers.AutoConfig.from_pretrained(folder)
    join(transformers.AutoModelForCausalLM.from_config(config), tmp_path)
    join(load_mlx(folder), tmp_path)
    with pytest.raises(gm.RunMismatch, match="RoPE base"):
        join(load_mlx(folder, rope_theta=1e5), tmp_path)
