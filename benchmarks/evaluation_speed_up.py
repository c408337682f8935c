"""The speed-up of a job that spends a quarter of one machine's time on evaluation.

    python -m benchmarks.evaluation_speed_up

Each machine is a process with a Hugging Face ``Trainer`` and default settings, and they share a directory. Sleeps stand
for the GPU. The time is that of ``train()`` on the slowest machine, with joining, leaving and loading the best model.
"""

import argparse
import contextlib
import io
import multiprocessing
import os
import tempfile
import time
from typing import NamedTuple

import torch
from transformers import Trainer, TrainerCallback, TrainerControl, TrainerState, TrainingArguments

from gradientmail_hf import GradientMailCallback

BATCH = 8
HELD_OUT = 1024


class Measurement(NamedTuple):
    """One machine's time in ``train()``, the number of evaluations that it ran, and the best held-out loss."""

    seconds: float
    evaluations: int
    loss: float


class PaddedModel(torch.nn.Module):
    """A small classifier whose steps and evaluations take as long as the ``options`` say."""

    def __init__(self, options: argparse.Namespace) -> None:
        super().__init__()
        self.layers = torch.nn.Sequential(torch.nn.Linear(16, 128), torch.nn.ReLU(), torch.nn.Linear(128, 4))
        self._step_seconds = options.step_seconds
        self.evaluations = 0
        self._evaluation_seconds = options.steps * options.step_seconds / 3 / options.evaluations

    def forward(self, x: torch.Tensor, labels: torch.Tensor) -> dict[str, torch.Tensor]:
        time.sleep(self._step_seconds if self.training else self._evaluation_seconds)
        self.evaluations += not self.training
        return {"loss": torch.nn.functional.cross_entropy(self.layers(x), labels)}


class MovingAverage(TrainerCallback):
    """Averages the weights at each step, and swaps the average in for each evaluation and its checkpoint."""

    def __init__(self, model: torch.nn.Module) -> None:
        self._pairs = [(parameter, parameter.detach().clone()) for parameter in model.parameters()]

    def on_step_end(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **_: object) -> None:
        for weights, average in self._pairs:
            average.lerp_(weights.data, 0.02)
        if control.should_evaluate:
            self.on_save()

    def on_save(self, *_: object, **__: object) -> None:
        for weights, average in self._pairs:
            weights.data, average.data = average.data, weights.data


def train(options: argparse.Namespace, mailbox: str | None) -> Measurement:
    """Train as one of the machines at ``mailbox``, or without GradientMail if that is None."""
    torch.set_num_threads(1)
    torch.manual_seed(0)
    rows = [{"x": x, "labels": x[:4].argmax()} for x in torch.randn(HELD_OUT + options.steps * BATCH, 16)]
    model = PaddedModel(options)
    every = options.steps // options.evaluations
    with tempfile.TemporaryDirectory() as folder, contextlib.redirect_stdout(io.StringIO()):
        args = TrainingArguments(
            folder, max_steps=options.steps, per_device_train_batch_size=BATCH, per_device_eval_batch_size=HELD_OUT,
            learning_rate=1e-3, eval_strategy="steps", eval_steps=every, save_steps=every, load_best_model_at_end=True,
            report_to=[], disable_tqdm=True, use_cpu=True,
        )  # fmt: skip
        trainer = Trainer(model, args, train_dataset=rows[HELD_OUT:], eval_dataset=rows[:HELD_OUT])
        if options.average:
            trainer.add_callback(MovingAverage(model))
        if mailbox is not None:
            trainer.add_callback(GradientMailCallback(mailbox, min_nodes=options.machines))
        started_at = time.monotonic()
        trainer.train()
        return Measurement(time.monotonic() - started_at, model.evaluations, trainer.state.best_metric or 0.0)


def main() -> None:
    """Train on one machine and on several at the same time, and print both results and the speed-up."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--machines", type=int, default=4)
    parser.add_argument("--steps", type=int, default=1000)
    parser.add_argument("--evaluations", type=int, default=10)
    parser.add_argument("--step-seconds", type=float, default=0.4)
    parser.add_argument("--average", action="store_true", help="score a moving average, which every machine then does")
    options = parser.parse_args()
    with (
        tempfile.TemporaryDirectory() as mailbox,
        multiprocessing.get_context("fork").Pool(options.machines + 1) as pool,
    ):
        stock, *nodes = pool.starmap(train, [(options, None), *[(options, mailbox)] * options.machines], chunksize=1)
    seconds = max(node.seconds for node in nodes)
    evaluations = sum(node.evaluations for node in nodes)
    print(f"one machine: {stock.seconds:.1f} s, {stock.evaluations} evaluations, best loss {stock.loss:.4f}")
    print(f"{len(nodes)} machines: {seconds:.1f} s, {evaluations} evaluations, best loss {nodes[0].loss:.4f}")
    print(f"speed-up {stock.seconds / seconds:.2f}, at a load of {os.getloadavg()[1]:.1f} on {os.cpu_count()} cores")


if __name__ == "__main__":
    main()
