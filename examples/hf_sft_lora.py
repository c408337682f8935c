# %% [markdown]
# # TRL with LoRA
#
# This fine-tunes a model on several machines. Only the LoRA adapters are exchanged, so a merge of a model with billions
# of parameters takes seconds, even over a home connection.
#
# Start it with the name of a machine that you reach with ssh:
#
# ```bash
# python examples/hf_sft_lora.py gpu-2
# ```
#
# If you have no second machine, start this in two terminals of one computer instead:
#
# ```bash
# gradientmail run /tmp/my-run -- python examples/hf_sft_lora.py
# ```
#
# This training is too short to finish sooner on two machines. It even has to wait for the second one, with
# `min_nodes=2`, which your own script does not need.

# %%
import sys
import tempfile

import torch
from datasets import Dataset
from peft import LoraConfig
from tokenizers import Tokenizer, decoders, models, pre_tokenizers
from transformers import LlamaConfig, LlamaForCausalLM, PreTrainedTokenizerFast
from trl import SFTConfig, SFTTrainer

from gradientmail_hf import GradientMailCallback

# %% [markdown]
# ## The base model
#
# The frozen parameters must be the same on all machines. Usually, you load a pretrained model:
#
# ```python
# model = AutoModelForCausalLM.from_pretrained("meta-llama/Llama-3.2-1B")
# ```
#
# Here, a tiny Llama with random weights takes its place, so that nothing has to be downloaded. A fixed seed makes it
# the same everywhere.

# %%
words = ["<pad>", "</s>", *sorted(pre_tokenizers.ByteLevel.alphabet())]
byte_level = Tokenizer(models.BPE(vocab={word: number for number, word in enumerate(words)}, merges=[]))
byte_level.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
byte_level.decoder = decoders.ByteLevel()
tokenizer = PreTrainedTokenizerFast(tokenizer_object=byte_level, pad_token="<pad>", eos_token="</s>")

torch.manual_seed(0)
sizes = {"hidden_size": 32, "intermediate_size": 64, "num_hidden_layers": 2, "num_attention_heads": 4}
model = LlamaForCausalLM(LlamaConfig(vocab_size=len(words), **sizes))

# %% [markdown]
# ## Train
#
# `on=` names the other machines, here those on the command line. They get this script, and share its 80 steps.

# %%
sums = [(a, b) for a in range(20) for b in range(20)]
trainer = SFTTrainer(
    model=model,
    args=SFTConfig(
        tempfile.mkdtemp(),
        max_steps=80,
        per_device_train_batch_size=8,
        learning_rate=1e-2,
        logging_steps=10,
        save_strategy="no",
        bf16=False,
        report_to=[],
    ),
    train_dataset=Dataset.from_list([{"prompt": f"{a} + {b} =", "completion": f" {a + b}"} for a, b in sums]),
    processing_class=tokenizer,
    peft_config=LoraConfig(r=8, lora_alpha=16, target_modules=["q_proj", "v_proj"]),
    callbacks=[GradientMailCallback(on=sys.argv[1:] or None, min_nodes=2)],
)
trainer.train()

# %% [markdown]
# After `train`, the adapters are the merged ones. The guide for [Hugging Face](../docs/huggingface.md)
# covers checkpoints, the Hub and GRPO.
