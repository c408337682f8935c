"""The training scripts. One machine and several run the same script, apart from the arguments for this library."""

import math
import tempfile
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, Final

import torch
from prodigyopt import Prodigy  # type: ignore[import-untyped]
from torch.optim.lr_scheduler import LambdaLR
from torch.utils.data import DataLoader

from benchmarks.finetune.job import IGNORED, Batch, Job, Sample
from benchmarks.finetune.lion import Lion
from benchmarks.finetune.tasks import Task

WORKERS: Final = 2
"""The data loader's workers, as in common recipes. The steps that they load are claimed in advance."""
MAX_GRADIENT_NORM: Final = 1.0
LAST_RATE_FACTOR: Final = 0.969**40
"""Where an exponential decay ends: 40 epochs, each with 3.1 % less."""


@dataclass(frozen=True, slots=True)
class Script:
    """The settings of a training script, from which it makes the task's optimizer and learning rate schedule.

    ``options`` are the arguments for this library's callback or strategy. With None, the trainer runs without the
    library.
    """

    task: Task
    steps: int
    rate: float
    seed: int
    options: Mapping[str, Any] | None = None

    @property
    def warmup_steps(self) -> int:
        return round(self.task.warmup * self.steps)

    def make_optimizer(self, job: Job) -> tuple[torch.optim.Optimizer, LambdaLR]:
        """Return the optimizer and its schedule. AdamW is as the Hugging Face Trainer makes it."""
        optimizer: torch.optim.Optimizer
        if self.task.optimizer == "adamw":
            optimizer = torch.optim.AdamW(job.trained, self.rate, weight_decay=0.0, fused=True)
        elif self.task.optimizer == "sgd":
            optimizer = torch.optim.SGD(job.trained, self.rate, momentum=0.9, weight_decay=5e-4, fused=True)
        elif self.task.optimizer == "lion":
            optimizer = Lion(job.trained, self.rate)
        else:
            is_careful = self.task.optimizer == "prodigy as in diffusers"
            optimizer = Prodigy(job.trained, self.rate, use_bias_correction=is_careful, safeguard_warmup=is_careful)
        return optimizer, LambdaLR(optimizer, self.compute_rate_factor)

    def compute_rate_factor(self, step: float) -> float:
        if step < self.warmup_steps:
            return step / self.warmup_steps
        remaining = max(0.0, (self.steps - step) / (self.steps - self.warmup_steps))
        return {
            "linear": remaining,
            "cosine": (1 - math.cos(math.pi * remaining)) / 2,
            "exponential": math.pow(LAST_RATE_FACTOR, 1 - remaining),
            "none": 1.0,
        }[self.task.decay]


def prepare(script: Script, job: Job) -> Callable[[], object]:
    """Build the task's trainer and return the function that trains."""
    return _BUILDERS[script.task.kind](script, job)


def _build_trainer(script: Script, job: Job) -> Callable[[], object]:
    from transformers import Trainer, TrainingArguments

    arguments = _make_arguments(script, TrainingArguments)
    return Trainer(job.model, train_dataset=job.samples, data_collator=job.collate, **arguments).train


def _build_sft(script: Script, job: Job) -> Callable[[], object]:
    from datasets import Dataset
    from trl import SFTConfig, SFTTrainer

    samples = Dataset.from_list(list(job.samples))
    arguments = _make_arguments(script, SFTConfig)
    return SFTTrainer(job.model, train_dataset=samples, processing_class=_make_tokenizer(job), **arguments).train


def _build_dpo(script: Script, job: Job) -> Callable[[], object]:
    from datasets import Dataset
    from trl import DPOConfig, DPOTrainer

    def write_texts(pair: Sample) -> dict[str, str]:
        start = next(place for place, label in enumerate(pair["chosen"]["labels"]) if label != IGNORED)
        parts = {side: sample["input_ids"][start:] for side, sample in pair.items()}
        parts["prompt"] = pair["chosen"]["input_ids"][:start]
        return {name: "".join(f" <{token}>" for token in tokens) for name, tokens in parts.items()}

    samples = Dataset.from_list(list(map(write_texts, job.samples)))
    arguments = _make_arguments(script, DPOConfig)
    return DPOTrainer(job.model, train_dataset=samples, processing_class=_make_tokenizer(job), **arguments).train


def _make_tokenizer(job: Job) -> Any:
    """Return a tokenizer for the cut vocabulary, whose words are the tokens' numbers, such as ``<17>``."""
    from tokenizers import Tokenizer, models, pre_tokenizers
    from transformers import PreTrainedTokenizerFast

    words = Tokenizer(models.WordLevel({f"<{token}>": token for token in range(job.model.config.vocab_size)}, "<0>"))
    words.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    end = job.samples[0].get("chosen", job.samples[0])["input_ids"][-1]
    wrap: Callable[..., object] = PreTrainedTokenizerFast
    return wrap(tokenizer_object=words, eos_token=f"<{end}>", pad_token="<0>")


def _make_arguments(script: Script, make: Callable[..., object]) -> dict[str, Any]:
    from gradientmail_hf import GradientMailCallback

    arguments = make(
        tempfile.mkdtemp(),
        max_steps=script.steps,
        per_device_train_batch_size=script.task.batch,
        dataloader_num_workers=WORKERS,
        dataloader_multiprocessing_context="fork",
        learning_rate=script.rate,
        warmup_steps=script.warmup_steps,
        max_grad_norm=MAX_GRADIENT_NORM,
        seed=script.seed,
        bf16=False,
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

    L.seed_everything(script.seed, verbose=False)
    trainer = L.Trainer(
        max_steps=script.steps,
        gradient_clip_val=MAX_GRADIENT_NORM,
        strategy=GradientMailStrategy(**script.options) if script.options else "auto",
        accelerator="cpu",
        devices=1,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    samples: Any = job.samples
    loader = DataLoader(
        samples, script.task.batch, True, num_workers=WORKERS, collate_fn=job.collate, multiprocessing_context="fork"
    )
    return lambda: trainer.fit(Module(), loader)


_BUILDERS: Final[Mapping[str, Callable[[Script, Job], Callable[[], object]]]] = {
    "write intents": _build_sft,
    "solve problems": _build_sft,
    "prefer intents": _build_dpo,
    "classify intents": _build_trainer,
    "classify images": _build_lightning,
}
