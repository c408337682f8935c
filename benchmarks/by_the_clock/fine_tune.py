"""Prepares the small real fine-tune that stands for a workload, and scores its result."""

from collections.abc import Mapping
from pathlib import Path
from typing import Final

import torch

from benchmarks.by_the_clock.script.settings import BATCH, REAL_JOB, RESULT, Model, Settings
from benchmarks.finetune.jobs import load_job
from benchmarks.finetune.losses import evaluate
from benchmarks.finetune.tasks import PYTHIA, Task

TASKS: Final[Mapping[Model, Task]] = {
    "lora": Task("lora", "Pythia, LoRA on intents", "write intents", PYTHIA, 0, BATCH, 2e-4, is_lora=True),
    "whole": Task("whole", "Pythia, full on intents", "write intents", PYTHIA, 0, BATCH, 1e-4),
}


class FineTune:
    """Puts the model and its data into the ``project``. The data is in the folder ``data``, or on the hub."""

    def __init__(self, settings: Settings, project: Path, data: Path | None) -> None:
        self._job = load_job(TASKS[settings.model], settings.seed, data)
        self._project = project
        self.parameters = sum(parameter.numel() for parameter in self._job.trained)
        torch.save(self._job, project / REAL_JOB)

    def score(self) -> tuple[float, float]:
        """Return the held-out loss and accuracy of the model that the first machine has saved."""
        for name, values in torch.load(self._project / RESULT).items():
            self._job.model.get_parameter(name).data.copy_(values)
        loss, accuracy, _ = evaluate(self._job)
        return loss, accuracy
