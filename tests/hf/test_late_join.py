"""A trainer that joins late starts at the run's current step, and ends with the run."""

import pytest
import torch
from torch.optim import lr_scheduler
from torch.utils.data import DataLoader
from transformers import TrainerCallback

from gradientmail_core.algorithms.diloco import DiLoCo
from gradientmail_core.errors import RunFinished
from gradientmail_core.mailbox import MemoryMailbox
from gradientmail_hf import GradientMailCallback
from gradientmail_hf.late_join import EpochPosition, find_epoch_position
from tests.hf.nodes import RecordingCallback, Sized, Stream, llama, make_trainer, rows

EPOCHS = {"max_steps": -1, "num_train_epochs": 3}
"""Three epochs of eight steps each."""


class Rates(TrainerCallback):
    """Records the learning rate of each step, and the steps at which epochs end."""

    def __init__(self):
        self.rates, self.epochs = {}, []

    def on_step_begin(self, args, state, control, optimizer=None, **kwargs):
        self.rates[state.global_step] = optimizer.param_groups[0]["lr"]

    def on_epoch_end(self, args, state, control, **kwargs):
        self.epochs.append((state.global_step, state.epoch))


def train_late(folder, start=0, resume=None, shares=None, **options):
    """Train in a run that is at step ``start``; returns the trainer, the recorded rates, and the callback."""
    own = {name: options.pop(name) for name in ("follow_run",) if name in options}
    callback = RecordingCallback(start=start, shares=shares, **own)
    recorder = Rates()
    trainer = make_trainer(folder, [callback, recorder], **options)
    trainer.train(resume_from_checkpoint=resume)
    return trainer, recorder, callback


def rates_from(recorder, start):
    return {step: rate for step, rate in recorder.rates.items() if step >= start}


def test_late_node_continues_schedule_epoch_and_data_of_the_run(tmp_path):
    """The node joins within an epoch, and continues as if it had trained from the beginning."""
    options = {**EPOCHS, "warmup_steps": 6, "lr_scheduler_type": "cosine"}
    early, expected, _ = train_late(tmp_path, **options)
    trainer, recorder, callback = train_late(tmp_path, 11, logging_strategy="steps", logging_steps=1, **options)
    assert trainer.state.global_step == 24
    assert recorder.rates == rates_from(expected, 11)
    assert recorder.epochs == expected.epochs[1:] == [(16, 2.0), (24, 3.0)]
    assert trainer.read == early.read[11:]
    assert len(callback.recorded.samples) == 13
    first, last = trainer.state.log_history[0], trainer.state.log_history[-1]
    assert (first["step"], first["epoch"]) == (12, 1.5)
    losses = [entry["loss"] for entry in trainer.state.log_history if "loss" in entry]
    assert first["loss"] > 2.5 and last["train_loss"] == pytest.approx(sum(losses) / 13, rel=1e-3)


def test_custom_schedule_follows_accumulated_steps(tmp_path):
    def optimizers(model):
        optimizer = torch.optim.AdamW(model.parameters())
        return optimizer, lr_scheduler.OneCycleLR(optimizer, 1e-2, total_steps=12)

    def train(start):
        model = llama()
        options = {"gradient_accumulation_steps": 3, "model": model, "optimizers": optimizers(model)}
        return train_late(tmp_path, start, **EPOCHS, **options, data=rows(40))

    early, expected, _ = train(0)
    trainer, recorder, _ = train(5)
    assert recorder.rates == rates_from(expected, 5)
    assert trainer.state.global_step == 12
    assert trainer.read == early.read[5 * 3 - 2 :], "the first epoch's last step has one batch, not three"


def test_reduce_on_plateau_is_not_moved(tmp_path):
    trainer, recorder, _ = train_late(
        tmp_path, 5, lr_scheduler_type="reduce_lr_on_plateau", eval_strategy="epoch", eval_dataset=rows(4)
    )
    assert recorder.rates == dict.fromkeys(range(5, 8), 1e-2)
    assert trainer.state.global_step == 8


@pytest.mark.parametrize("start", [8, 11])
def test_finished_run_is_an_error(tmp_path, start):
    with pytest.raises(RunFinished, match=f"is at step {start}, and this training ends at step 8. For a new run, use"):
        train_late(tmp_path, start)


def test_follow_run_can_be_switched_off(tmp_path):
    _, recorder, callback = train_late(tmp_path, 5, follow_run=False)
    assert list(recorder.rates) == list(range(8))
    assert len(callback.recorded.samples) == 8


@pytest.mark.parametrize(("start", "first"), [(3, 4), (6, 6)])
def test_resumed_trainer_is_moved_forward_never_back(tmp_path, start, first):
    """The node resumes from step 4 when the run is at step ``start``."""
    options = {**EPOCHS, "warmup_steps": 6}
    early, expected, _ = train_late(tmp_path, save_strategy="steps", save_steps=4, save_total_limit=20, **options)
    trainer, recorder, _ = train_late(tmp_path, start, resume=str(tmp_path / "checkpoint-4"), **options)
    assert recorder.rates == rates_from(expected, first)
    assert trainer.read == early.read[first:]
    assert trainer.state.global_step == 24


def test_late_node_resumes_in_its_own_data(tmp_path):
    options = {**EPOCHS, "shares": {0: 6}}
    early, _, _ = train_late(tmp_path / "whole", 11, **options)
    train_late(tmp_path, 11, save_strategy="steps", save_steps=14, **options)
    again, _, _ = train_late(tmp_path, 14, resume=str(tmp_path / "checkpoint-14"), **options)
    assert again.read == early.read[3:]


def test_iterable_dataset_starts_at_its_beginning(tmp_path):
    trainer, recorder, _ = train_late(tmp_path, 5, data=Stream())
    assert list(recorder.rates) == [5, 6, 7]
    assert trainer.read == [[0, 1, 2, 3], [4, 5, 6, 7], [8, 9, 10, 11]]


@pytest.mark.parametrize(
    ("loader", "place"),
    [
        (DataLoader(rows(40), batch_size=4), EpochPosition(1, 6)),
        (DataLoader(rows(5), batch_size=None), EpochPosition(2, 0)),
        (DataLoader(Sized(40), batch_size=4), EpochPosition(1, 0)),
        ([1] * 10, EpochPosition(1, 0)),
        (DataLoader(Stream(), batch_size=4), None),
    ],
    ids=["map", "batches of the dataset", "stream with a length", "list", "stream"],
)
def test_only_indices_are_skipped(loader, place):
    """The position after eight steps of two batches each."""
    assert find_epoch_position(loader, 8, 2) == place


def test_late_trainer_ends_at_the_same_step(tmp_path):
    store, settings = MemoryMailbox(), DiLoCo(sync_every=2, fragments=1, overlap_steps=0, follow=False)
    for node, steps in {"a": 8, "b": 12}.items():
        callback = GradientMailCallback(store, settings, node=node, callbacks=[], split_work=False)
        trainer = make_trainer(tmp_path / node, callback, max_steps=steps)
        trainer.train()
        assert trainer.state.global_step == steps
    assert len(trainer.read) == 4
    assert trainer.state.log_history[-1]["gradientmail/global_step"] == 12
