"""The trainers' optimizer step without a trainer, for trainings on virtual time."""

import math
import random
from collections.abc import Sequence
from pathlib import Path

import torch

from benchmarks.finetune.jobs import Job, load_job
from benchmarks.finetune.losses import compute_loss, evaluate
from benchmarks.finetune.rows import Result, Trial
from benchmarks.finetune.tasks import TASKS
from benchmarks.finetune.trainers import MAX_GRADIENT_NORM, Script


class PlainLoop:
    """Trains a job's model on the steps that it is given. Each epoch has another order."""

    def __init__(self, script: Script, job: Job) -> None:
        self._script, self._job, self._trained = script, job, job.trained
        self.optimizer, _ = script.make_optimizer(job)
        draw, count = random.Random(script.seed).sample, len(job.samples)
        epochs = math.ceil(script.steps * script.task.batch / count)
        self._order = [index for _ in range(epochs) for index in draw(range(count), count)]
        job.model.train()

    def step(self, numbers: Sequence[int], done: float) -> None:
        """Make one step on the batches with these ``numbers``, at the schedule's rate after ``done`` steps."""
        job, size = self._job, self._script.task.batch
        self.optimizer.param_groups[0]["lr"] = self._script.rate * self._script.compute_rate_factor(done)
        for number in numbers:
            batch = job.collate([job.samples[index] for index in self._order[number * size : (number + 1) * size]])
            torch.autograd.backward(compute_loss(job, batch) / len(numbers))
        torch.nn.utils.clip_grad_norm_(self._trained, MAX_GRADIENT_NORM, foreach=True)
        self.optimizer.step()
        self.optimizer.zero_grad()


def train_synchronously(trial: Trial, folder: Path | None) -> Result:
    """Train without this library: on one machine, or on several that average their gradients in no time.

    Their rate grows with the root of their number, as is usual for Adam.
    """
    task, nodes = TASKS[trial.task], trial.nodes
    job, starts = load_job(task, trial.seed, folder), range(0, trial.steps, nodes)
    loop = PlainLoop(Script(task, trial.steps, trial.rate * math.sqrt(nodes), trial.seed), job)
    for start in starts:
        loop.step(range(start, min(start + nodes, trial.steps)), start + (nodes - 1) / 2)
    return Result(*evaluate(job), seconds=len(starts) * task.step_seconds)
