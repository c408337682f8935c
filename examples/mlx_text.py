# %% [markdown]
# # MLX
#
# This trains a small Llama from scratch with mlx-lm, on a Mac or on Linux. A Hugging Face `Trainer` with the same
# model, rows, batch size and steps [can take part](../docs/mlx.md#with-pytorch-machines).
#
# Start it with the name of a machine that you reach with ssh:
#
# ```bash
# python examples/mlx_text.py mac-2
# ```
#
# If you have no second machine, start this in two terminals of one computer instead:
#
# ```bash
# gradientmail run /tmp/my-run -- python examples/mlx_text.py
# ```
#
# This training is too short to finish sooner on two machines. It even has to wait for the second one, with
# `min_nodes=2`, which your own script does not need.

# %%
import sys
import tempfile
from pathlib import Path

import mlx.optimizers as optim
import mlx_lm
from mlx_lm.models import llama
from mlx_lm.tuner import TrainingArgs

from gradientmail_mlx import train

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
# `gradientmail_mlx.train` takes the arguments of mlx-lm's own `train`. `on=` names the other machines, here those on
# the command line.

# %%
args = TrainingArgs(batch_size=16, iters=120, val_batches=4, adapter_file=f"{tempfile.mkdtemp()}/model.safetensors")
train(
    model,
    optim.AdamW(learning_rate=3e-3),
    rows[64:],
    rows[:64],
    args=args,
    on=sys.argv[1:] or None,
    min_nodes=2,
)

# %% [markdown]
# After `train`, the model and the adapter file hold the merged parameters. [MLX](../docs/mlx.md)
# describes the callback for mlx-lm's own `train`, and the command line.
