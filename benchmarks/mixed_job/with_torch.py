"""Trains the task with a Hugging Face ``Trainer``, and scores an adapter with PEFT."""

import tempfile
from pathlib import Path
from typing import Any

import peft
import torch
import transformers

from benchmarks.mixed_job import task
from gradientmail_hf import GradientMailCallback


def train(data: Path, seed: int, steps: int, mailbox: Path | None) -> tuple[Any, int]:
    """Return the model and the steps that this process has trained. With a ``mailbox``, it shares the job."""
    transformers.set_seed(seed)
    lora = peft.LoraConfig(r=task.RANK, lora_alpha=task.ALPHA, target_modules=list(task.MODULES), task_type="CAUSAL_LM")
    model = peft.get_peft_model(_load_base(), lora)
    samples = [{"input_ids": row, "labels": row} for row in task.read_training_rows(data)]
    callbacks = [] if mailbox is None else [GradientMailCallback(mailbox=mailbox, min_nodes=2)]
    with tempfile.TemporaryDirectory() as folder:
        args = transformers.TrainingArguments(
            folder,
            max_steps=steps,
            per_device_train_batch_size=task.BATCH,
            learning_rate=task.RATE,
            max_grad_norm=0.0,  # mlx-lm doesn't clip
            seed=seed,
            save_strategy="no",
            use_cpu=True,
            disable_tqdm=True,
            report_to=[],
        )
        trainer = transformers.Trainer(model, args, train_dataset=samples, callbacks=list(callbacks))
        updates: list[object] = []
        trained: Any = next(parameter for parameter in model.parameters() if parameter.requires_grad)
        trained.register_post_accumulate_grad_hook(lambda _: updates.append(None))
        trainer.train()
    return model, len(updates)


def score_training(data: Path, seed: int, steps: int) -> float:
    """Return the held-out loss after a training on one machine, without GradientMail."""
    model, _ = train(data, seed, steps, None)
    return _score(model, data)


def share_job(data: Path, seed: int, mailbox: Path) -> int:
    """Take part in the job, and return this node's steps."""
    return train(data, seed, task.STEPS, mailbox)[1]


def score_adapter(data: Path, adapter: Path | None) -> float:
    """Return the held-out loss of an exported ``adapter``, or of the pretrained model."""
    base = _load_base()
    return _score(base if adapter is None else peft.PeftModel.from_pretrained(base, adapter), data)


def _load_base() -> Any:
    return transformers.AutoModelForCausalLM.from_pretrained(task.MODEL, dtype=torch.float32)


def _score(model: Any, data: Path) -> float:
    model.eval()
    batches = torch.split(torch.tensor(task.read_held_out_rows(data)), 8)
    with torch.no_grad():
        return sum(float(model(input_ids=batch, labels=batch).loss) for batch in batches) / len(batches)
