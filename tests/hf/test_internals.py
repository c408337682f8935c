"""Finding the trainer of a callback, and checking whether it is supported."""

import pytest
from transformers import TrainerCallback
from transformers.trainer_callback import DefaultFlowCallback

from gradientmail_core.errors import ConfigurationError
from gradientmail_hf.internals import find_caller, insert_callback, set_loop_variables, wrap_method
from tests.hf.nodes import RecordingCallback, fit, make_trainer


class Finder(TrainerCallback):
    """Looks for its trainer in its events."""

    def __init__(self):
        self.found = {}

    def on_init_end(self, *args, **kwargs):
        self.found["init"] = find_caller(self)

    def on_train_begin(self, *args, **kwargs):
        self.found["train"] = find_caller(self)


def test_trainer_is_found_from_its_events(tmp_path):
    finder = Finder()
    trainer = make_trainer(tmp_path, finder, max_steps=2, save_strategy="steps", save_steps=1)
    assert finder.found["init"].trainer is trainer
    trainer.train()
    assert (finder.found["train"].trainer, finder.found["train"].checkpoint) == (trainer, None)
    again = make_trainer(tmp_path, finder, max_steps=2)
    again.train(resume_from_checkpoint=str(tmp_path / "checkpoint-1"))
    assert finder.found["train"].trainer is again
    assert finder.found["train"].checkpoint == str(tmp_path / "checkpoint-1")


def test_trainer_without_the_callback_is_ignored(tmp_path):
    mine, other = RecordingCallback(), make_trainer(tmp_path, [])

    class Calls(TrainerCallback):
        def on_train_begin(self, *args, **kwargs):
            found.append(find_caller(mine))

    found = []
    other.add_callback(Calls())
    other.args.max_steps = 1
    other.train()
    assert found == [None]


def test_attach_adds_the_callback_once(tmp_path):
    callback, trainer = RecordingCallback(), make_trainer(tmp_path, [])
    callback.attach(trainer)
    callback.attach(trainer)
    assert [known for known in trainer.callback_handler.callbacks if known is callback] == [callback]
    trainer.train()
    assert callback.recorded.names == ["join", "step", "close"]


def test_callback_is_inserted_behind_the_default_flow(tmp_path):
    callback = RecordingCallback()
    trainer = make_trainer(tmp_path, [TrainerCallback(), callback])
    callbacks = trainer.callback_handler.callbacks
    assert isinstance(callbacks[0], DefaultFlowCallback)
    assert callbacks[1] is callback
    trainer.callback_handler.callbacks = [callbacks[2]]
    insert_callback(trainer, callback)
    assert trainer.callback_handler.callbacks == [callback, callbacks[2]]


def test_two_callbacks_are_refused(tmp_path):
    with pytest.raises(ConfigurationError, match="two RecordingCallbacks"):
        make_trainer(tmp_path, [RecordingCallback(), RecordingCallback()])


def test_method_is_wrapped_on_one_trainer_only(tmp_path):
    trainer, other = make_trainer(tmp_path, []), make_trainer(tmp_path, [])
    wrap_method(trainer, "num_examples", lambda stock: lambda loader: stock(loader) + 1)
    wrap_method(trainer, "no_such_method", lambda stock: stock)
    loader = trainer.get_train_dataloader()
    assert (trainer.num_examples(loader), other.num_examples(loader)) == (33, 32)
    assert trainer.num_examples.__name__ == "num_examples"
    assert not hasattr(trainer, "no_such_method")


def test_loop_of_transformers_4_starts_where_it_is_told():
    class OldTrainer:
        def train(self):
            epochs_trained = 0
            set_loop_variables(self, epochs_trained=2)
            return list(range(epochs_trained, 4))

    assert OldTrainer().train() == [2, 3]
    with pytest.raises(ConfigurationError, match=r"transformers 5\.3 or newer"):
        set_loop_variables(OldTrainer(), epochs_trained=2)


def test_callback_needs_a_trainer():
    with pytest.raises(ConfigurationError, match="not called by a Trainer"):
        RecordingCallback().on_train_begin(None, None, None)


def test_missing_private_name_names_the_versions(tmp_path, monkeypatch):
    monkeypatch.delattr("transformers.Trainer._load_rng_state")
    callback = RecordingCallback(split_work=True)
    with pytest.raises(ConfigurationError, match=r"_load_rng_state.*Install transformers 4\.56 to"):
        fit(tmp_path, callback)
    assert callback.sessions == []


def test_split_work_names_the_oldest_version(tmp_path, monkeypatch):
    monkeypatch.setattr("gradientmail_hf.internals.transformers.__version__", "4.55.4")
    with pytest.raises(ConfigurationError, match=r"4\.56 or newer, and this is 4\.55\.4"):
        fit(tmp_path, RecordingCallback(split_work=True))
