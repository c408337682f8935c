"""A training with hooks of its own, with each trainer: ``python -m tests.split_work.hooked FOLDER NAME SETTINGS``.

The score is the sum of the weights, so it identifies a model.
"""

import json
import sys
from dataclasses import dataclass

import torch
from torch.utils.data import DataLoader

from tests.device import DEVICE, IS_CPU
from tests.split_work.trainings import Table, Training, collate


@dataclass
class Hooked(Training):
    samples: int = 64
    every: int = 16
    has_hooks: bool = True
    average: str = ""  # "swapped" for the evaluations, "inside" the model, or "swa"
    is_first_best: bool = False  # otherwise the last average is
    keeps_state: bool = False  # in Lightning's validation_step
    unfreezes_at: int = 0  # by the callback's own count
    prunes: bool = False  # while the scored model is loaded
    moves_evaluation: bool = False  # in the Trainer
    has_backbone: bool = False  # which Lightning's own callback gives to the optimizer
    is_manual: bool = False  # with two optimizers, in Lightning
    leaves_at: int = 0
    endless: bool = False

    def make_table(self):
        table = Table(self)
        table.extra, table.is_switched = torch.nn.Parameter(torch.ones(2), requires_grad=False), False
        if self.average == "inside":
            table.mean = torch.nn.ParameterDict({"weights": torch.zeros(self.samples)}).requires_grad_(False)
            table.register_forward_hook(lambda *_: self.update_mean(table))
        table.pruned = torch.nn.Parameter(torch.ones(2), self.prunes or self.is_manual)  # DDP refuses unused ones
        table.optimizer, self.calls = torch.optim.SGD(table.parameters(), 0.5), 0
        return table

    def update_mean(self, table):
        table.mean.weights.data.lerp_(table.weights.data, 0.5 * table.training)

    def begin_step(self, step, table):
        self.write("begin", step=step, pruned=table.pruned[0].item())

    def switch(self, step, table):
        if step == 0:
            torch.nn.init.zeros_(table.weights)
        if step == 5:
            table.is_switched = True

    def end_step(self, step, table):
        self.calls += 1
        self.write("step", step=step)
        if self.calls == self.unfreezes_at:
            table.extra.requires_grad_(True)
        return 0 < self.leaves_at <= step

    def end_epoch(self, step, table):
        self.write("epoch", step=step)
        if self.prunes and step == self.epoch_steps:
            table.pruned.data[0] = 0.0

    def score(self, table):
        self.write("evaluation")
        return (table.mean.weights if self.average == "inside" else table.weights).sum().item()

    def note_result(self, step, score, weights, group, name="lr"):
        self.write("result", step=step, score=float(score), sum=weights.sum().item())
        group[name] = group[name] / 2

    def write_end(self, table, step, files):
        name = "mean.weights" if self.average == "inside" else "weights"
        files = [[float(score), saved.get(name, saved.get(f"table.{name}")).sum().item()] for score, saved in files]
        state = {"is_switched": table.is_switched, "is_unfrozen": table.extra.requires_grad}
        rate = table.optimizer.param_groups[0]["lr"]
        self.write("end", step=step, sum=table.get_parameter(name).sum().item(), rate=rate, files=files, **state)


