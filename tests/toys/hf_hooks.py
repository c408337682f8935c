"""The script's own callbacks for the ``Trainer``."""

import time

import torch
from transformers import Trainer, TrainerCallback
from transformers.trainer_callback import ExportableState

from tests.device import DEVICE
from tests.toys.table import Table
from tests.toys.torch_hook import AWAITED_INTERVAL, AWAITED_STEPS, TorchHook


class Hook(TorchHook, TrainerCallback):
    trainer: Trainer


class Progress(Hook):
    def on_evaluate(self, args, state, control, **_):
        self.node.write("report", step=state.global_step)

    def on_epoch_end(self, args, state, control, **_):
        self.node.write("epoch")

    def on_log(self, args, state, control, logs, **_):
        self.node.write("job loss", loss=logs.get("gradientmail/job_loss"))
        if "loss" in logs:
            self.node.write("log", step=state.global_step, loss=logs["loss"])


class Results(Hook):
    """Needs only the metrics, and adds one."""

    def on_evaluate(self, args, state, control, metrics, **_):
        if "eval_first_sum" in metrics:
            metrics["eval_derived"] = 2 * metrics["eval_first_score"]
            self.note_result(state.global_step, metrics, "eval_first_")

    def on_step_end(self, args, state, control, **_):
        self.table.extra.requires_grad_(0 < self.toy.unfreezes_at <= state.global_step)


class OwnStopping(Hook):
    def on_evaluate(self, args, state, control, metrics, **_):
        if "eval_first_score" in metrics:
            control.should_training_stop |= self.should_stop_after(metrics["eval_first_score"])


class Leaving(Hook):
    def on_step_end(self, args, state, control, **_):
        control.should_training_stop |= state.global_step >= self.toy.leaves_at


class Notice(Hook):
    def on_evaluate(self, args, state, control, **_):
        control.should_training_stop |= self.toy.name == "notice"


class Deadline(Hook):
    def on_evaluate(self, args, state, control, **_):
        control.should_training_stop |= (
            self.toy.name == "deadline" and state.global_step > self.toy.every and time.time() > 0
        )


class Counting(Hook, ExportableState):
    begun = 0

    def on_step_begin(self, *_, **__):
        self.begun += 1

    def on_step_end(self, args, state, control, **_):
        self.calls += 1
        self.node.write("count", step=state.global_step, begun=self.begun, calls=self.calls)

    def state(self):
        return {"args": {}, "attributes": {"begun": self.begun, "calls": self.calls}}


class Switch(Hook):
    def on_step_begin(self, args, state, control, **_):
        self.switch(state.global_step)


class Watcher(Hook):
    """Needs every step and each scored model, and halves the rate after each evaluation."""

    def on_step_begin(self, args, state, control, **_):
        self.begin_step(state.global_step)

    def on_step_end(self, args, state, control, **_):
        self.end_step(state.global_step)
        if self.toy.moves_evaluation and self.toy.every - 1 <= state.global_step <= self.toy.every:
            control.should_evaluate = not control.should_evaluate
        control.should_save |= control.should_evaluate

    def on_epoch_end(self, args, state, control, **_):
        self.end_epoch(state.global_step)
        self.trainer.log({"train_runtime": 1.0})

    def on_evaluate(self, args, state, control, metrics, **_):
        self.note_result(state.global_step, metrics, "eval_")
        self.table.group["lr"] /= 2


class Awaiting(Hook):
    def on_step_begin(self, args, state, control, **_):
        if state.global_step in AWAITED_STEPS:
            self.node.write("before", step=state.global_step)

    def on_step_end(self, args, state, control, **_):
        if state.global_step % AWAITED_INTERVAL == 0:
            self.node.write("after", step=state.global_step)


class Average(Hook):
    """Swaps a moving average in for each evaluation and its checkpoint, and ends with it."""

    def __init__(self, table: Table) -> None:
        super().__init__(table)
        self.mean = torch.zeros(self.toy.samples, device=DEVICE)

    def on_step_end(self, args, state, control, **_):
        self.mean.lerp_(self.table.weights.data, 0.2)
        if control.should_evaluate:
            self.on_save()

    def on_save(self, *_, **__):
        self.table.weights.data, self.mean = self.mean, self.table.weights.data

    def on_train_end(self, *_, **__):
        self.table.weights.data.copy_(self.mean)


class UnfreezingTrainer(Trainer):
    def compute_loss(self, *args, **kwargs):
        if self.state.global_step == self.model.node.toy.unfreezes_inside_at:
            self.model.node.write("inside", step=self.state.global_step)
            self.model.extra.requires_grad_(True)
        return super().compute_loss(*args, **kwargs)
