"""A generated script for mlx-lm."""

import os

import mlx.core as mx
import numpy as np
from mlx import nn, optimizers
from mlx_lm.tuner import trainer
from mlx_lm.tuner.callbacks import TrainingCallback


def train(script, out, seed):
    mx.random.seed(seed + script.base_model)
    np.random.seed(seed + script.dataset)
    model = nn.Sequential(nn.Embedding(16, 8), nn.Dropout(0.1 if script.is_noisy else 0), nn.Linear(8, 16))
    model.apply(lambda weight: weight * script.tuning)
    rows = [(row, 0) for row in np.random.randint(8, size=(script.samples + 4, 8)).tolist()]
    rate = {
        "constant": script.rate,
        "linear": optimizers.linear_schedule(script.rate, 0.001, script.steps),
        "cosine": optimizers.cosine_decay(script.rate, script.steps),
    }[script.schedule]

    class KeepBest(TrainingCallback):
        lowest = float("inf")

        def on_val_loss_report(self, report):
            if report["val_loss"] < self.lowest:
                self.lowest = report["val_loss"]
                model.save_weights(f"{out}/best.safetensors")

    os.makedirs(out, exist_ok=True)
    args = trainer.TrainingArgs(
        batch_size=script.batch_size,
        iters=script.steps * script.accumulate,
        grad_accumulation_steps=script.accumulate,
        steps_per_eval=(script.evaluate or script.steps) * script.accumulate,
        steps_per_save=(script.save or script.steps + 1) * script.accumulate,
        adapter_file=f"{out}/adapters.safetensors",
    )
    optimizer, held_out = getattr(optimizers, script.optimizer)(rate), rows[:4] if script.evaluate else None
    callback = KeepBest() if "own_best" in script.features else None
    trainer.train(model, optimizer, rows[4:], held_out, args, training_callback=callback)
