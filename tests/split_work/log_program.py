"""Trains on one machine of a job, and writes what it has logged: ``log_program.py TRAINER NAME``.

The machines ``a`` and ``b`` begin together, ``b`` is preempted, and ``late`` joins afterwards. ``stock`` has no run.
"""

import json
import os
import signal
import sys
import time
from pathlib import Path
from types import ModuleType, SimpleNamespace

import torch

STEPS = 40
trainer_name, name = sys.argv[1:]
options = {"mailbox": "run", "split_work": True, "node": name, "min_nodes": 2 if name in "ab" else 1}
own_steps = 0


def pace():
    global own_steps
    own_steps += 1
    if name == "late":
        Path("late-has-trained").touch()
    if name == "b" and own_steps == 6 and not os.environ.get("RANK"):
        os.kill(os.getpid(), signal.SIGTERM)
    if name != "stock":
        leaves_steps = name == "a" and own_steps > 6 and not Path("late-has-trained").exists()
        time.sleep(1.0 if leaves_steps else 0.15)


def make_client(run):
    """The part of MLflow that names the run."""
    client = ModuleType("mlflow")
    client.active_run = lambda: SimpleNamespace(info=SimpleNamespace(run_id=run))
    return client


def append(run, step, values):
    with open(f"{run}.jsonl", "a") as file:
        file.write(json.dumps({**values, "step": step}) + "\n")


def train_trl():
    from datasets import Dataset
    from tokenizers import Tokenizer, models
    from transformers import PreTrainedTokenizerFast, TrainerCallback
    from trl import SFTConfig, SFTTrainer

    from gradientmail_hf import GradientMailCallback
    from tests.hf.nodes import llama

    class Tracker(TrainerCallback):
        def __init__(self, run, client):
            self.run = run
            self.client = client

        def on_log(self, args, state, control, logs, **_):
            if state.is_world_process_zero:
                append(self.run, state.global_step, logs)

    class PacedTrainer(SFTTrainer):
        rows = 0

        def training_step(self, model, inputs, *args):
            pace()
            self.rows += len(inputs["input_ids"])
            return super().training_step(model, inputs, *args)

    words = Tokenizer(models.WordLevel({f"w{number}": number for number in range(16)}, unk_token="w0"))
    tokenizer = PreTrainedTokenizerFast(tokenizer_object=words, pad_token="w0", eos_token="w1")
    rows = [{"input_ids": [2 + (start + step) % 14 for step in range(4 + start % 7)]} for start in range(STEPS)]
    args = SFTConfig(
        name,
        num_train_epochs=2,
        per_device_train_batch_size=2 // int(os.environ.get("WORLD_SIZE", 1)),
        learning_rate=1e-3,
        logging_steps=2,
        eval_strategy="steps",
        eval_steps=20,
        save_steps=STEPS,
        include_num_input_tokens_seen="non_padding",
        gradient_checkpointing=False,
        use_cpu=True,
        bf16=False,
        disable_tqdm=True,
        report_to=[],
    )
    callbacks = [Tracker(name, None)]
    if name != "stock":
        callbacks += [Tracker("shared", make_client("shared")), GradientMailCallback(**options)]
    data = Dataset.from_list(rows)
    torch.manual_seed(0)
    trainer = PacedTrainer(
        llama(vocab_size=16),
        args,
        train_dataset=data,
        eval_dataset=data.select(range(2)),
        processing_class=tokenizer,
        callbacks=callbacks,
    )
    result = trainer.train()
    Path(f"{name}.json").write_text(json.dumps({**result.metrics, "returned_loss": result.training_loss}))


def train_lightning():
    import lightning
    from lightning.pytorch.loggers.logger import DummyLogger

    from gradientmail_lightning import GradientMailStrategy

    class Tracker(DummyLogger):
        def __init__(self, run, client):
            super().__init__()
            self.run = run
            self._experiment = client

        def log_metrics(self, metrics, step):
            append(self.run, step, metrics)

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.layer = torch.nn.Linear(1, 1)

        def training_step(self, batch, index):
            pace()
            self.log("value", batch.mean(), on_step=True, on_epoch=True)
            self.last_loss = self.layer(batch).square().mean()
            return self.last_loss

        def validation_step(self, batch, index):
            self.log("score", self.layer(batch).square().mean())

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.01)

    torch.manual_seed(0)
    loader = torch.utils.data.DataLoader(torch.rand(STEPS, 1), 2)
    trainer = lightning.Trainer(
        strategy="auto" if name == "stock" else GradientMailStrategy(**options),
        logger=[Tracker(name, None), *([] if name == "stock" else [Tracker("shared", make_client("shared"))])],
        accelerator="cpu",
        max_epochs=2,
        log_every_n_steps=1,
        enable_checkpointing=False,
        enable_progress_bar=False,
    )
    trainer.fit(Module(), loader, loader)


def train_mlx():
    import mlx.core as mx
    from mlx import nn, optimizers
    from mlx_lm.tuner import trainer
    from mlx_lm.tuner.callbacks import TrainingCallback

    import gradientmail_mlx

    class Tracker(TrainingCallback):
        def on_train_loss_report(self, report):
            append(name, report["iteration"], report)

    def compute_loss(model, batch, lengths):
        pace()
        return (model.weight - 1).square().sum(), lengths[:, 1].sum()

    mx.disable_compile()
    trainer.TrainUI.report_train = lambda _, step, loss, speed, tokens: append(
        f"{name}-console", step, {"loss": loss, "tokens": tokens}
    )
    model = nn.Module()
    model.weight = mx.zeros(4)
    data = [([1] * 5, 0)] * STEPS
    args = trainer.TrainingArgs(batch_size=2, iters=STEPS, steps_per_report=2, adapter_file=f"{name}.safetensors")
    arguments = (model, optimizers.SGD(0.01), data, None, args, compute_loss, trainer.iterate_batches, Tracker())
    if name == "stock":
        trainer.train(*arguments)
    else:
        gradientmail_mlx.train(*arguments, **options)


{"trl": train_trl, "lightning": train_lightning, "mlx": train_mlx}[trainer_name]()