def train_hf(training):
    from safetensors.torch import load_file
    from transformers import Trainer, TrainerCallback, TrainingArguments

    from gradientmail_hf import GradientMailCallback

    class Switch(TrainerCallback):
        def on_step_begin(self, args, state, control, **_):
            training.switch(state.global_step, table)

    class Watcher(TrainerCallback):
        def on_step_begin(self, args, state, control, **_):
            training.begin_step(state.global_step, table)

        def on_step_end(self, args, state, control, **_):
            control.should_training_stop |= training.end_step(state.global_step, table)
            control.should_evaluate ^= training.moves_evaluation and 15 <= state.global_step <= 16
            control.should_save |= control.should_evaluate

        def on_epoch_end(self, args, state, control, **_):
            training.end_epoch(state.global_step, table)
            trainer.log({"train_runtime": 1.0})

        def on_evaluate(self, args, state, control, metrics, **_):
            training.note_result(state.global_step, metrics["eval_sum"], table.weights, table.optimizer.param_groups[0])

    class Average(TrainerCallback):
        mean = torch.zeros(training.samples, device=DEVICE)

        def on_step_end(self, args, state, control, **_):
            self.mean.lerp_(table.weights.data, 0.2)
            if control.should_evaluate:
                self.on_save()

        def on_save(self, *_, **__):
            table.weights.data, self.mean = self.mean, table.weights.data

        def on_train_end(self, *_, **__):
            table.weights.data.copy_(self.mean)

    table = training.make_table()
    table.register_forward_hook(lambda _, __, outputs: outputs | {"logits": torch.zeros(1, device=DEVICE)})
    args = TrainingArguments(
        f"{training.folder}/{training.name}", num_train_epochs=training.epochs, eval_strategy="steps",
        max_steps=10**12 if training.endless else -1, eval_steps=training.every, save_steps=training.every,
        per_device_train_batch_size=training.batch, gradient_accumulation_steps=training.accumulate,
        metric_for_best_model="sum", greater_is_better=bool(training.average) and not training.is_first_best,
        max_grad_norm=0.0, remove_unused_columns=False, disable_tqdm=True, use_cpu=IS_CPU,
    )  # fmt: skip
    callbacks = [Switch(), Watcher()] * training.has_hooks + [Average()] * (training.average == "swapped")
    trainer = Trainer(
        table, args, lambda rows: collate(rows) | {"labels": torch.tensor(rows)}, training.dataset(), [0],
        compute_metrics=lambda _: {"sum": training.score(table)},
        optimizers=(table.optimizer, torch.optim.lr_scheduler.ExponentialLR(table.optimizer, 1.0)),
        callbacks=callbacks + [GradientMailCallback(**training.options)] * training.has_run,
    )  # fmt: skip
    trainer.train()
    best = trainer.state.best_model_checkpoint
    files = [(trainer.state.best_metric, load_file(f"{best}/model.safetensors"))] if best else []
    training.write_end(table, trainer.state.global_step, files)


