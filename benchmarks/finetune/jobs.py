"""Loads the pretrained model and the data of each task, and evaluates the model."""

import random
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, TypeAlias

import torch
from torch import Tensor
from torch.nn import functional
from torch.nn.utils.rnn import pad_sequence

from benchmarks.finetune import data
from benchmarks.finetune.tasks import Task

Sample: TypeAlias = Mapping[str, Any]
Batch: TypeAlias = dict[str, Tensor]

IGNORED: Final = -100
# Longer questions are cut and longer problems left out, so that a training takes minutes on one core.
QUESTION_TOKENS, PROBLEM_TOKENS = 32, 112
# ResNet shrinks an image 32 times, which leaves 2 x 2 positions of this size.
IMAGE_SIDE: Final = 56
HELD_OUT_QUESTIONS, HELD_OUT_PROBLEMS, HELD_OUT_IMAGES = 1024, 64, 2048


@dataclass(frozen=True, slots=True)
class Job:
    """A pretrained model with its data. ``model(**collate(samples)).loss`` is the training loss."""

    model: Any
    samples: Sequence[Sample]
    held_out: Sequence[Batch]
    collate: Callable[[Sequence[Sample]], Batch]
    tokenizer: Any = None

    @property
    def trained(self) -> list[torch.nn.Parameter]:
        return [parameter for parameter in self.model.parameters() if parameter.requires_grad]


def load_job(task: Task, seed: int, folder: Path | None) -> Job:
    """Return the task's job. The seed decides the weights that aren't pretrained."""
    torch.set_num_threads(1)
    torch.manual_seed(seed)
    return LOADERS[task.name](task, folder)


def has_bf16() -> bool:
    """Whether the processor computes in bf16. Trainings then use mixed precision, as they would on a GPU."""
    return bool(torch.cpu._is_avx512_bf16_supported())


def mixed_precision() -> torch.autocast:
    return torch.autocast("cpu", torch.bfloat16, enabled=has_bf16())


def evaluate(job: Job) -> tuple[float, float]:
    """Return the held-out loss and accuracy: of the classes, or of the next tokens of the answers."""
    loss, correct, count = 0.0, 0, 0
    job.model.eval()
    for batch in job.held_out:
        labels = batch["labels"]
        with torch.no_grad(), mixed_precision():
            logits = job.model(**{name: value for name, value in batch.items() if name != "labels"}).logits
        if labels.ndim == 2:
            logits, labels = logits[:, :-1], labels[:, 1:]
        logits, labels = logits[labels != IGNORED].float(), labels[labels != IGNORED]
        loss += float(functional.cross_entropy(logits, labels, reduction="sum"))
        correct += int((logits.argmax(-1) == labels).sum())
        count += len(labels)
    return round(loss / count, 4), round(correct / count, 4)


def _load_intents(task: Task, folder: Path | None) -> Job:
    from transformers import AutoModelForSequenceClassification, AutoTokenizer

    tokenizer = AutoTokenizer.from_pretrained(task.model)
    train, test = data.read_intents(folder, "train"), data.read_intents(folder, "test")
    intents = sorted({intent for _, intent in train})

    def encode(rows: Sequence[tuple[str, str]]) -> list[Sample]:
        tokens = tokenizer([text for text, _ in rows], truncation=True, max_length=QUESTION_TOKENS)["input_ids"]
        return [{"input_ids": ids, "labels": intents.index(row[1])} for ids, row in zip(tokens, rows, strict=True)]

    held_out = encode(random.Random(0).sample(test, HELD_OUT_QUESTIONS))
    held_out.sort(key=lambda sample: len(sample["input_ids"]))
    model = AutoModelForSequenceClassification.from_pretrained(task.model, num_labels=len(intents))
    return Job(model, encode(train), _make_batches(held_out, 64, _collate_text), _collate_text, tokenizer)


def _load_math(task: Task, folder: Path | None) -> Job:
    from transformers import AutoModelForCausalLM, AutoTokenizer

    tokenizer = AutoTokenizer.from_pretrained(task.model)

    def encode(split: data.Split) -> list[Sample]:
        rows = data.read_problems(folder, split)
        prompts = tokenizer([f"Question: {question}\nAnswer:" for question, _ in rows])["input_ids"]
        answers = tokenizer([f" {answer}{tokenizer.eos_token}" for _, answer in rows])["input_ids"]
        return [
            {
                "input_ids": prompt + answer + [tokenizer.eos_token_id] * padding,
                "labels": [IGNORED] * len(prompt) + answer + [IGNORED] * padding,
            }
            for prompt, answer in zip(prompts, answers, strict=True)
            if (padding := PROBLEM_TOKENS - len(prompt + answer)) >= 0
        ]

    held_out = _make_batches(encode("test")[:HELD_OUT_PROBLEMS], 4, _collate_text)
    model = AutoModelForCausalLM.from_pretrained(task.model, dtype=torch.float32)
    return Job(model, encode("train"), held_out, _collate_text, tokenizer)


def _load_lora(task: Task, folder: Path | None) -> Job:
    from peft import LoraConfig, get_peft_model

    job = _load_math(task, folder)
    base = job.model.to(torch.bfloat16) if has_bf16() else job.model
    model = get_peft_model(base, LoraConfig(r=16, lora_alpha=16, target_modules="all-linear", task_type="CAUSAL_LM"))
    return Job(model, job.samples, job.held_out, job.collate, job.tokenizer)


def _load_images(task: Task, folder: Path | None) -> Job:
    from transformers import AutoModelForImageClassification

    def encode(split: data.Split) -> list[Sample]:
        images, labels = data.read_clothes(folder, split)
        return [{"image": image, "labels": int(label)} for image, label in zip(images, labels, strict=True)]

    held_out = _make_batches(encode("test")[:HELD_OUT_IMAGES], 128, _collate_images)
    model = AutoModelForImageClassification.from_pretrained(task.model, num_labels=10, ignore_mismatched_sizes=True)
    return Job(model, encode("train"), held_out, _collate_images)


def _make_batches(samples: Sequence[Sample], size: int, collate: Callable[[Sequence[Sample]], Batch]) -> list[Batch]:
    return [collate(samples[start : start + size]) for start in range(0, len(samples), size)]


def _collate_text(samples: Sequence[Sample]) -> Batch:
    tokens = [torch.tensor(sample["input_ids"]) for sample in samples]
    labels = [torch.tensor(sample["labels"]) for sample in samples]
    return {
        "input_ids": pad_sequence(tokens, batch_first=True),
        "attention_mask": pad_sequence([torch.ones_like(one) for one in tokens], batch_first=True),
        "labels": pad_sequence(labels, True, IGNORED) if labels[0].ndim else torch.stack(labels),
    }


def _collate_images(samples: Sequence[Sample]) -> Batch:
    gray = torch.stack([torch.tensor(sample["image"]) for sample in samples])[:, None] / 127.5 - 1
    return {
        "pixel_values": functional.interpolate(gray, IMAGE_SIDE, mode="bilinear").repeat(1, 3, 1, 1),
        "labels": torch.tensor([sample["labels"] for sample in samples]),
    }


LOADERS: Final[Mapping[str, Callable[[Task, Path | None], Job]]] = {
    "lora": _load_lora,
    "intents": _load_intents,
    "math": _load_math,
    "images": _load_images,
}
