"""The session joins, steps and leaves at the right moment, however the Trainer trains."""

import json
import signal
from pathlib import Path

import numpy as np
import pytest
import torch
import transformers
from transformers import EarlyStoppingCallback, TrainerCallback

from gradientmail_core import Session
from gradientmail_core.algorithms.diloco import DiLoCo
from gradientmail_core.errors import ConfigurationError
from gradientmail_core.mailbox import MemoryMailbox
from gradientmail_hf import GradientMailCallback
from tests.hf.nodes import LENGTH, RecordingCallback, fit, llama, make_trainer, rows
from tests.sessions import LAST

EIGHT = [4 * LENGTH] * 8


def embedding(model):
    return model.model.embed_tokens.weight


# Steps and tokens


def test_each_optimizer_step_is_a_step(tmp_path):
    callback = RecordingCallback()
    fit(tmp_path, callback)
    assert callback.recorded.names == ["join", "step", "close"]
    assert callback.recorded.samples == EIGHT
    assert callback.recorded.last_step == 8


@pytest.mark.parametrize(("accumulate", "expected"), [(2, [8] * 4), (3, [12, 12, 8]), (8, [32])])
def test_accumulated_batches_are_one_step(tmp_path, accumulate, expected):
    callback = RecordingCallback()
    fit(tmp_path, callback, gradient_accumulation_steps=accumulate, max_steps=-1, num_train_epochs=1)
    assert callback.recorded.samples == [LENGTH * rows for rows in expected]


def test_short_last_batch_counts_its_own_tokens(tmp_path):
    callback = RecordingCallback()
    fit(tmp_path, callback, data=rows(10), max_steps=-1, num_train_epochs=1)
    assert callback.recorded.samples == [24, 24, 12]


class SkippingScaler(torch.amp.GradScaler):
    """Finds an overflow in the steps ``skip``, as in fp16 training."""

    def __init__(self, skip):
        super().__init__("cpu", init_scale=1.0, growth_interval=10**6)
        self._skip, self._asked = skip, 0

    def scale(self, outputs):
        self._asked += 1
        return super().scale(outputs) * (float("inf") if self._asked in self._skip else 1.0)


@pytest.mark.parametrize("optimizer", ["adamw_torch", "adamw_torch_fused"])
def test_tokens_of_overflowed_step_count_with_the_next(tmp_path, optimizer):
    """A fused optimizer is called in spite of the overflow, and Accelerate reports a step."""
    callback = RecordingCallback()
    trainer = make_trainer(tmp_path, callback, max_grad_norm=0.0, optim=optimizer)
    trainer.accelerator.scaler = SkippingScaler({2, 5})
    trainer.train()
    assert trainer.state.global_step == 8
    assert callback.recorded.samples == [24, 48, 24, 48, 24, 24]


def test_trainers_token_count_takes_precedence(tmp_path):
    padded = rows()
    for row in padded:
        row["attention_mask"] = torch.ones(LENGTH, dtype=torch.long)
        row["attention_mask"][4:] = 0
    callback = RecordingCallback()
    trainer = fit(
        tmp_path, callback, data=padded, include_num_input_tokens_seen="non_padding", gradient_accumulation_steps=2
    )
    assert callback.recorded.samples == [32] * 8
    assert trainer.state.num_input_tokens_seen == 32 * 8


def test_custom_token_count(tmp_path):
    callback = RecordingCallback(tokens=lambda batch: len(batch["input_ids"]))
    fit(tmp_path, callback, include_num_input_tokens_seen="all")
    assert callback.recorded.samples == [4] * 8


# Commits


def test_callbacks_evaluation_and_checkpoint_see_a_commit(tmp_path):
    seen = []

    class Watch(TrainerCallback):
        def on_step_end(self, args, state, control, **kwargs):
            if state.global_step == 2:
                seen.append(("step", embedding(kwargs["model"])[0, 0].item()))

        def on_prediction_step(self, args, state, control, **kwargs):
            seen.append(("evaluation", embedding(kwargs["model"])[0, 0].item()))

        def on_save(self, args, state, control, **kwargs):
            seen.append(("save", embedding(kwargs["model"])[0, 0].item()))

    callback = RecordingCallback(commits={2: 7.0})
    options = {"eval_strategy": "steps", "eval_steps": 2, "save_strategy": "steps", "save_steps": 2, "max_steps": 3}
    fit(tmp_path, [Watch(), callback], eval_dataset=rows(4), **options)
    assert [entry for entry in seen if entry[1] == 7.0] == [("step", 7.0), ("evaluation", 7.0), ("save", 7.0)]


