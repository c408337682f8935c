"""With ``split_work``, a lone trainer has the batches, counters, learning rates and weights of a stock one."""

import copy
import pickle
from datetime import timedelta

import pytest
import torch
from lightning.pytorch import LightningModule, Trainer
from lightning.pytorch.callbacks import (
    Callback,
    LambdaCallback,
    LearningRateFinder,
    ModelCheckpoint,
    OnExceptionCheckpoint,
)
from torch.optim.lr_scheduler import StepLR

from gradientmail_core import load_latest
from gradientmail_core.errors import ConfigurationError, RunMismatch
from gradientmail_lightning import GradientMailStrategy
from tests.lightning.nodes import QUIET, batches


class Stateless(StepLR):
    def state_dict(self):
        return None


class Resumable(list):
    start = 0

    def __iter__(self):
        for count, batch in enumerate(self[self.start :], self.start + 1):
            self.read = count
            yield batch

    def state_dict(self):
        return {"read": self.read}

    def load_state_dict(self, state):
        self.start = state["read"]


class Recorder(LightningModule):
    """Ends each epoch at the batch ``ends_at``, and is interrupted at the event and step ``fails_at``."""

    def __init__(self, ends_at=None, fails_at=None, schedule=StepLR):
        super().__init__()
        torch.manual_seed(0)
        self.net, self._events = torch.nn.Linear(4, 1), []
        self.ends_at, self.fails_at, self.schedule = ends_at, fails_at, schedule

    def note(self, event, *values):
        if (event, self.global_step) == self.fails_at:
            raise KeyboardInterrupt
        rate = self.trainer.optimizers[0].param_groups[0]["lr"]
        self._events.append((event, self.current_epoch, self.global_step, rate, *values))

    def on_train_batch_start(self, batch, batch_idx):
        return -1 if batch_idx == self.ends_at else None

    def training_step(self, batch, batch_idx):
        self.note("batch", batch_idx, batch[0].sum().item())
        return self.net(batch[0]).square().mean()

    def validation_step(self, batch):
        self.note("validation")

    def on_train_epoch_end(self):
        self.note("epoch")

    def on_train_end(self):
        self.note("end", self.net.weight.tolist())

    def configure_optimizers(self):
        optimizer = torch.optim.SGD(self.parameters(), lr=0.1)
        return [optimizer], [
            {"scheduler": self.schedule(optimizer, 1, 0.9), "interval": one} for one in ("step", "epoch")
        ]


def fit(module, folder=None, loader=None, checkpoint=None, **options):
    strategy = GradientMailStrategy(folder / "run", split_work=True, callbacks=[]) if folder else "auto"
    trainer = Trainer(strategy=strategy, **QUIET | {"max_epochs": 3, "num_sanity_val_steps": 0} | options)
    trainer.fit(module, batches(6, shuffle=True) if loader is None else loader, batches(1), ckpt_path=checkpoint)
    return module._events


@pytest.mark.parametrize(
    ("ends_at", "options"),
    [
        (3, {"val_check_interval": 2}),
        (2, {"accumulate_grad_batches": 2}),
        (3, {"max_epochs": -1, "max_steps": 8}),
        (3, {"max_epochs": 1}),
        (5, {"max_epochs": -1, "max_steps": 12}),
    ],
)
def test_hook_ends_epochs_early(ends_at, options, tmp_path):
    stock, exported = Recorder(ends_at), Recorder()
    assert fit(stock, **options) == fit(Recorder(ends_at), tmp_path, **options)
    load_latest(exported, mailbox=tmp_path / "run")
    assert torch.equal(exported.net.weight, stock.net.weight)


@pytest.mark.parametrize(("interval", "validations"), [(timedelta(microseconds=1), 18), ("01:00:00:00", 0)])
def test_validations_go_by_the_clock(interval, validations, tmp_path):
    events = fit(Recorder(), tmp_path, val_check_interval=interval)
    assert events == fit(Recorder(), val_check_interval=interval)
    assert [event[0] for event in events].count("validation") == validations


def test_hook_changes_the_weights_after_the_last_step(tmp_path):
    halve = LambdaCallback(on_train_epoch_end=lambda _, module: module.net.weight.data.mul_(0.5))
    assert fit(Recorder(), tmp_path, callbacks=[halve]) == fit(Recorder(), callbacks=[halve])


