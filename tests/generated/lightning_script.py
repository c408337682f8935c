"""A generated script for Lightning."""

import os
from pathlib import Path

from lightning.pytorch import Callback, LightningModule, Trainer
from lightning.pytorch.callbacks import EarlyStopping, ModelCheckpoint, StochasticWeightAveraging, WeightAveraging
from lightning.pytorch.cli import LightningCLI
from lightning.pytorch.utilities import CombinedLoader
from torch.optim.swa_utils import get_ema_avg_fn
from torch.utils.data import DataLoader

from tests.device import DEVICE
from tests.generated.script import EPOCH_STEPS, NEVER_BETTER
from tests.generated.torch_parts import Net, OwnCode, make_loader, make_optimizer, make_rows, save


class Module(LightningModule):
    def __init__(self, script, seed):
        super().__init__()
        self.script, self.net, self.losses = script, Net(script, seed), []

    def training_step(self, batch):
        if self.script.combined:
            return sum(self.net(**part)["loss"] for part in batch.values() if part is not None)
        return self.net(**batch)

    def validation_step(self, batch):
        self.log("loss", self.net(**batch)["loss"], sync_dist=True)

    def configure_optimizers(self):
        optimizer, scheduler = make_optimizer(self.script, self)
        interval = "epoch" if self.script.schedule in ("by_epoch", "plateau") else "step"
        return [optimizer], [{"scheduler": scheduler, "interval": interval, "monitor": "loss"}]


class CollectingModule(Module):
    def validation_step(self, batch):
        self.losses.append(self.net(**batch)["loss"])

    def on_validation_epoch_end(self):
        self.log("loss", sum(self.losses) / len(self.losses), sync_dist=True)
        self.losses.clear()


def make_loaders(script, seed):
    loader = make_loader(script, seed)
    if not script.combined:
        return loader
    # The epoch keeps its length. A loader that is read only in part isn't shuffled, so its samples can be compared.
    is_longer = script.combined == "min_size" and script.data != "stream"
    steps = EPOCH_STEPS + 2 * is_longer if script.combined == "min_size" else EPOCH_STEPS // 2
    rows = make_rows(3 * steps * script.accumulate * script.ranks, seed + 1000)
    loaders = {"main": loader, "other": DataLoader(rows, 3, shuffle=not is_longer)}
    return loaders if script.combined == "max_size_cycle" else CombinedLoader(loaders, script.combined)


def make_trainer(script, model, out, **options):
    if not script.has_cli:
        return Trainer(**options)

    def get_model() -> Module:
        return model

    get_model.__qualname__ += out[-1]  # the parser makes a class of this name, and refuses to do so twice
    defaults = options | {"default_root_dir": out}
    return LightningCLI(get_model, trainer_defaults=defaults, seed_everything_default=False, args=[], run=False).trainer


def train(script, out, seed):
    features = {*script.features}
    model = (CollectingModule if "own_evaluation" in features else Module)(script, seed)
    own = OwnCode(script, model, out)

    class OnStep(Callback):
        def on_train_batch_end(self, trainer, module, outputs, batch, index):
            if (index + 1) % trainer.accumulate_grad_batches == 0:
                own.end_step(trainer.global_step)

    class KeepBest(Callback):
        def on_validation_end(self, trainer, module):
            if not trainer.sanity_checking:
                own.take_score(trainer.callback_metrics["loss"].item())

    offered = {
        OnStep(): own.STEP_FEATURES,
        KeepBest(): {"own_best"},
        ModelCheckpoint(f"{out}/best", monitor="loss", save_top_k=1 + ("limit" in features)): {"best"},
        EarlyStopping("loss", NEVER_BETTER, patience=3): {"stop"},
        WeightAveraging(avg_fn=get_ema_avg_fn(0.9)): {"average"},
        StochasticWeightAveraging(0.005, swa_epoch_start=2, device=None): {"swa"},
    }
    callbacks = [one for one, names in offered.items() if names & features]
    if script.save:
        every = None if script.save == EPOCH_STEPS else script.save
        callbacks.append(ModelCheckpoint(out, every_n_train_steps=every, save_top_k=1 if "limit" in features else -1))
    trainer = make_trainer(
        script,
        model,
        out,
        **(
            {"max_steps": script.steps}
            if script.data == "stream" and not script.counted
            else {"max_epochs": script.epochs}
        ),
        accumulate_grad_batches=script.accumulate,
        val_check_interval=script.evaluate % EPOCH_STEPS * script.accumulate or None,
        limit_val_batches=None if script.evaluate else 0,
        num_sanity_val_steps=int("evaluate_first" in features),
        callbacks=callbacks,
        enable_checkpointing=any(isinstance(one, ModelCheckpoint) for one in callbacks),
        accelerator=DEVICE,
        devices=int(os.environ.get("WORLD_SIZE", 1)),
        logger=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    last = max(Path(out).glob("*.ckpt"), key=os.path.getmtime, default=None) if "resume" in features else None
    trainer.fit(model, make_loaders(script, seed), DataLoader(make_rows(8), 8), ckpt_path=last)
    save(model, f"{out}/final.pt")
