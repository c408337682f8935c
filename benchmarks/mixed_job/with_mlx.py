"""Trains the task with mlx-lm's own ``train``, and scores an adapter with mlx-lm."""

import tempfile
from pathlib import Path
from typing import Any

import mlx.core as mx
import mlx_lm
import numpy as np
from mlx import optimizers
from mlx_lm.tuner.trainer import TrainingArgs, evaluate, train
from mlx_lm.tuner.utils import linear_to_lora_layers

from benchmarks.mixed_job import task
from gradientmail_mlx import GradientMailCallback


def share_job(data: Path, seed: int, mailbox: Path) -> int:
    """Take part in the job, and return this node's steps."""
    mx.random.seed(seed)
    np.random.seed(seed)
    model = _load(None)
    model.freeze()
    keys = [f"self_attn.{name}" for name in task.MODULES]
    lora = {"rank": task.RANK, "scale": task.ALPHA / task.RANK, "dropout": 0.0, "keys": keys}
    linear_to_lora_layers(model, len(model.layers), lora)
    schedule = optimizers.linear_schedule(task.RATE, 0.0, task.STEPS)
    optimizer = optimizers.AdamW(schedule, weight_decay=0.0, bias_correction=True)
    rows = [(row, 0) for row in task.read_training_rows(data)]
    batches = []

    def count_tokens(batch: tuple[mx.array, ...]) -> int:
        batches.append(batch)
        return int(batch[0].size)

    callback = GradientMailCallback(mailbox=mailbox, min_nodes=2, tokens=count_tokens)
    with tempfile.TemporaryDirectory() as folder:
        file = f"{folder}/adapters.safetensors"
        args = TrainingArgs(batch_size=task.BATCH, iters=task.STEPS, max_seq_length=task.ROW_TOKENS, adapter_file=file)
        train(model, optimizer, rows, args=args, training_callback=callback)
    return len(batches)


def score_adapter(data: Path, adapter: Path | None) -> float:
    """Return the held-out loss of an exported ``adapter``, or of the pretrained model."""
    rows = [(row, 0) for row in task.read_held_out_rows(data)]
    return float(evaluate(_load(adapter), rows, batch_size=8, num_batches=-1, max_seq_length=task.ROW_TOKENS))


def _load(adapter: Path | None) -> Any:
    model = mlx_lm.load(task.MODEL, adapter_path=None if adapter is None else str(adapter))[0]
    model.set_dtype(mx.float32)
    return model
