"""Fine-tunes the folder ``model`` with one of the plugins: ``python train.py TRAINER [OPTION=JSON ...]``.

It sets no seed, and splits its data at random. Each process notes the rows that it trains in ``trained.txt``.
"""

import json
import os
import random
import sys
import traceback

import torch

import gradientmail_core as gm

TRAINER = sys.argv[1]
OPTIONS = {name: json.loads(value) for name, value in (word.split("=") for word in sys.argv[2:] if "=" in word)}
ON = {"on": gm.Hosts("gpu-2", python=sys.prefix), "min_nodes": 2} | OPTIONS.get("run", {})
ROWS = [[first, 1, 2, 3, 4, 5] for first in random.sample(range(1, 128), 48)]


def note(batch):
    is_trial = any(frame.filename.endswith("torch_trial.py") for frame in traceback.extract_stack())
    with open(os.devnull if is_trial else "trained.txt", "a") as notes:
        notes.write("".join(f"{row[0]}\n" for row in batch.tolist()))
    return len(batch)


def train_hf():
    from transformers import AutoModelForCausalLM, Trainer, TrainingArguments

    from gradientmail_hf import GradientMailCallback

    model = AutoModelForCausalLM.from_pretrained("model")
    args = TrainingArguments("out", num_train_epochs=1, per_device_train_batch_size=2, use_cpu=True, save_strategy="no")
    callback = GradientMailCallback(**ON, tokens=lambda batch: note(batch["input_ids"]))
    data = [{"input_ids": row, "labels": row} for row in ROWS]
    trainer = Trainer(model, args, train_dataset=data, callbacks=[callback])
    trainer.train()
    trainer.save_model("out")


def train_lightning():
    import lightning
    from lightning_module import Module

    import gradientmail_lightning

    if "start_method" in OPTIONS:
        strategy = gradientmail_lightning.GradientMailDDPStrategy(**ON, start_method=OPTIONS["start_method"])
    else:
        strategy = gradientmail_lightning.GradientMailStrategy(**ON)
    devices = 2 if "start_method" in OPTIONS else 1
    trainer = lightning.Trainer(strategy=strategy, accelerator="cpu", devices=devices, max_epochs=1, logger=False)
    module = Module()
    trainer.fit(module, torch.utils.data.DataLoader(torch.tensor(ROWS), 2, shuffle=True, **OPTIONS.get("loader", {})))
    if trainer.is_global_zero:
        module.model.save_pretrained("out")


def train_mlx():
    from pathlib import Path

    import mlx.optimizers
    from mlx_lm.tuner import TrainingArgs
    from mlx_lm.utils import load_model

    import gradientmail_mlx

    model, _ = load_model(Path("model"))
    Path("out").mkdir(exist_ok=True)
    args = TrainingArgs(batch_size=2, iters=24, adapter_file="out/model.safetensors")
    data = [(row, 0) for row in ROWS]
    gradientmail_mlx.train(model, mlx.optimizers.Adam(1e-3), data, args=args, **ON, tokens=lambda batch: note(batch[0]))


if __name__ == "__main__":
    globals()[f"train_{TRAINER}"]()
