"""A real fine-tune of a small pretrained model, which shows what a method does to the held-out loss."""

import math
import random
import time

import torch
from torch import Tensor

from benchmarks.by_the_clock.script.job import Job
from benchmarks.by_the_clock.script.settings import BATCH, REAL_JOB, Settings
from benchmarks.finetune.job import IGNORED
from benchmarks.finetune.losses import compute_loss

MAX_GRADIENT_NORM = 1.0


class RealJob(Job):
    """Trains the job that the benchmark has put into the project. Each step has the same samples with every method.

    Sleep fills each step up to the time that ``settings`` give it on a machine of this ``speed``.
    """

    def __init__(self, settings: Settings, speed: float) -> None:
        loaded = torch.load(REAL_JOB, weights_only=False)
        optimizer = torch.optim.AdamW(loaded.trained, loaded.task.rate, weight_decay=0.0, fused=True)
        super().__init__(loaded.model.train(), optimizer, settings.steps)
        self._loaded = loaded
        count = len(loaded.samples)
        draw = random.Random(settings.seed).sample
        epochs = math.ceil(settings.steps * BATCH / count)
        self._samples = [sample for _ in range(epochs) for sample in draw(loaded.samples, count)]
        self._step_seconds = settings.step_seconds / speed
        self._step_ends_at = 0.0

    def forward(self, step: int, samples: range) -> Tensor:
        self._step_ends_at = self._step_ends_at or time.monotonic() + self._step_seconds
        batch = self._samples[step * BATCH : (step + 1) * BATCH]
        tokens: list[int] = [sum(label != IGNORED for label in sample["labels"]) for sample in batch]
        loss = compute_loss(self._loaded, self._loaded.collate(batch[samples.start : samples.stop]))
        return loss * (sum(tokens[samples.start : samples.stop]) / sum(tokens))

    def update(self) -> None:
        torch.nn.utils.clip_grad_norm_(self._loaded.trained, MAX_GRADIENT_NORM, foreach=True)
        time.sleep(max(self._step_ends_at - time.monotonic(), 0.0))
        self._step_ends_at = 0.0
        super().update()
