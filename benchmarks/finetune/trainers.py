"""The training scripts. One machine and several run the same script, apart from the arguments for this library."""

import tempfile
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, Final

import torch
from torch.optim.lr_scheduler import LambdaLR
from torch.utils.data import DataLoader

from benchmarks.finetune.jobs import Batch, Job, has_bf16
from benchmarks.finetune.tasks import Task

WARMUP_SHARE, MAX_GRADIENT_NORM = 0.1, 1.0


@dataclass(frozen=True, slots=True)
class Script:
    """AdamW for ``steps`` steps of ``accumulate`` batches each, with warmup and linear decay.

    ``options`` are the arguments for this library's callback or strategy. Without them, the trainer runs without it.
    """

    task: Task
    steps: int
    rate: float
    seed: int
    accumulate: int = 1
    options: Mapping[str, Any] | None = None

    @property
    def warmup_steps(self) -> int:
        return round(WARMUP_SHARE * self.steps)

    def make_optimizer(self, job: Job) -> tuple[torch.optim.Optimizer, LambdaLR]:
        """Return the optimizer and schedule that the Hugging Face Trainer would make."""
        optimizer = torch.optim.AdamW(job.trained, self.rate, weight_decay=0.0, fused=True)
        return optimizer, LambdaLR(optimizer, self.compute_rate_factor)

    def compute_rate_factor(self, step: float) -> float:
        if step < self.warmup_steps:
            return step / self.warmup_steps
        return max(0.0, (self.steps - step) / (self.steps - self.warmup_steps))


def prepare(script: Script, job: Job) -> Callable[[], object]:
    """Build the task's trainer and return the function that trains."""
    return _BUILDERS[script.task.trainer](script, job)


def _build_trainer(script: Script, job: Job) -> Callable[[], object]:
    from transformers import Trainer, TrainingArguments

    arguments = _make_arguments(script, TrainingArguments)
    return Trainer(job.model, train_dataset=job.samples, data_collator=job.collate, **arguments).train


def _build_trl(script: Script, job: Job) -> Callable[[], object]:
    from datasets import Dataset
    from trl import SFTConfig, SFTTrainer

    samples, arguments = Dataset.from_list(list(job.samples)), _make_arguments(script, SFTConfig)
    return SFTTrainer(job.model, train_dataset=samples, processing_class=job.tokenizer, **arguments).train


def _make_arguments(script: Script, make: Callable[..., object]) -> dict[str, Any]:
    from gradientmail_hf import GradientMailCallback

    arguments = make(
        tempfile.mkdtemp(),
        max_steps=script.steps,
        per_device_train_batch_size=script.task.batch,
        gradient_accumulation_steps=script.accumulate,
        learning_rate=script.rate,
        warmup_steps=script.warmup_steps,
        max_grad_norm=MAX_GRADIENT_NORM,
        seed=script.seed,
        bf16=has_bf16(),
        use_cpu=True,
        activation_checkpointing=False,
        save_strategy="no",
        logging_strategy="no",
        report_to=[],
        disable_tqdm=True,
    )
    return {"args": arguments, "callbacks": [GradientMailCallback(**script.options)] if script.options else []}


def _build_lightning(script: Script, job: Job) -> Callable[[], object]:
    import lightning as L

    from gradientmail_lightning import GradientMailStrategy

    class Module(L.LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.model = job.model.train()

        def training_step(self, batch: Batch) -> Any:
            return self.model(**batch).loss

        def configure_optimizers(self) -> Any:
            optimizer, schedule = script.make_optimizer(job)
            return {"optimizer": optimizer, "lr_scheduler": {"scheduler": schedule, "interval": "step"}}

        def configure_gradient_clipping(self, *arguments: object, **options: object) -> None:
            # Lightning's own clipping refuses fused optimizers in mixed precision.
            torch.nn.utils.clip_grad_norm_(job.trained, MAX_GRADIENT_NORM)

    L.seed_everything(script.seed, verbose=False)
    trainer = L.Trainer(
        max_steps=script.steps,
        accumulate_grad_batches=script.accumulate,
        strategy=GradientMailStrategy(**script.options) if script.options else "auto",
        precision="bf16-mixed" if has_bf16() else "32-true",
        accelerator="cpu",
        devices=1,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    samples: Any = job.samples
    loader = DataLoader(samples, script.task.batch, shuffle=True, collate_fn=job.collate)
    return lambda: trainer.fit(Module(), loader)


_BUILDERS: Final[Mapping[str, Callable[[Script, Job], Callable[[], object]]]] = {
    "Trainer": _build_trainer,
    "TRL": _build_trl,
    "Lightning": _build_lightning,
}
