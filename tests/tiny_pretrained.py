"""A folder that stands in for a pretrained language model, so that tests download nothing."""

from pathlib import Path

import torch
from tokenizers import Tokenizer, models
from transformers import GPT2Config, GPT2LMHeadModel, PreTrainedTokenizerFast


def save_tiny_model(folder: Path) -> str:
    """Save a GPT-2 with one layer, whose tokens are ASCII characters, and return its path."""
    torch.manual_seed(0)
    sizes = {"vocab_size": 128, "n_embd": 16, "n_layer": 1, "n_head": 1, "bos_token_id": 0, "eos_token_id": 0}
    GPT2LMHeadModel(GPT2Config.from_dict(sizes)).save_pretrained(folder)  # type: ignore[no-untyped-call]
    characters = Tokenizer(models.BPE({chr(code): code for code in range(128)}, []))
    PreTrainedTokenizerFast(tokenizer_object=characters, eos_token="\0").save_pretrained(folder)  # type: ignore[no-untyped-call]
    return str(folder)