def test_session_reads_parameters_after_the_optimizer_step(tmp_path):
    callback = RecordingCallback(commits={1: 0.0})
    fit(tmp_path / "run", callback, max_steps=1)
    twin = RecordingCallback()
    fit(tmp_path / "twin", twin, max_steps=1)
    assert np.array_equal(callback.recorded.before_commit[0], twin.recorded.values())


def test_commit_keeps_optimizer_state(tmp_path):
    callback = RecordingCallback(commits={4: 0.5})
    trainer = fit(tmp_path, callback)
    state = trainer.optimizer.optimizer.state
    assert {id(parameter) for parameter in trainer.model.parameters()} == {id(key) for key in state}
    assert all(entry["step"] == 8 for entry in state.values())


def test_optimizer_reset_clears_its_state(tmp_path):
    callback = RecordingCallback()
    found = []

    class Watch(TrainerCallback):
        def on_step_end(self, args, state, control, **kwargs):
            if state.global_step == 4:
                callback.recorded.model.reset_optimizer()
                found.append(len(kwargs["optimizer"].optimizer.state))

    trainer = fit(tmp_path, [callback, Watch()])
    assert found == [0]
    assert all(entry["step"] == 4 for entry in trainer.optimizer.optimizer.state.values())


# Trainings without a session


def test_run_is_joined_only_for_training(tmp_path):
    callback = RecordingCallback()
    fit(tmp_path, callback, max_steps=-1, num_train_epochs=0)
    trainer = make_trainer(tmp_path, callback, eval_dataset=rows(4))
    trainer.evaluate()
    trainer.predict(rows(4))
    assert callback.sessions == []


def test_hyperparameter_search_is_refused(tmp_path, monkeypatch):
    monkeypatch.setattr(transformers.integrations.integration_utils, "is_ray_tune_available", lambda: True)
    callback = RecordingCallback()
    trainer = make_trainer(tmp_path, callback, model_init=lambda: llama())
    with pytest.raises(ConfigurationError, match="hyperparameter search"):
        trainer.train(trial={"learning_rate": 1e-3})
    assert callback.sessions == []


# The end of a training


def test_second_training_opens_a_second_session(tmp_path):
    callback = RecordingCallback()
    trainer = fit(tmp_path, callback)
    trainer.train()
    assert [session.samples for session in callback.sessions] == [EIGHT, EIGHT]
    assert sum(known is callback for known in trainer.callback_handler.callbacks) == 1


def test_callback_can_be_used_with_another_trainer(tmp_path):
    callback = RecordingCallback()
    fit(tmp_path, callback)
    fit(tmp_path, callback, max_steps=2)
    assert [session.samples for session in callback.sessions] == [EIGHT, EIGHT[:2]]


def test_session_closes_before_the_last_evaluation(tmp_path):
    callback = RecordingCallback(commits={LAST: 3.0})
    seen = []

    class Watch(TrainerCallback):
        def on_prediction_step(self, args, state, control, **kwargs):
            seen.append((state.global_step, callback.recorded.names[-1], embedding(kwargs["model"])[0, 0].item()))

    trainer = fit(tmp_path, [callback, Watch()], eval_dataset=rows(4), eval_strategy="epoch", save_strategy="epoch")
    assert seen[-1] == (8, "close", 3.0)
    assert torch.all(embedding(trainer.model) == 3.0)


def best_model_options():
    return {
        "load_best_model_at_end": True,
        "metric_for_best_model": "loss",
        "eval_strategy": "steps",
        "eval_steps": 2,
        "save_strategy": "steps",
        "save_steps": 2,
        "eval_dataset": rows(4),
    }


