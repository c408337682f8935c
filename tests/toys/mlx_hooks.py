"""The script's own callbacks for mlx-lm, which takes one."""

from mlx.nn import Module
from mlx.optimizers import Optimizer
from mlx_lm.tuner.callbacks import TrainingCallback

from tests.toys.node import Node


class Hook(TrainingCallback):
    def __init__(self, node: Node, model: Module, optimizer: Optimizer) -> None:
        self.node = node
        self.model = model
        self.optimizer = optimizer


class Progress(Hook):
    def on_val_loss_report(self, report):
        self.node.write("report", step=(report["iteration"] + 1) / self.node.toy.accumulate)

    def on_train_loss_report(self, report):
        self.node.write("log", step=report["iteration"] / self.node.toy.accumulate, loss=report["train_loss"])
        if self.node.toy.draws_noise:
            self.node.write("noise", draws=[report["train_loss"]])


class Results(Hook):
    """mlx-lm has no best model and no early stopping. This halves the rate after each evaluation."""

    def on_val_loss_report(self, report):
        self.node.note_result(report["iteration"] + 1, 0.0, report["val_loss"], self.model.lora_b)
        self.optimizer.learning_rate = self.optimizer.learning_rate / 2


class Watcher(Results):
    def on_train_loss_report(self, report):
        if 0 < self.node.toy.leaves_at < report["iteration"]:  # only a stock run gets so far
            raise KeyboardInterrupt
        self.node.write("step", step=report["iteration"])