def train_lightning(training):
    import lightning
    from lightning.pytorch.callbacks import (
        BackboneFinetuning,
        EMAWeightAveraging,
        ModelCheckpoint,
        StochasticWeightAveraging,
    )

    from gradientmail_lightning import GradientMailDDPStrategy, GradientMailStrategy

    class Module(lightning.LightningModule):
        def training_step(self, batch):
            if not training.is_manual:
                return table(batch)
            self.zero_grad()
            self.manual_backward(loss := table(batch)["loss"])
            for optimizer in self.optimizers():
                optimizer.step()
            return loss

        def validation_step(self, batch):
            self.scores += [self.global_step] * training.keeps_state
            self.log("sum", 0.0 if self.trainer.sanity_checking else training.score(table))

        def configure_optimizers(self):
            return [table.optimizer, *[torch.optim.SGD([table.pruned], 0.5)] * training.is_manual]

    class Switch(lightning.Callback):
        def on_train_epoch_start(self, trainer, module):
            if trainer.current_epoch == 1 and not training.average and training.min_nodes == 1:
                table.weights.data += 1.0

        def on_train_batch_start(self, trainer, *_):
            training.switch(trainer.global_step, table)

    class Watcher(lightning.Callback):
        def on_train_batch_start(self, trainer, module, batch, index):
            training.begin_step([trainer.global_step, index], table)

        def on_train_batch_end(self, trainer, module, outputs, batch, index):
            module.log("seen", outputs["loss"] * len(batch))
            trainer.should_stop |= training.end_step(trainer.global_step, table)

        def on_train_epoch_end(self, trainer, module):
            training.end_epoch(trainer.global_step, table)
            if trainer.is_last_batch:
                score, group = trainer.callback_metrics["sum"], table.optimizer.param_groups[0]
                training.note_result(trainer.global_step, score, table.weights, group)

    module = Module()
    module.table = table = training.make_table()
    module.scores, module.norm = [], torch.nn.BatchNorm1d(1, affine=False)
    module.automatic_optimization, module.backbone = not training.is_manual, torch.nn.Linear(1, 1).requires_grad_(False)
    finetuning = [BackboneFinetuning(1)] * training.has_backbone
    mode = "max" if training.average and not training.is_first_best else "min"
    best = ModelCheckpoint(f"{training.folder}/{training.name}", monitor="sum", mode=mode, save_top_k=2)
    averages = {"swapped": [EMAWeightAveraging(decay=0.8)], "swa": [StochasticWeightAveraging(0.5, 2)]}
    strategy = GradientMailStrategy if training.world == 1 else GradientMailDDPStrategy
    trainer = lightning.Trainer(
        strategy=strategy(**training.options) if training.has_run else "auto", accelerator=DEVICE,
        devices=training.world, **({"max_steps": 10**12} if training.endless else {"max_epochs": training.epochs}),
        accumulate_grad_batches=training.accumulate, logger=False, enable_model_summary=False,
        callbacks=[*[Switch(), Watcher()] * training.has_hooks, best, *finetuning, *averages.get(training.average, ())],
    )  # fmt: skip
    trainer.fit(module, training.loader(), DataLoader(list(range(training.world))))
    training.write("state", steps=module.scores, groups=len(table.optimizer.param_groups))
    files = [(score, torch.load(path)["state_dict"]) for path, score in best.best_k_models.items()]
    training.write_end(table, trainer.global_step, files)


def train_mlx(training):
    import mlx.core as mx
    import mlx.nn
    import mlx.optimizers
    from mlx_lm.tuner import trainer as stock
    from mlx_lm.tuner.callbacks import TrainingCallback

    import gradientmail_mlx

    class Watcher(TrainingCallback):
        def on_train_loss_report(self, report):
            if 0 < training.leaves_at < report["iteration"]:
                raise KeyboardInterrupt
            training.write("step", step=report["iteration"])

        def on_val_loss_report(self, report):
            step = report["iteration"] + 1
            training.note_result(step, report["val_loss"], model.weights, optimizer.state, "learning_rate")

    def loss(model, batch, lengths):
        if not model.training:
            return mx.array(training.score(model)), mx.array(1)
        return -model.weights[batch[:, 0]].sum(), mx.array(len(batch))

    def count_tokens(batch):
        training.record(batch[0][:, 0].tolist(), optimizer.learning_rate.item())
        return len(batch[0])

    model, optimizer = mlx.nn.Module(), mlx.optimizers.SGD(0.5)
    model.weights, steps = mx.zeros(training.samples), 10**12 if training.endless else training.steps
    file = f"{training.folder}/{training.name}.safetensors"
    args = stock.TrainingArgs(training.batch, steps, 1, 1, training.every, adapter_file=file)
    data = [([sample, 0], 0) for sample in range(training.samples)]
    arguments = (model, optimizer, data, data, args, loss, stock.iterate_batches, *[Watcher()] * training.has_hooks)
    try:
        if training.has_run:
            gradientmail_mlx.train(*arguments, tokens=count_tokens, **training.options)
        else:
            stock.train(*arguments)
    except KeyboardInterrupt:
        return
    training.write("end", sum=model.weights.sum().item(), rate=optimizer.learning_rate.item(), files=[])


def train(training):
    torch.manual_seed(1)
    globals()[f"train_{training.plugin}"](training)


if __name__ == "__main__":
    train(Hooked(folder=sys.argv[1], name=sys.argv[2], **json.loads(sys.argv[3])))