def test_last_commit_does_not_overwrite_the_best_model(tmp_path):
    """Step 2 has the lowest loss, so its parameters are loaded at the end."""
    callback = RecordingCallback(commits={3: 9.0, 4: 9.0, 5: 9.0, LAST: 9.0})
    trainer = fit(tmp_path, callback, **best_model_options(), max_steps=6)
    assert trainer.state.best_global_step == 2
    assert callback.recorded.names == ["join", "step", "pause", "resume", "step", "pause", "resume", "step", "close"]
    assert embedding(trainer.model).abs().max() < 5.0


def test_early_stopping_closes_the_session(tmp_path):
    callback = RecordingCallback(commits={4: 9.0, LAST: 9.0})
    trainer = fit(tmp_path, [callback, EarlyStoppingCallback(1)], **best_model_options(), max_steps=20)
    assert trainer.state.global_step == 4
    assert callback.recorded.names[-1] == "close"
    assert len(callback.recorded.samples) == trainer.state.global_step
    assert embedding(trainer.model).abs().max() < 5.0


def test_checkpoint_of_a_stopped_training_contains_the_last_merge(tmp_path):
    class Stop(TrainerCallback):
        def on_step_end(self, args, state, control, **kwargs):
            control.should_training_stop = state.global_step == 3

    trainer = fit(tmp_path, [RecordingCallback(commits={LAST: 9.0}), Stop()], save_strategy="steps", save_steps=3)
    assert trainer.state.global_step == 3
    saved = type(trainer.model).from_pretrained(tmp_path / "checkpoint-3")
    assert set(embedding(saved).flatten().tolist()) == {9.0}


def test_loader_that_ends_early_closes_the_session(tmp_path):
    class Short(torch.utils.data.IterableDataset):
        def __iter__(self):
            yield from rows(8)

    callback = RecordingCallback()

    class Stop(TrainerCallback):
        def on_epoch_end(self, args, state, control, **kwargs):
            control.should_training_stop = True

    fit(tmp_path, [callback, Stop()], data=Short(), max_steps=20)
    assert callback.recorded.names == ["join", "step", "close"]
    assert callback.recorded.samples == EIGHT[:2]


@pytest.mark.parametrize("error", [ZeroDivisionError("oh"), KeyboardInterrupt()], ids=["exception", "ctrl-c"])
def test_exception_aborts_the_session(tmp_path, error):
    callback = RecordingCallback()
    with pytest.raises(type(error)):
        fit(tmp_path, callback, failures={2: error})
    reason = "ZeroDivisionError: oh" if isinstance(error, ZeroDivisionError) else "KeyboardInterrupt"
    assert callback.recorded.calls[-1] == ("abort", reason)
    assert callback.recorded.names == ["join", "step", "abort"]


def test_exception_aborts_if_the_callback_was_added_later(tmp_path):
    callback = RecordingCallback()
    trainer = make_trainer(tmp_path, [], failures={2: ZeroDivisionError("oh")})
    trainer.add_callback(callback)
    with pytest.raises(ZeroDivisionError):
        trainer.train()
    assert callback.recorded.calls[-1] == ("abort", "ZeroDivisionError: oh")


def test_exception_in_another_callback_or_the_data_aborts(tmp_path):
    class Broken(TrainerCallback):
        def on_step_end(self, args, state, control, **kwargs):
            raise ZeroDivisionError("oh")

    callback = RecordingCallback()
    with pytest.raises(ZeroDivisionError):
        fit(tmp_path, [callback, Broken()])
    assert callback.recorded.names == ["join", "step", "abort"]
    callback = RecordingCallback()
    with pytest.raises(KeyError):
        fit(tmp_path, callback, data=[*rows(3), {"labels": torch.zeros(LENGTH, dtype=torch.long)}])
    assert callback.recorded.names[-1] == "abort"


def test_sigterm_is_handled_until_the_node_has_left(tmp_path, monkeypatch):
    abort, handlers = Session.abort, []

    def note_handler(node, reason):
        handlers.append(signal.getsignal(signal.SIGTERM))
        abort(node, reason)

    monkeypatch.setattr(Session, "abort", note_handler)
    with pytest.raises(KeyError):
        fit(tmp_path, RecordingCallback(), data=[*rows(3), {"labels": torch.zeros(LENGTH, dtype=torch.long)}])
    assert len(handlers) == 1 and handlers[0] != signal.SIG_DFL
    assert signal.getsignal(signal.SIGTERM) == signal.SIG_DFL


