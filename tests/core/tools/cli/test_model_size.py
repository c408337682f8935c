import json

import numpy as np
import pytest
from safetensors.numpy import save_file

from gradientmail_core.tools.cli.model_size import ModelSize, count_parameters, find_model_size

LLAMA = {
    "hidden_size": 2048, "num_hidden_layers": 16, "num_attention_heads": 32, "num_key_value_heads": 8, "head_dim": 64,
    "intermediate_size": 8192, "vocab_size": 128256, "tie_word_embeddings": True, "hidden_act": "silu",
}  # fmt: skip
GPT2 = {"n_embd": 768, "n_layer": 12, "n_head": 12, "vocab_size": 50257, "n_positions": 1024}
MIXTRAL = {
    "hidden_size": 4096, "num_hidden_layers": 32, "num_attention_heads": 32, "num_key_value_heads": 8,
    "intermediate_size": 14336, "vocab_size": 32000, "num_local_experts": 8, "hidden_act": "silu",
}  # fmt: skip
MINI_LM = {
    "hidden_size": 384, "num_hidden_layers": 6, "num_attention_heads": 12, "intermediate_size": 1536,
    "vocab_size": 30522, "max_position_embeddings": 512, "hidden_act": "gelu",
}  # fmt: skip
DISTILBERT = {
    "dim": 768, "n_layers": 6, "n_heads": 12, "hidden_dim": 3072, "vocab_size": 30522, "max_position_embeddings": 512,
}  # fmt: skip
WHISPER = {
    "d_model": 384, "encoder_layers": 4, "decoder_layers": 4, "encoder_attention_heads": 6, "vocab_size": 51865,
    "decoder_attention_heads": 6, "encoder_ffn_dim": 1536, "decoder_ffn_dim": 1536, "is_encoder_decoder": True,
}  # fmt: skip


def save_config(folder, config, encoding="utf-8"):
    path = folder / "config.json"
    path.write_text(json.dumps(config), encoding)
    return path


@pytest.mark.parametrize(
    ("config", "kind", "architecture", "count"),
    [
        (MINI_LM, "bert", "BertModel", 22_713_216),
        (WHISPER, "whisper", "WhisperForConditionalGeneration", 37_760_640),
        (DISTILBERT, "distilbert", "DistilBertForMaskedLM", 66_985_530),
        (LLAMA, "llama", "LlamaForCausalLM", 1_235_814_400),
    ],
)
def test_transformers_counts_exactly(config, kind, architecture, count, tmp_path):
    path = save_config(tmp_path, {**config, "model_type": kind, "architectures": [architecture]})
    assert count_parameters(path) == ModelSize(count)
    assert not count_parameters(tmp_path).guessed_from


@pytest.mark.parametrize(
    ("config", "published", "tolerance"),
    [
        (LLAMA, 1.236e9, 0.01),
        (GPT2, 124.4e6, 0.01),
        (MIXTRAL, 46.7e9, 0.01),
        (MINI_LM, 22.7e6, 0.01),
        (DISTILBERT, 66.4e6, 0.01),
        (WHISPER, 37.8e6, 0.05),
    ],
)
def test_guess_is_close_and_says_so(config, published, tolerance, tmp_path):
    size = count_parameters(save_config(tmp_path, config))
    assert size.parameters == pytest.approx(published, rel=tolerance)
    assert size.guessed_from == "the sizes in config.json"


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_configuration_from_a_windows_editor(encoding, tmp_path):
    assert count_parameters(save_config(tmp_path, GPT2, encoding)) == count_parameters(save_config(tmp_path, GPT2))


def test_saved_weights_of_an_unknown_model_are_counted(tmp_path):
    def zeros(*shape):
        return np.zeros(shape, np.float16)

    save_config(tmp_path, {**GPT2, "model_type": "of_my_own", "tie_word_embeddings": True})
    buffers = {"h.attn.bias": zeros(1, 1, 8, 8), "ids": np.arange(9), "lm_head.weight": zeros(10, 4)}
    save_file({"wte.weight": zeros(10, 4), **buffers}, tmp_path / "model-00001-of-00002.safetensors", {"format": "pt"})
    assert count_parameters(tmp_path).guessed_from, "a shard is missing"
    save_file({"h.fc.bias": zeros(7)}, tmp_path / "model-00002-of-00002.safetensors")
    assert count_parameters(tmp_path) == ModelSize(47)
    (tmp_path / "model.safetensors").write_text("a pointer of Git LFS")
    assert count_parameters(tmp_path).guessed_from
    save_file({"lora_A.weight": zeros(2, 4)}, tmp_path / "adapter_model.safetensors")
    assert count_parameters(tmp_path) == ModelSize(8, is_whole_model=False)


def test_size_in_a_name_is_a_guess():
    assert find_model_size(None, "Qwen/Qwen2.5-1.5B", None) == ModelSize(1_500_000_000, "the name")