def test_hook_that_reads_the_train_loader_takes_no_batch_of_the_job(tmp_path):
    peek = LambdaCallback(on_train_epoch_end=lambda trainer, _: next(iter(trainer.train_dataloader)))
    assert fit(Recorder(), tmp_path, callbacks=[peek]) == fit(Recorder(), callbacks=[peek])


def test_search_between_epochs_is_refused(tmp_path):
    class Finder(LearningRateFinder):
        on_fit_start, on_train_epoch_start = Callback.on_fit_start, LearningRateFinder.lr_find

    with pytest.raises(ConfigurationError, match="tuning mid-training"):
        fit(Recorder(), tmp_path, callbacks=[Finder()])
    assert not (tmp_path / "run" / "manifest.json").exists()


def test_callbacks_can_be_copied_before_training(tmp_path):
    copies, saver = [], ModelCheckpoint(tmp_path / "saved")
    copier = LambdaCallback(on_fit_start=lambda trainer, _: copies.extend(copy.deepcopy(trainer.callbacks)))
    fit(Recorder(), tmp_path, callbacks=[copier, saver], enable_checkpointing=True, max_steps=1)
    assert copies[-1].dirpath == saver.dirpath


def test_scheduler_needs_no_state(tmp_path):
    assert fit(Recorder(schedule=Stateless), tmp_path) == fit(Recorder(schedule=Stateless))


def test_trainer_can_be_pickled_afterwards(tmp_path):
    fit(module := Recorder(), tmp_path, max_epochs=1)
    assert pickle.loads(pickle.dumps(module.trainer)).global_step == 6


@pytest.mark.parametrize("step", [3, 6])
def test_interrupted_validation_is_made_up(step, tmp_path):
    options = {"max_epochs": 1, "val_check_interval": 3}
    saving = {"callbacks": [OnExceptionCheckpoint(tmp_path, "saved")], "enable_checkpointing": True}
    with pytest.raises(SystemExit):
        fit(Recorder(fails_at=("validation", step)), loader=Resumable(batches(6)), **options, **saving)
    stock, alone = (
        fit(Recorder(), folder, Resumable(batches(6)), tmp_path / "saved.ckpt", **options)
        for folder in (None, tmp_path)
    )
    assert alone == stock


def test_validation_makes_no_folder_for_checkpoints(tmp_path):
    strategy, saver = GradientMailStrategy("memory://", split_work=True), ModelCheckpoint(tmp_path / "a/b")
    module = Recorder()
    module.note = print
    Trainer(strategy=strategy, callbacks=[saver], **QUIET | {"enable_checkpointing": True}).validate(module, batches(1))
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize("step", [1, 4])
@pytest.mark.usefixtures("resumes")
def test_short_epochs_and_a_restart_raise_an_error(step, tmp_path):
    with pytest.raises(SystemExit):
        fit(Recorder(3, fails_at=("batch", step)), tmp_path)
    with pytest.raises(ConfigurationError, match="has ended an epoch early"):
        fit(Recorder(3), tmp_path)


def test_checkpoint_from_after_a_short_epoch_is_refused(tmp_path):
    saving = {"callbacks": [ModelCheckpoint(tmp_path, "{step}")], "enable_checkpointing": True, "limit_val_batches": 0}
    with pytest.raises(SystemExit):
        fit(Recorder(3, fails_at=("batch", 7)), tmp_path, **saving)
    with pytest.raises(RunMismatch, match="split_work"):
        fit(Recorder(3), tmp_path, checkpoint=tmp_path / "step=6.ckpt")


def test_loader_may_refuse_to_give_its_length(tmp_path):
    class Unsized:
        def __iter__(self):
            return iter(batches(6))

        def __len__(self):
            raise NotImplementedError

    options = {"loader": Unsized(), "limit_train_batches": 4, "max_epochs": 2}
    assert fit(Recorder(), tmp_path, **options) == fit(Recorder(), **options)


def test_few_workers_are_warned_about(tmp_path, monkeypatch):
    monkeypatch.setattr("lightning.fabric.utilities.data._num_cpus_available", lambda: 8)
    for folder in (None, tmp_path):
        with pytest.warns(UserWarning, match="'train_dataloader' does not have many workers"):
            fit(Recorder(), folder, max_steps=1)