def test_sigterm_aborts_with_exit_code_143(tmp_path):
    class Killed(TrainerCallback):
        def on_step_end(self, args, state, control, **kwargs):
            if state.global_step == 2:
                signal.raise_signal(signal.SIGTERM)

    callback = RecordingCallback()
    with pytest.raises(SystemExit) as ended:
        fit(tmp_path, [callback, Killed()])
    assert ended.value.code == 143
    assert callback.recorded.names == ["join", "step", "abort"]
    assert signal.getsignal(signal.SIGTERM) == signal.SIG_DFL


def test_each_attempt_of_auto_find_batch_size_is_a_session(tmp_path):
    failures = {number: RuntimeError("CUDA out of memory.") for number in (2, 3)}
    callback = RecordingCallback()
    fit(tmp_path, callback, auto_find_batch_size=True, failures=failures, max_steps=4)
    assert [session.names[-1] for session in callback.sessions] == ["abort", "abort", "close"]
    assert callback.sessions[-1].samples == [LENGTH * 2] * 4


def test_auto_find_batch_size_rejoins_the_run(tmp_path):
    """With a real session: the lease of the failed attempt must be released."""
    settings = DiLoCo(sync_every=2, fragments=1, overlap_steps=0, follow=False)
    callback = GradientMailCallback(MemoryMailbox(), settings, node="a", callbacks=[], split_work=False)
    trainer = fit(tmp_path, callback, auto_find_batch_size=True, failures={5: RuntimeError("CUDA out of memory.")})
    assert trainer.state.global_step == 8 and len(trainer.read) == 9
    assert trainer.state.log_history[-1]["gradientmail/round"] == 4
    assert trainer.state.log_history[-1]["gradientmail/global_step"] == 8


def test_new_training_aborts_an_unfinished_one(tmp_path):
    """Some programs call the Trainer's loop directly, where an exception isn't noticed."""
    callback = RecordingCallback()
    trainer = make_trainer(tmp_path, callback, failures={2: ZeroDivisionError("oh")})
    vars(trainer).pop("_run_epoch")
    with pytest.raises(ZeroDivisionError):
        trainer._inner_training_loop(batch_size=4, args=trainer.args)
    trainer.train()
    assert callback.sessions[0].calls[-1] == ("abort", "a new training started")
    assert callback.sessions[1].samples == EIGHT


def test_session_failure_ends_the_training(tmp_path):
    callback = RecordingCallback(fail_at=3)
    with pytest.raises(RuntimeError, match="the store is gone"):
        fit(tmp_path, callback)
    assert callback.recorded.calls[-1] == ("abort", "RuntimeError: the store is gone")


def test_failing_abort_does_not_hide_the_exception(tmp_path):
    callback = RecordingCallback()

    class Broken(TrainerCallback):
        def on_step_end(self, args, state, control, **kwargs):
            def abort(reason):
                raise OSError("no network")

            callback.recorded.abort = abort
            raise ZeroDivisionError("oh")

    with pytest.raises(ZeroDivisionError):
        fit(tmp_path, [callback, Broken()])


# Evaluation


def evaluated_weights(folder, **options):
    callback = RecordingCallback(commits={1: 1.0}, **options)
    seen = []

    class Watch(TrainerCallback):
        def on_prediction_step(self, args, state, control, **kwargs):
            seen.append(bool(torch.all(embedding(kwargs["model"]) == 1.0)))

    twin = fit(folder / "twin", RecordingCallback(commits={1: 1.0}), max_steps=6)
    trainer = fit(
        folder,
        [callback, Watch()],
        eval_dataset={"x": rows(4), "y": rows(4)},
        eval_strategy="steps",
        eval_steps=2,
        max_steps=6,
        eval_on_start=True,
    )
    same = torch.equal(embedding(twin.model), embedding(trainer.model))
    return seen, callback.recorded.names, same


