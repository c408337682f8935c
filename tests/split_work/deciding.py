"""A training that decides by its evaluations, with each plugin: ``python -m tests.split_work.deciding ...``.

An evaluation has two metrics. Its ``sum`` of the weights identifies the model. Its ``loss`` is lowest at
``best_step``, so the right decisions don't depend on the timing of the merges.
"""

import json
import os
import signal
import sys
import time
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import torch
from torch.optim.lr_scheduler import ReduceLROnPlateau
from torch.utils.data import DataLoader

from gradientmail_core import Session
from tests.device import DEVICE, IS_CPU
from tests.split_work.trainings import Table, Training, collate


@dataclass
class Deciding(Training):
    samples: int = 48
    epochs: int = 6
    every: int = 12
    best_step: int = 24
    patience: int = 0
    loads_best: bool = True
    decides: bool = True
    by_epoch: bool = True
    own_callback: bool = False  # instead of the trainer's early stopping
    evaluate: str = "once"  # its callbacks read only metrics
    evaluation_seconds: float = 0.0
    dies_in_evaluation: bool = False
    leaves_at: int = 0
    resumes: bool = False
    unfreezes_at: int = 0
    is_manual: bool = False  # Lightning's module steps its optimizer and its scheduler

    @property
    def options(self):
        return super().options | ({"evaluate": self.evaluate} if self.plugin != "plain" else {})

    def score(self, step, weights):
        self.write("evaluation", step=step)
        if self.dies_in_evaluation:
            os.kill(os.getpid(), signal.SIGKILL)
        time.sleep(self.evaluation_seconds)
        return {"loss": 1.0 + abs(step - self.best_step), "sum": weights.sum().item()}

    def note_result(self, step, loss, total):
        self.write("result", step=step, loss=float(loss), sum=float(total))

    def is_out_of_patience(self, losses):
        return 0 < self.patience <= len(losses) - 1 - losses.index(min(losses))

    def make_optimizer(self, table):
        table.extra = torch.nn.Parameter(torch.ones(2), requires_grad=False)
        table.optimizer = torch.optim.SGD(table.parameters(), lr=0.5)
        return table.optimizer, ReduceLROnPlateau(table.optimizer, factor=0.5, patience=0)

    def write_end(self, table, **values):
        self.write("end", sum=table.weights.sum().item(), rate=table.optimizer.param_groups[0]["lr"], **values)


def train_plain(training):
    table = Table(training)
    model = table.distribute()
    (optimizer, scheduler), loader, losses, saved = training.make_optimizer(table), training.loader(), {}, {}

    def decide(step, metrics):
        training.note_result(step, metrics["loss"], metrics["sum"])
        scheduler.step(losses.setdefault(step, metrics["loss"]))
        return training.is_out_of_patience(list(losses.values()))

    if training.has_run:
        session = Session(model, **training.options).attach(optimizer)
        loader = session.split(loader, epochs=training.epochs)
        loader.evaluate(lambda: training.score(loader.position, table.eval().weights), on_result=decide, monitor="loss")
    for epoch in range(1, training.epochs + 1):
        for batch in loader:
            model(batch.to(DEVICE))["loss"].backward()
            optimizer.step()
            optimizer.zero_grad()
        step = epoch * training.epoch_steps
        saved[step] = table.weights.detach().clone()
        if loader.is_stopped if training.has_run else decide(step, training.score(step, table.weights)):
            break
        if 0 < training.leaves_at <= step:
            return session.close()
    best = min(losses, key=losses.get)
    if training.has_run:
        best = loader.load_best() if training.loads_best else best
        session.close()
    elif training.loads_best:
        table.weights.data = saved[best]
    training.write_end(table, best=best, step=max(losses))


