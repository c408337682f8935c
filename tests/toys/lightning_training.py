"""The toy with Lightning."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import lightning
import torch
from lightning.pytorch import callbacks
from lightning.pytorch.loggers.logger import DummyLogger
from lightning.pytorch.plugins import MixedPrecision
from torch.utils.data import DataLoader

from gradientmail_lightning import GradientMailDDPStrategy, GradientMailStrategy
from tests.device import DEVICE
from tests.toys import lightning_hooks
from tests.toys.data import make_loader
from tests.toys.node import Node
from tests.toys.table import Table
from tests.toys.toy import Toy


class Module(lightning.LightningModule):
    def __init__(self, table: Table) -> None:
        super().__init__()
        self.table = table
        self.toy = table.node.toy
        self.automatic_optimization = not self.toy.manual_optimizers
        self.validated_steps: list[int] = []
        if self.toy.has_buffers:
            self.norm = torch.nn.BatchNorm1d(1, affine=False)
        if self.toy.has_backbone:
            self.backbone = torch.nn.Linear(1, 1).requires_grad_(False)

    def training_step(self, batch: torch.Tensor) -> Any:
        outputs = self.table(batch)
        if self.automatic_optimization:
            return outputs
        self.zero_grad()
        self.manual_backward(outputs["loss"])
        if self.toy.manual_optimizers == 1:
            return self.optimizers().step()
        for optimizer in self.optimizers():
            optimizer.step()
        return outputs["loss"]

    def validation_step(self, batch: torch.Tensor) -> None:
        if self.toy.keeps_state:
            self.validated_steps.append(self.global_step)
        is_check = self.trainer.sanity_checking
        self.log_dict({"score": 0.0, "sum": 0.0} if is_check else self.table.evaluate(self.global_step))

    def configure_optimizers(self) -> Any:
        toy = self.toy
        optimizer, scheduler = self.table.make_optimizer()
        if toy.manual_optimizers > 1:
            return [optimizer, torch.optim.SGD([self.table.pruned], toy.rate)]
        if toy.schedule == "constant":
            return optimizer
        if toy.schedule == "plateau":
            rhythm = {} if toy.by_epoch else {"interval": "step", "frequency": toy.every * toy.accumulate}
            return [optimizer], [{"scheduler": scheduler, "monitor": toy.monitor, **rhythm}]
        if toy.schedule == "trainer":
            steps = self.trainer.estimated_stepping_batches // (self.trainer.world_size if toy.divides_schedule else 1)
            scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, 1, 0, steps)
        return [optimizer], [{"scheduler": scheduler, "interval": toy.schedule_interval}]


class ScoreLogger(DummyLogger):
    def __init__(self) -> None:
        super().__init__()
        self.scores: list[list[float]] = []

    def log_metrics(self, metrics: dict[str, float], step: int) -> None:
        if "score" in metrics:
            self.scores.append([step, metrics["epoch"], metrics["score"]])


def train(node: Node) -> None:
    toy = node.toy
    table = Table(node)
    hooks = [getattr(lightning_hooks, name)(table) for name in toy.hooks]
    mixins = [hook.InModule for hook in hooks if hasattr(hook, "InModule")]
    module = type("Module", (*mixins, Module), {})(table)
    strategy = GradientMailStrategy if toy.ranks == 1 else GradientMailDDPStrategy
    trainer = lightning.Trainer(
        strategy=strategy(**node.make_run_options()) if toy.has_run else "auto",
        accelerator=DEVICE,
        devices=toy.ranks,
        plugins=MixedPrecision("16-mixed", DEVICE, table.make_scaler()) if toy.overflows else None,
        **({"max_steps": toy.steps} if toy.counts_steps else {"max_epochs": toy.epochs}),
        accumulate_grad_batches=toy.accumulate,
        **_plan_validations(toy) | toy.trainer_options,
        callbacks=[*hooks, *_make_callbacks(table)],
        logger=ScoreLogger() if "Results" in toy.hooks else False,
        # These two read or make metrics, which matters only if something is monitored.
        enable_progress_bar=bool(toy.monitor),
        num_sanity_val_steps=2 if toy.monitor else 0,
        enable_model_summary=False,
    )
    table.get_step = lambda: trainer.global_step
    held_out = DataLoader(range(4), 4)  # one batch on any number of processes
    newest = toy.output / "newest.ckpt"
    trainer.fit(module, make_loader(node), held_out, ckpt_path=newest if toy.resumes and newest.exists() else None)
    assert trainer.accumulate_grad_batches == toy.accumulate
    _note_end(module, trainer)


def _plan_validations(toy: Toy) -> dict[str, Any]:
    if not toy.every:
        return {"limit_val_batches": 0}
    if toy.by_epoch:
        return {}
    # Without a monitor, the interval counts across epochs.
    return {"val_check_interval": toy.every * toy.accumulate, "check_val_every_n_epoch": 1 if toy.monitor else None}


def _make_callbacks(table: Table) -> Iterator[lightning.Callback]:
    toy = table.node.toy
    if toy.leaves_at:
        yield lightning_hooks.Leaving(table)
    kept = toy.kept_checkpoints or -1
    if toy.monitor:
        yield callbacks.ModelCheckpoint(toy.output, monitor=toy.monitor, mode=toy.mode, save_top_k=kept)
    else:
        yield callbacks.ModelCheckpoint(
            toy.output, "checkpoint-{step}", save_top_k=kept, every_n_train_steps=toy.save_every
        )
    if toy.saves_newest:
        yield callbacks.ModelCheckpoint(toy.output, "newest", enable_version_counter=False)
    if toy.patience and "OwnStopping" not in toy.hooks:
        yield callbacks.EarlyStopping(toy.monitor, patience=toy.patience)
    if toy.has_backbone:
        yield callbacks.BackboneFinetuning(1)
    if toy.average == "swapped":
        yield callbacks.EMAWeightAveraging(decay=0.8)
    if toy.average == "swa":
        yield callbacks.StochasticWeightAveraging(0.5, 2)


def _note_end(module: Module, trainer: lightning.Trainer) -> None:
    more = {"validated_steps": module.validated_steps, "logged": trainer.logger.scores if trainer.loggers else []}
    best = trainer.checkpoint_callback
    if best.best_k_models:
        files = {path: torch.load(path) for path in best.best_k_models}
        more["best_step"] = files[best.best_model_path]["global_step"]
        more["best_name"] = Path(best.best_model_path).name
        more["best_files"] = [
            [float(score), module.table.sum_saved(files[path]["state_dict"], "table.")]
            for path, score in best.best_k_models.items()
        ]
        if module.toy.loads_best:
            module.load_state_dict(files[best.best_model_path]["state_dict"])
    module.table.note_end(trainer.global_step, **more)