def test_evaluation_uses_own_parameters_and_pauses_the_node(tmp_path):
    seen, names, same = evaluated_weights(tmp_path)
    assert same
    assert seen == [False] * 8
    assert names == ["join", *["pause", "resume", "step"] * 3, "close"]


def test_global_evaluation_uses_committed_parameters(tmp_path):
    seen, names, same = evaluated_weights(tmp_path, evaluate="global")
    assert same
    assert seen == [True] * 6 + [False] * 2
    assert names == ["join", *["lend", "return", "step"] * 3, "close"]


def test_failed_global_evaluation_restores_own_parameters(tmp_path):
    callback = RecordingCallback(commits={1: 1.0}, evaluate="global")

    class Broken(TrainerCallback):
        def on_prediction_step(self, args, state, control, **kwargs):
            raise ZeroDivisionError("oh")

    trainer = make_trainer(tmp_path, [callback, Broken()], eval_dataset=rows(4), eval_strategy="steps", eval_steps=2)
    with pytest.raises(ZeroDivisionError):
        trainer.train()
    assert callback.recorded.names[-2:] == ["return", "abort"]
    assert not torch.all(embedding(trainer.model) == 1.0)


# Logs


def test_metrics_are_added_to_training_logs(tmp_path, monkeypatch):
    seen = []

    class Watch(TrainerCallback):
        def on_log(self, args, state, control, logs=None, **kwargs):
            seen.append(dict(logs))

    callback = RecordingCallback(commits={3: 1.0})
    trainer = fit(tmp_path, [Watch(), callback], logging_strategy="steps", logging_steps=4)
    assert [entry.get("gradientmail/round") for entry in seen] == [1.0, 1.0, 1.0]
    assert [entry.get("gradientmail/live_nodes") for entry in trainer.state.log_history] == [2.0, 2.0, 2.0]
    assert "loss" in seen[0] and "train_runtime" in seen[2]
    json.dumps(trainer.state.log_history)
    losses = list(map(float, callback.recorded.losses))
    assert len(losses) == 8 and sum(losses[:4]) / 4 == pytest.approx(seen[0]["loss"], rel=1e-4)


def test_evaluation_logs_have_no_metrics(tmp_path):
    trainer = fit(tmp_path, RecordingCallback(), eval_dataset=rows(4), eval_strategy="steps", eval_steps=8)
    logged = next(entry for entry in trainer.state.log_history if "eval_loss" in entry)
    assert not any(name.startswith("gradientmail/") for name in logged)


def test_reporting_integrations_see_the_metrics(tmp_path, monkeypatch):
    """The Trainer calls W&B, TensorBoard and others before the user's callbacks."""

    class Reporter(TrainerCallback):
        def on_log(self, args, state, control, logs=None, **kwargs):
            reported.append(logs.get("gradientmail/round"))

    reported = []
    monkeypatch.setattr(transformers.trainer, "get_reporting_integration_callbacks", lambda names: [Reporter])
    fit(tmp_path, RecordingCallback(commits={3: 1.0}), logging_strategy="steps", logging_steps=4)
    assert reported == [1.0, 1.0, 1.0]


def test_progress_bar_shows_the_machines(tmp_path, capsys):
    bars = []

    class Watch(TrainerCallback):
        def on_step_end(self, args, state, control, **kwargs):
            bars.extend(
                known.training_bar.postfix
                for known in trainer.callback_handler.callbacks
                if hasattr(known, "training_bar")
            )

    trainer = make_trainer(tmp_path, [RecordingCallback(commits={3: 1.0}), Watch()], disable_tqdm=False, max_steps=4)
    trainer.train()
    assert bars == [None, None, "machines=2", "machines=2"]


# Checkpoints


def saved(folder, callback=None, **options):
    callback = callback or RecordingCallback(commits={2: 1.0})
    return fit(folder, callback, save_strategy="steps", save_steps=4, **options)


def test_checkpoint_contains_the_nodes_progress(tmp_path):
    saved(tmp_path)
    content = json.loads(Path(tmp_path, "checkpoint-4", "gradientmail.json").read_text())
    expected = {"node": "a", "global_step": 4, "rounds": 1, "session": {"steps": 4}, "data_position": {}}
    assert content == {**expected, "stage": {"number": 0, "first_step": 0}}
    assert not Path(tmp_path, "checkpoint-8", "gradientmail.json").exists()