def train_hf(training):
    from transformers import EarlyStoppingCallback, Trainer, TrainerCallback, TrainingArguments

    from gradientmail_hf import GradientMailCallback

    class Scored(Table):
        def forward(self, index, labels=None):
            return super().forward(index) | {"logits": index.float()}

    class Watcher(TrainerCallback):
        def on_train_begin(self, args, state, control, **_):
            self.losses = []

        def on_evaluate(self, args, state, control, metrics, **_):
            if "eval_first_sum" in metrics:
                metrics["eval_derived"] = 2 * metrics["eval_first_score"]
                training.note_result(state.global_step, metrics["eval_first_score"], metrics["eval_first_sum"])
                self.losses.append(metrics["eval_first_score"])
                control.should_training_stop |= training.own_callback and training.is_out_of_patience(self.losses)

        def on_step_end(self, args, state, control, **_):
            control.should_training_stop |= 0 < training.leaves_at <= state.global_step
            model.extra.requires_grad_(0 < training.unfreezes_at <= state.global_step)

    def compute_metrics(predictions):
        if len(predictions.label_ids) > 2:
            return {"counts": [1, 2], "undefined": np.float32("nan")}
        metrics = training.score(trainer.state.global_step, model.weights)
        return {"score": metrics["loss"], "sum": metrics["sum"]}

    model, strategy = Scored(training), "epoch" if training.by_epoch else "steps"
    optimizer, scheduler = training.make_optimizer(model)
    monitor = "first_score" if training.by_epoch else "derived"
    decisions = {"metric_for_best_model": monitor, "load_best_model_at_end": training.loads_best}
    args = TrainingArguments(
        f"{training.folder}/{training.name}", num_train_epochs=training.epochs, eval_strategy=strategy,
        per_device_train_batch_size=training.batch, save_strategy=strategy, eval_steps=training.every,
        save_steps=training.every, save_total_limit=2, eval_on_start=not training.by_epoch and not training.resumes,
        greater_is_better=False, max_grad_norm=0.0, remove_unused_columns=False, disable_tqdm=True, use_cpu=IS_CPU,
        gradient_accumulation_steps=training.accumulate, **(decisions if training.decides else {}),
    )  # fmt: skip
    callbacks = [Watcher(), *([GradientMailCallback(**training.options)] if training.has_run else [])]
    if training.patience and not training.own_callback:
        callbacks.append(EarlyStoppingCallback(training.patience))
    trainer = Trainer(
        model, args, lambda rows: collate(rows) | {"labels": torch.tensor(rows)}, training.dataset(),
        eval_dataset={"first": [0, 1], "second": [0, 1, 2, 3]}, compute_metrics=compute_metrics,
        optimizers=(optimizer, scheduler if training.decides else None), callbacks=callbacks,
    )  # fmt: skip
    trainer.train(resume_from_checkpoint=training.resumes)
    state = trainer.state
    logged = [[logs["step"], logs["eval_second_counts"]] for logs in state.log_history if "eval_second_loss" in logs]
    name = Path(state.best_model_checkpoint or "").name
    training.write_end(model, best=state.best_global_step, step=state.global_step, file=name, logged=logged)


