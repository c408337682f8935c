"""The trainers' optimizer step without a trainer, for trainings on virtual time."""

import math
import random
from collections.abc import Sequence
from pathlib import Path

import torch

from benchmarks.finetune import gan
from benchmarks.finetune.job import Batch, Job
from benchmarks.finetune.jobs import load_job, measure_distance
from benchmarks.finetune.losses import compute_loss, evaluate
from benchmarks.finetune.rows import Result, Trial
from benchmarks.finetune.signals import Signals
from benchmarks.finetune.tasks import TASKS
from benchmarks.finetune.trainers import MAX_GRADIENT_NORM, Script


class PlainLoop:
    """Trains a job's model on the steps that it is given. Each epoch has another order."""

    def __init__(self, script: Script, job: Job) -> None:
        self._script = script
        self._job = job
        self._trained = job.trained
        is_game = script.task.optimizer == "two adams"
        self.optimizers = gan.make_optimizers(job.model, script.rate) if is_game else [script.make_optimizer(job)[0]]
        draw = random.Random(script.seed).sample
        count = len(job.samples)
        epochs = math.ceil(script.steps * script.task.batch / count)
        self._order = [index for _ in range(epochs) for index in draw(range(count), count)]
        self._average = [parameter.detach().clone() for parameter in self._trained if script.task.average_decay]
        self._averaged = 0.0
        job.model.train()

    def make_batch(self, number: int) -> Batch:
        job = self._job
        size = self._script.task.batch
        return job.collate([job.samples[index] for index in self._order[number * size : (number + 1) * size]])

    def step(self, numbers: Sequence[int], done: float) -> float:
        """Let each optimizer in turn make a step on the mean loss of some batches, and return that loss.

        Args:
            numbers: The numbers of the batches.
            done: How many of the job's steps are done, which decides the learning rate.
        """
        losses = [self._update(optimizer, numbers, done) for optimizer in self.optimizers]
        self._update_average(done + 1)
        return losses[0]

    def _update(self, optimizer: torch.optim.Optimizer, numbers: Sequence[int], done: float) -> float:
        for group in optimizer.param_groups:
            group["lr"] = group.setdefault("initial_lr", group["lr"]) * self._script.compute_rate_factor(done)
        optimizer.zero_grad()
        total = 0.0
        for number in numbers:
            torch.default_generator.manual_seed(10**6 * self._script.seed + number)  # for noise and completions
            torch.autograd.backward(loss := compute_loss(self._job, self.make_batch(number)) / len(numbers))
            total += loss.item()
        if self._script.task.clips:
            torch.nn.utils.clip_grad_norm_(self._trained, MAX_GRADIENT_NORM, foreach=True)
        optimizer.step()
        return total

    def finish(self) -> None:
        """Replace the trained weights with their moving average, if the task has one."""
        self._update_average(self._script.steps)
        for average, parameter in zip(self._average, self._trained, strict=False):
            parameter.data.copy_(average)

    def _update_average(self, position: float) -> None:
        """Update the moving average once for each step of the job up to ``position``, as a shared loop does."""
        weight = 1 - self._script.task.average_decay ** max(position - self._averaged, 0)
        self._averaged = max(position, self._averaged)
        for average, parameter in zip(self._average, self._trained, strict=False):
            average.lerp_(parameter.data, weight)


def train_synchronously(trial: Trial, folder: Path | None) -> Result:
    """Train without this library: on one machine, or on several that average their gradients in no time.

    The learning rate grows with the square root of the number of machines, as is usual for Adam.
    """
    task = TASKS[trial.task]
    nodes = trial.nodes
    job = load_job(task, trial.seed, folder)
    starts = range(0, trial.steps, nodes)
    loop = PlainLoop(Script(task, trial.steps, trial.rate * math.sqrt(nodes), trial.seed), job)
    signals = Signals(trial.steps)
    for start in starts:
        loss = loop.step(range(start, min(start + nodes, trial.steps)), start + (nodes - 1) / 2)
        signals.add(start, training_loss=loss)
    loop.finish()
    moved = measure_distance(job, trial.seed, folder)
    return Result(*evaluate(job), seconds=len(starts) * task.step_seconds, moved=moved, signals=signals.average())