def test_only_a_node_that_saves_meanwhile_is_reported_as_overwritten(tmp_path, caplog):
    path = tmp_path / "checkpoint-4" / "gradientmail.json"

    class OtherNode(TrainerCallback):
        def on_step_end(self, args, state, control, **kwargs):
            path.touch()

    saved(tmp_path)
    saved(tmp_path, RecordingCallback(node="b"))
    assert "overwritten" not in caplog.text
    saved(tmp_path, [RecordingCallback(node="c"), OtherNode()])
    assert "of node b was overwritten by node c" in caplog.text


def test_resumed_node_keeps_its_name(tmp_path):
    callback = RecordingCallback(node=None, commits={2: 1.0})
    saved(tmp_path, callback)
    name = callback._node_name
    trainer = make_trainer(tmp_path, RecordingCallback(node=None), llama(1))
    trainer.train(resume_from_checkpoint=str(tmp_path / "checkpoint-4"))
    callback = trainer.callback_handler.callbacks[1]
    assert callback._node_name == name != ""
    assert callback.recorded.names == ["join", "step", "close"]
    assert callback.recorded.loaded == {"steps": 4}
    assert len(callback.recorded.samples) == 4


def callback_values(trainer):
    return trainer.callback_handler.callbacks[1].recorded.values()


def test_run_is_joined_with_restored_parameters(tmp_path):
    first = saved(tmp_path, RecordingCallback(), max_steps=4)
    callback = RecordingCallback()
    make_trainer(tmp_path, callback, llama(1), max_steps=4).train(resume_from_checkpoint=True)
    assert callback.sessions == []
    make_trainer(tmp_path, callback, llama(1), max_steps=6).train(resume_from_checkpoint=True)
    assert np.array_equal(callback.recorded.joined_with, callback_values(first))


def test_checkpoint_without_progress_file_resumes(tmp_path):
    fit(tmp_path, [], save_strategy="steps", save_steps=4)
    callback = RecordingCallback()
    trainer = make_trainer(tmp_path, callback, llama(1), save_strategy="steps", save_steps=4, max_steps=12)
    trainer.train(resume_from_checkpoint=str(tmp_path / "checkpoint-4"))
    assert callback.recorded.names == ["join", "step", "close"]
    assert Path(tmp_path, "checkpoint-8", "gradientmail.json").exists()


def test_checkpoint_resumes_without_the_callback(tmp_path):
    saved(tmp_path)
    trainer = make_trainer(tmp_path, [], llama(1), restore_callback_states_from_checkpoint=True)
    trainer.train(resume_from_checkpoint=str(tmp_path / "checkpoint-4"))
    assert trainer.state.global_step == 8


def test_restored_callback_states_keep_the_callback(tmp_path):
    saved(tmp_path)
    callback = RecordingCallback()
    trainer = make_trainer(tmp_path, callback, llama(1), restore_callback_states_from_checkpoint=True)
    trainer.train(resume_from_checkpoint=str(tmp_path / "checkpoint-4"))
    assert trainer.callback_handler.callbacks[1] is callback
    assert len(callback.recorded.samples) == 4


# Parameters


def test_newly_trainable_parameters_open_a_second_session(tmp_path):
    class Unfreeze(TrainerCallback):
        def on_epoch_end(self, args, state, control, **kwargs):
            embedding(kwargs["model"]).requires_grad_(True)

    model = llama()
    embedding(model).requires_grad_(False)
    callback = RecordingCallback()
    fit(tmp_path, [callback, Unfreeze()], model, max_steps=12)
    assert [session.names for session in callback.sessions] == [["join", "step", "close"]] * 2
    assert [len(session.samples) for session in callback.sessions] == [8, 4]
    sizes = [len(session.model.schema.tensors) for session in callback.sessions]
    assert sizes[1] == sizes[0] + 1


def test_frozen_model_is_refused(tmp_path):
    model = llama().requires_grad_(False)
    model.enable_input_require_grads()
    with pytest.raises(ConfigurationError, match="no trainable parameters"):
        fit(tmp_path, RecordingCallback(), model)