def train_lightning(training):
    import lightning
    from lightning.pytorch.callbacks import EarlyStopping, ModelCheckpoint
    from lightning.pytorch.loggers.logger import DummyLogger

    from gradientmail_lightning import GradientMailDDPStrategy, GradientMailStrategy

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.table, self.automatic_optimization = Table(training), not training.is_manual
            self.parts = training.make_optimizer(self.table)

        def training_step(self, batch):
            self.log("trained", 1.0, on_epoch=True)
            if not training.is_manual:
                return self.table(batch)
            self.zero_grad()
            self.manual_backward(self.table(batch)["loss"])
            return self.optimizers().step()

        def validation_step(self, batch):
            is_check = self.trainer.sanity_checking
            self.log_dict({"loss": 0.0} if is_check else training.score(self.global_step, self.table.weights))

        def on_train_batch_end(self, *_):
            self.trainer.should_stop |= 0 < training.leaves_at <= self.global_step
            self.table.extra.requires_grad_(0 < training.unfreezes_at <= self.global_step)

        def on_validation_epoch_end(self):
            if training.is_manual and not self.trainer.sanity_checking:
                self.lr_schedulers().step(self.trainer.callback_metrics["loss"])

        def configure_optimizers(self):
            optimizer, scheduler = self.parts
            rhythm = (
                {} if training.by_epoch else {"interval": "step", "frequency": training.every * training.accumulate}
            )
            return [optimizer], [{"scheduler": scheduler, "monitor": "loss", **rhythm}] * training.decides

    class Watcher(lightning.Callback):
        def on_validation_end(self, trainer, module):
            if not trainer.sanity_checking:
                training.note_result(trainer.global_step, *map(trainer.callback_metrics.get, ("loss", "sum")))

    class OwnStopping(lightning.Callback):
        def on_train_start(self, trainer, module):
            self.losses = []

        def on_train_epoch_end(self, trainer, module):
            self.losses.append(trainer.callback_metrics["loss"])
            trainer.should_stop |= training.is_out_of_patience(self.losses)

    class Logger(DummyLogger):
        def log_metrics(self, metrics, step):
            logged.extend([[step, metrics["epoch"], metrics["loss"]]] if "loss" in metrics else [])

    folder, logged = f"{training.folder}/{training.name}", []
    best = ModelCheckpoint(folder, "{epoch}-{step}", monitor="loss" if training.decides else None)
    stopping = OwnStopping() if training.own_callback else EarlyStopping("loss", patience=training.patience)
    strategy = GradientMailStrategy if training.world == 1 else GradientMailDDPStrategy
    last = [ModelCheckpoint(folder, "newest", enable_version_counter=False)] * training.decides
    trainer = lightning.Trainer(
        strategy=strategy(**training.options) if training.has_run else "auto", accelerator=DEVICE,
        devices=training.world, max_epochs=training.epochs, logger=Logger(), enable_model_summary=False,
        val_check_interval=None if training.by_epoch else training.every * training.accumulate,
        accumulate_grad_batches=training.accumulate,
        callbacks=[Watcher(), best, *last, *[stopping] * bool(training.patience)],
    )  # fmt: skip
    module, held_out = Module(), DataLoader(list(range(training.world)))
    trainer.fit(module, training.loader(), held_out, ckpt_path=f"{folder}/newest.ckpt" if training.resumes else None)
    checkpoint = torch.load(best.best_model_path)
    if training.loads_best:
        module.load_state_dict(checkpoint["state_dict"])
    name = Path(best.best_model_path).name
    training.write_end(module.table, best=checkpoint["global_step"], step=trainer.global_step, file=name, logged=logged)


def train_mlx(training):
    """mlx-lm has no best model and no early stopping. Its callback lowers the rate after each report."""
    import mlx.core as mx
    import mlx.nn
    import mlx.optimizers
    from mlx_lm.tuner import trainer as stock
    from mlx_lm.tuner.callbacks import TrainingCallback

    import gradientmail_mlx

    class Watcher(TrainingCallback):
        def on_val_loss_report(self, report):
            training.note_result(report["iteration"], 0.0, report["val_loss"])
            optimizer.learning_rate = optimizer.learning_rate / 2

    def loss(model, batch, lengths):
        if not model.training:
            return mx.array(training.score(0, model.table)["sum"]), mx.array(1)
        return -model.table[batch[:, 0]].sum(), mx.array(len(batch))

    def count_tokens(batch):
        training.record(batch[0][:, 0].tolist(), optimizer.learning_rate.item())
        return len(batch[0])

    model, optimizer = mlx.nn.Module(), mlx.optimizers.SGD(0.5)
    model.table = mx.zeros(training.samples)
    file = f"{training.folder}/{training.name}.safetensors"
    args = stock.TrainingArgs(training.batch, training.steps, 1, steps_per_eval=training.every, adapter_file=file)
    data = [([sample, 0], 0) for sample in range(training.samples)]
    arguments = (model, optimizer, data, data, args, loss, stock.iterate_batches, Watcher())
    if training.has_run:
        gradientmail_mlx.train(*arguments, tokens=count_tokens, **training.options)
    else:
        stock.train(*arguments)
    training.write("end", sum=mx.load(file)["table"].sum().item(), rate=optimizer.learning_rate.item())


def train(training):
    torch.manual_seed(1)
    np.random.seed(1)
    other = Path(training.folder, f"{training.joins_after}.jsonl")
    while training.joins_after and not (other.exists() and other.read_text().count('"result"') >= training.joins_at):
        time.sleep(0.02)
    globals()[f"train_{training.plugin}"](training)


if __name__ == "__main__":
    train(Deciding(folder=sys.argv[1], name=sys.argv[2], **json.loads(sys.argv[3])))
