# %% [markdown]
# # Hugging Face Trainer
#
# This trains a small Llama from scratch on the source code of Python's standard library. The callback is the only
# difference to training on one machine.
#
# Start it with the name of a machine that you reach with ssh:
#
# ```bash
# python examples/hf_text.py gpu-2
# ```
#
# If you have no second machine, start this in two terminals of one computer instead:
#
# ```bash
# gradientmail run /tmp/my-run -- python examples/hf_text.py
# ```
#
# This training is too short to finish sooner on two machines. It even has to wait for the second one, with
# `min_nodes=2`, which your own script does not need.

# %%
import os
import sys
import tempfile
from pathlib import Path

from datasets import Dataset
from tokenizers import Tokenizer, decoders, models, pre_tokenizers
from transformers import (
    DataCollatorForLanguageModeling,
    LlamaConfig,
    LlamaForCausalLM,
    PreTrainedTokenizerFast,
    Trainer,
    TrainingArguments,
)

from gradientmail_hf import GradientMailCallback

# %% [markdown]
# ## A tokenizer, a dataset and a model
#
# Each byte is a token, so nothing has to be downloaded.

# %%
words = ["<pad>", "</s>", *sorted(pre_tokenizers.ByteLevel.alphabet())]
byte_level = Tokenizer(models.BPE(vocab={word: number for number, word in enumerate(words)}, merges=[]))
byte_level.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
byte_level.decoder = decoders.ByteLevel()
tokenizer = PreTrainedTokenizerFast(tokenizer_object=byte_level, pad_token="<pad>", eos_token="</s>")

text = "".join(path.read_text("utf-8", "replace") for path in sorted(Path(os.__file__).parent.glob("[a-d]*.py")))
tokens = tokenizer(text)["input_ids"]
dataset = Dataset.from_dict({"input_ids": [tokens[at : at + 32] for at in range(0, len(tokens) - 32, 32)]})

sizes = {"hidden_size": 48, "intermediate_size": 96, "num_hidden_layers": 2, "num_attention_heads": 4}
model = LlamaForCausalLM(LlamaConfig(vocab_size=len(tokenizer), tie_word_embeddings=True, **sizes))

# %% [markdown]
# ## Train
#
# `on=` names the other machines, here those on the command line. They get this script, and share its 120 steps.

# %%
trainer = Trainer(
    model=model,
    args=TrainingArguments(
        tempfile.mkdtemp(),
        max_steps=120,
        per_device_train_batch_size=16,
        learning_rate=3e-3,
        logging_steps=20,
        save_strategy="no",
        report_to=[],
    ),
    train_dataset=dataset,
    data_collator=DataCollatorForLanguageModeling(tokenizer, mlm=False),
    callbacks=[GradientMailCallback(on=sys.argv[1:] or None, min_nodes=2)],
)
trainer.train()

# %% [markdown]
# After `train`, the model holds the merged parameters. `save_pretrained` and `push_to_hub` work as always. If a
# machine has several GPUs, start the script with `torchrun`.
# The guide for [Hugging Face](../docs/huggingface.md) covers LoRA, checkpoints and the Hub.
