# %% [markdown]
# # MLX
#
# This trains a small Llama from scratch with mlx-lm, on a Mac or on Linux. A Hugging Face `Trainer` with the same
# model, rows, batch size and steps [can take part](../mlx.md#with-pytorch-machines).
#
# Try it with two terminals on one computer. Start this in both:
#
# ```bash
# python examples/mlx_text.py /tmp/my-run
# ```
#
# On two machines, use a bucket instead, such as `s3://my-bucket/run-1`. This training is so short that it waits for the
# second machine (`min_nodes=2`). Usually, machines start and join whenever they are ready.

# %%
import sys
import tempfile
from pathlib import Path

import mlx.optimizers as optim
import mlx_lm
from mlx_lm.models import llama
from mlx_lm.tuner import TrainingArgs

from gradientmail_mlx import train

mailbox = sys.argv[1]

# %% [markdown]
# ## A model and its data
#
# The model learns the source code of mlx-lm, with one token for each byte. The 0 in each row means that it has no
# prompt.

# %%
text = b"".join(path.read_bytes() for path in sorted(Path(mlx_lm.__file__).parent.glob("*.py")))
rows = [(list(text[at : at + 32]), 0) for at in range(0, len(text) - 32, 32)]

sizes = {"hidden_size": 48, "intermediate_size": 96, "num_hidden_layers": 2, "num_attention_heads": 4}
sizes |= {"vocab_size": 256, "rms_norm_eps": 1e-5, "tie_word_embeddings": True}  # LlamaConfig(**sizes) is the same
model = llama.Model(llama.ModelArgs(model_type="llama", **sizes))

# %% [markdown]
# ## Train
#
# `gradientmail_mlx.train` takes the arguments of mlx-lm's own `train`, and the mailbox.

# %%
args = TrainingArgs(batch_size=16, iters=120, val_batches=4, adapter_file=f"{tempfile.mkdtemp()}/model.safetensors")
train(
    model,
    optim.AdamW(learning_rate=3e-3),
    rows[64:],
    rows[:64],
    args=args,
    mailbox=mailbox,
    split_work=True,
    min_nodes=2,
)

# %% [markdown]
# After `train`, the model and the adapter file hold the merged parameters. [MLX](../mlx.md) describes the callback for
# mlx-lm's own `train`, and the command line.
