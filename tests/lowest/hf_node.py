"""A node with the Hugging Face Trainer that needs nothing but the extra ``hf``. A variable names its mailbox."""

import os
from pathlib import Path

import torch
from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainingArguments

from gradientmail_core.session.admin.download import download_model
from gradientmail_hf import GradientMailCallback
from gradientmail_hf.export import export

sizes = {"hidden_size": 48, "intermediate_size": 96, "num_hidden_layers": 2, "num_attention_heads": 4}
config = LlamaConfig.from_dict({"vocab_size": 256, "tie_word_embeddings": True, **sizes})
rows = [{"input_ids": row, "labels": row} for row in torch.arange(32 * 2000).view(-1, 32) % 251]
folder = Path(f"node-{torch.seed()}")
arguments = TrainingArguments(str(folder), max_steps=60, save_steps=30, learning_rate=3e-3, report_to=[])
callback = GradientMailCallback(split_work=False, min_nodes=2)
Trainer(LlamaForCausalLM(config), arguments, train_dataset=rows, callbacks=[callback]).train()

export(download_model(os.environ["GRADIENTMAIL_MAILBOX"]), folder / "exported", next(folder.glob("checkpoint-*")))
assert (folder / "exported" / "model.safetensors").exists()
