"""The trainers' optimizer step without a trainer, for nodes on virtual time and for the peer."""

from collections.abc import Sequence

import torch

from benchmarks.finetune.jobs import Job, mixed_precision
from benchmarks.finetune.trainers import MAX_GRADIENT_NORM, Script


class PlainLoop:
    """Trains a job's model on the samples that it is given."""

    def __init__(self, script: Script, job: Job) -> None:
        self._script, self._job = script, job
        self.optimizer, _ = script.make_optimizer(job)
        job.model.train()

    def step(self, samples: Sequence[int], done: int) -> None:
        """Train on one batch, with the learning rate that the schedule has after ``done`` steps."""
        self.optimizer.param_groups[0]["lr"] = self._script.rate * self._script.compute_rate_factor(done)
        with mixed_precision():
            loss = self._job.model(**self._job.collate([self._job.samples[index] for index in samples])).loss
        loss.backward()
        torch.nn.utils.clip_grad_norm_(self._job.trained, MAX_GRADIENT_NORM)
        self.optimizer.step()
        self.optimizer.zero_grad()
