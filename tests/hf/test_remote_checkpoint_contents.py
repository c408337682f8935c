"""A node that crashes continues from its remote checkpoint on another machine.

The result is compared, bit for bit, with a node that was never interrupted. In one test the crash is a SIGKILL, in the
others an exception.
"""

from dataclasses import replace
from pathlib import Path
from typing import Any

import peft
import pytest
import torch
from transformers import TrainerCallback

from gradientmail_core.errors import ConfigurationError
from gradientmail_core.events import RemoteCheckpointIncomplete, RemoteCheckpointSaved, RunResumed
from gradientmail_hf import GradientMailCallback
from tests.hf.nodes import Sized, Stream, fit, llama
from tests.killed_process import EXACT, FirstCheckpoint, killed_process, wait_to_be_killed

EVERY, STEPS = 6, 20


def node(folder: Path, **options: Any) -> GradientMailCallback:
    settings: dict[str, Any] = {"node": "a", "remote_checkpoint_every": EVERY, "algorithm": EXACT, "callbacks": ()}
    return GradientMailCallback((folder / "run").as_uri(), split_work=False, **{**settings, **options})


def model_with_dropout(seed: int) -> Any:
    """A model that uses random numbers in training."""
    return llama(seed, attention_dropout=0.5)


class Wait(TrainerCallback):
    """Calls ``end`` one step after the first remote checkpoint, when that is saved."""

    def __init__(self, end: Any) -> None:
        self.end, self.checkpoint = end, FirstCheckpoint()
        self.on_event = self.checkpoint.on_event

    def on_step_end(self, args: Any, state: Any, control: Any, **parts: Any) -> None:
        if state.global_step > EVERY:
            self.checkpoint.wait()
            self.end()


def train_until_killed(folder: str) -> None:
    """Train until the first remote checkpoint is saved, and wait to be killed."""
    wait = Wait(wait_to_be_killed)
    fit(folder, [node(Path(folder), callbacks=[wait.on_event]), wait], model_with_dropout(0), max_steps=STEPS)


def have_equal_parameters(one: Any, other: Any) -> bool:
    states = zip(one.model.state_dict().values(), other.model.state_dict().values(), strict=True)
    return all(torch.equal(*pair) for pair in states)


def test_killed_node_continues_bit_for_bit(tmp_path):
    module = "tests.hf.test_remote_checkpoint_contents"
    program = f"from {module} import train_until_killed; train_until_killed({str(tmp_path / 'broken')!r})"
    with killed_process(program):
        uninterrupted = fit(tmp_path / "whole", node(tmp_path / "whole"), model_with_dropout(0), max_steps=STEPS)

    events: list[Any] = []
    restarted = fit(
        tmp_path / "empty",
        node(tmp_path / "broken", callbacks=[events.append]),
        model_with_dropout(99),
        max_steps=STEPS,
    )
    assert [event.step for event in events if isinstance(event, RunResumed)] == [EVERY]
    assert restarted.read == uninterrupted.read[EVERY:], "its position in the data"
    assert have_equal_parameters(uninterrupted, restarted)
    assert restarted.state.global_step == STEPS
    assert restarted.lr_scheduler.state_dict() == uninterrupted.lr_scheduler.state_dict()
    assert not [event for event in events if isinstance(event, RemoteCheckpointIncomplete)]


def model_with_adapter(seed: int) -> Any:
    """A frozen model, the same for every seed, with a trainable adapter."""
    torch.manual_seed(0)
    model = peft.get_peft_model(llama(0), peft.LoraConfig(r=2, target_modules=["q_proj"], lora_dropout=0.5))
    with torch.no_grad():
        for parameter in model.parameters():
            if parameter.requires_grad:
                parameter.add_(seed)
    torch.manual_seed(seed)
    return model


@pytest.mark.parametrize(
    ("model", "data", "settings"),
    [
        (model_with_adapter, None, EXACT),
        (model_with_dropout, None, replace(EXACT, global_batch_size=3)),
        (model_with_dropout, lambda: Sized(32), EXACT),
        (model_with_dropout, Stream, EXACT),
    ],
    ids=["adapter", "share", "sized stream", "stream"],
)
def test_all_kinds_of_models_and_data_continue(tmp_path, model, data, settings):
    def train(folder: Path, seed: int, *more: Any, **options: Any) -> Any:
        callback = node(folder, algorithm=settings, **options)
        return fit(tmp_path, [callback, *more], model(seed), data() if data is not None else None, max_steps=STEPS)

    def fail() -> None:
        raise ZeroDivisionError("the machine is gone")

    uninterrupted, wait, saved = train(tmp_path / "whole", 0), Wait(fail), list[Any]()
    with pytest.raises(ZeroDivisionError):
        train(tmp_path / "broken", 0, wait, callbacks=[wait.on_event, saved.append])
    restarted = train(tmp_path / "broken", 7)
    assert restarted.read == uninterrupted.read[EVERY:]
    assert have_equal_parameters(uninterrupted, restarted)
    sizes = [event.bytes for event in saved if isinstance(event, RemoteCheckpointSaved)]
    assert all((size < 20_000) is (model is model_with_adapter) for size in sizes), "frozen parameters are not saved"


def test_omitted_parts_are_reported(tmp_path):
    events: list[Any] = []
    options = {
        "ignore_data_skip": True,
        "load_best_model_at_end": True,
        "eval_strategy": "steps",
        "save_strategy": "steps",
    }
    data = [{"input_ids": torch.arange(3, 9), "labels": torch.arange(3, 9)}] * 4
    fit(tmp_path, node(tmp_path, callbacks=[events.append]), eval_dataset=data, **options)
    assert {event.part for event in events if isinstance(event, RemoteCheckpointIncomplete)} == {
        "the best checkpoint",
        "the position in the data",
    }


def test_chosen_checkpoint_takes_precedence(tmp_path):
    callback = node(tmp_path, follow_run=False)
    trainer = fit(tmp_path, callback, save_strategy="steps", save_steps=3)
    assert len(trainer.read) == 8
    trainer.train()
    assert len(trainer.read) == 16, "a second training in the same process doesn't restore the checkpoint"
    restarted = fit(tmp_path / "other", node(tmp_path, follow_run=False), max_steps=0, num_train_epochs=0)
    restarted.args.max_steps = 8
    restarted.train(resume_from_checkpoint=str(tmp_path / "checkpoint-3"))
    assert len(restarted.read) == 5


def test_remote_checkpoint_needs_a_node_name():
    with pytest.raises(ConfigurationError, match="fixed node name"):
        GradientMailCallback("file:///there", remote_checkpoint_every=5)
    with pytest.raises(ConfigurationError, match="remote_checkpoint_every is 0"):
        GradientMailCallback("file:///there", remote_checkpoint_every=0, node="a")


def test_nothing_is_saved_after_unfreezing(tmp_path, caplog):
    class Unfreeze(TrainerCallback):
        def on_epoch_begin(self, args, state, control, **parts):
            if state.global_step:
                frozen.pop().requires_grad_(True)

    model, events = llama(), []
    optimizer = torch.optim.AdamW(model.parameters())
    frozen = [model.model.norm.requires_grad_(False), model.model.layers[0].mlp.requires_grad_(False)]
    callbacks = [Unfreeze(), node(tmp_path, callbacks=[events.append])]
    fit(tmp_path, callbacks, model, max_steps=24, optimizers=(optimizer, None))
    assert len(list(tmp_path.glob("run/stage-*"))) == 2 and not list(tmp_path.glob("run/stage-*/checkpoints/*/*"))
    assert caplog.text.count("saves no more remote checkpoints") == 1
