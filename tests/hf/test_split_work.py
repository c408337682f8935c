"""What only the Trainer does with ``split_work``. ``tests/split_work`` has what all plugins do."""

import threading

import pytest
import torch
from transformers import TrainerCallback

from gradientmail_core.errors import RunMismatch
from gradientmail_core.events import RoundCommitted
from gradientmail_hf import GradientMailCallback
from gradientmail_hf.internals import log_evaluate_and_save
from tests.hf.nodes import llama, make_trainer
from tests.hf.test_trl import grpo, sft, tokenizer  # noqa: F401  # a fixture

EPOCHS = {"max_steps": -1, "num_train_epochs": 2}


def share(folder, **options):
    return GradientMailCallback(folder / "run", split_work=True, **options)


def rows_of(*trainers):
    return sorted(row for trainer in trainers for batch in trainer.read for row in batch)


@pytest.mark.parametrize("source", ["checkpoint", "remote checkpoint", "nothing"])
@pytest.mark.usefixtures("resumes")
def test_interrupted_job_continues(source, tmp_path):
    options = {"node": "a", "remote_checkpoint_every": 4 if source == "remote checkpoint" else None}
    settings = {**EPOCHS, "save_strategy": "steps", "save_steps": 4}
    first = make_trainer(tmp_path / "out", share(tmp_path, **options), failures={6: KeyboardInterrupt()}, **settings)
    with pytest.raises(KeyboardInterrupt):
        first.train()
    second = make_trainer(tmp_path / "out", share(tmp_path, **options), **settings)
    second.train(resume_from_checkpoint=source == "checkpoint")

    assert rows_of(first, second) == sorted(2 * list(range(32)))
    assert (second.state.global_step, second.state.epoch, second.lr_scheduler.get_last_lr()[0]) == (16, 2.0, 0.0)


def test_new_run_continues_a_checkpoint_of_one_machine(tmp_path):
    stock = make_trainer(tmp_path / "out", [], **EPOCHS, save_strategy="steps", save_steps=5)
    stock.train()
    resumed = make_trainer(tmp_path / "out", share(tmp_path), **EPOCHS)
    resumed.train(resume_from_checkpoint=str(tmp_path / "out/checkpoint-5"))

    assert resumed.read == stock.read[5:]
    assert torch.equal(resumed.model.lm_head.weight, stock.model.lm_head.weight)


def test_second_training_is_a_job_of_its_own(tmp_path):
    trainer = make_trainer(tmp_path / "out", share(tmp_path))
    trainer.train()
    trainer.train()
    assert rows_of(trainer) == sorted(2 * list(range(32)))


def test_job_continues_when_parameters_become_trainable(tmp_path):
    class Unfreeze(TrainerCallback):
        def on_epoch_end(self, args, state, control, model, **_):
            model.requires_grad_(True)

    model = llama()
    model.model.layers.requires_grad_(False)
    trainer = make_trainer(tmp_path / "out", [share(tmp_path), Unfreeze()], model, **EPOCHS)
    trainer.train()

    assert rows_of(trainer) == sorted(2 * list(range(32)))
    assert len(list((tmp_path / "run").glob("stage-1-*/job"))) == 1


def test_trl_trains_as_without_a_run(tmp_path, tokenizer):  # noqa: F811
    (stock, _), (alone, _) = (sft(tmp_path, tokenizer, callback) for callback in (TrainerCallback(), share(tmp_path)))
    assert torch.equal(alone.model.lm_head.weight, stock.model.lm_head.weight)


def test_grpo_keeps_its_groups(tmp_path, tokenizer):  # noqa: F811
    callbacks = TrainerCallback(), share(tmp_path)
    (_, stock), (_, alone) = (grpo(tmp_path, tokenizer, one, gradient_accumulation_steps=2) for one in callbacks)
    assert alone == stock


def test_batch_size_search_is_warned_about(tmp_path, caplog):
    merged = threading.Event()

    class WaitForMerge(TrainerCallback):
        """Without a merged step, the smaller batch would begin a new training."""

        def on_step_begin(self, args, state, control, **_):
            assert state.global_step < 2 or merged.wait(60)

    shared = share(tmp_path, callbacks=[lambda event: isinstance(event, RoundCommitted) and merged.set()])
    options = {"failures": {2: RuntimeError("CUDA out of memory.")}, "auto_find_batch_size": True}
    trainer = make_trainer(tmp_path / "out", [shared, WaitForMerge()], **options, **EPOCHS)
    with pytest.raises(RunMismatch):
        trainer.train()
    assert "auto_find_batch_size doesn't work with split_work" in caplog.text


def test_log_after_another_nodes_step_has_the_last_gradient_norm(tmp_path):
    trainer = make_trainer(tmp_path / "out", share(tmp_path), logging_strategy="no")

    class LogWithoutNorm(TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            if state.global_step == 3:
                control.should_log = True
                log_evaluate_and_save(trainer, None, 0.0)

    trainer.add_callback(LogWithoutNorm())
    trainer.train()

    assert trainer.state.log_history[0]["grad_norm"] > 0
