"""One tiny model on disk, as transformers with PEFT loads it, and as mlx-lm does."""

import json
from pathlib import Path

import mlx.core as mx
import numpy as np
import peft
import torch
import transformers
from mlx.utils import tree_map
from mlx_lm.tuner.utils import linear_to_lora_layers
from mlx_lm.utils import load_model

import gradientmail_core as gm

SIZES = {
    "vocab_size": 48,
    "hidden_size": 64,
    "intermediate_size": 96,
    "num_hidden_layers": 3,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "head_dim": 16,
    "initializer_range": 0.1,
    "pad_token_id": 0,
    "bos_token_id": 1,
    "eos_token_id": 2,
}
KEYS = ["self_attn.q_proj", "self_attn.v_proj", "mlp.down_proj"]
TOKENS = np.random.default_rng(0).integers(3, 48, (2, 12))


def save_base(folder, model_type="llama", **changes):
    """Write a model that both libraries read alike."""
    config = transformers.AutoConfig.for_model(model_type, **(SIZES | changes))
    torch.manual_seed(0)
    transformers.AutoModelForCausalLM.from_config(config).save_pretrained(folder)
    stored = json.loads(Path(folder, "config.json").read_text())
    rope = stored.get("rope_parameters") or {}
    for_mlx = {name: rope[name] for name in ("rope_theta", "partial_rotary_factor") if name in rope}
    Path(folder, "config.json").write_text(json.dumps(stored | for_mlx))
    return Path(folder)


def load_torch(folder, **options):
    return transformers.AutoModelForCausalLM.from_pretrained(folder, **options)


def load_mlx(folder, **changes):
    return load_model(Path(folder), model_config=changes)[0]


def add_peft(model, **options):
    options = {"r": 4, "lora_alpha": 8, "target_modules": [key.rpartition(".")[2] for key in KEYS]} | options
    return peft.get_peft_model(model, peft.LoraConfig(task_type="CAUSAL_LM", **options))


def add_mlx(model, *, layers=-1, dora=False, **options):
    model.freeze()
    linear_to_lora_layers(model, layers, {"rank": 4, "scale": 2.0, "dropout": 0.0, "keys": KEYS} | options, dora)
    return model


def move_weights(model):
    """Change all trained tensors, as a training would."""
    if isinstance(model, torch.nn.Module):
        for parameter in model.parameters():
            parameter.data += 0.05 * torch.randn_like(parameter) if parameter.requires_grad else 0
    else:
        moved = tree_map(lambda array: array + 0.05 * mx.random.normal(array.shape), model.trainable_parameters())
        model.update(moved)
    return model


def compute_logits(model):
    if isinstance(model, torch.nn.Module):
        return model.eval()(torch.from_numpy(TOKENS)).logits.detach().float().numpy()
    model.eval()
    return np.array(model(mx.array(TOKENS)).astype(mx.float32))


def assert_same_logits(first, second):
    # For some models, one library approximates GELU.
    np.testing.assert_allclose(compute_logits(first), compute_logits(second), atol=2e-3)


def join(model, mailbox, **options):
    """Create the run or join it, and leave it again."""
    gm.Session(model, mailbox=mailbox, callbacks=(), **options).join().close()
    return model
