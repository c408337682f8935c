"""A model with its data, and the parts from which the tasks' loaders make one."""

import random
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, TypeAlias

import torch
from torch import Tensor
from torch.nn.utils.rnn import pad_sequence

from benchmarks.finetune import data
from benchmarks.finetune.tasks import Task

Sample: TypeAlias = Mapping[str, Any]
Batch: TypeAlias = dict[str, Tensor]

IGNORED: Final = -100
# Longer texts are cut or left out, and rare tokens share one row, so that a training takes seconds on one core.
QUESTION_TOKENS = 16
VOCABULARY = 2048
RARE: Final = 0
HELD_OUT_CLASSES = 3072


@dataclass(frozen=True, slots=True)
class Job:
    """A model with its data. ``untrained`` is text that a language model shouldn't forget."""

    task: Task
    model: Any
    samples: Sequence[Sample]
    held_out: Sequence[Batch]
    collate: Callable[[Sequence[Sample]], Batch]
    untrained: Sequence[Batch] = ()

    @property
    def trained(self) -> list[torch.nn.Parameter]:
        return [parameter for parameter in self.model.parameters() if parameter.requires_grad]


def cut_vocabulary(task: Task, model: Any, texts: Iterable[Sequence[int]]) -> Callable[[Sequence[int]], list[int]]:
    """Shrink the model's embeddings to the tokens in ``texts``, and return a function that renumbers a text.

    A whole model keeps every token that occurs, and a cut one only the most frequent.
    """
    counts = Counter(token for text in texts for token in text)
    unused = min(set(range(len(counts) + 1)) - counts.keys())
    frequent = [*counts.most_common(), (unused, 0)] if task.is_whole else counts.most_common(VOCABULARY)
    kept = [token for token, _ in reversed(frequent)]  # the last of them stands for all rarer ones
    layers = filter(None, (model.get_input_embeddings(), model.get_output_embeddings()))
    for weight in {layer.weight for layer in layers}:
        weight.data[: len(kept)] = weight.data[kept]
    model.resize_token_embeddings(len(kept))
    numbers = {token: number for number, token in enumerate(kept)}
    return lambda text: [numbers.get(token, RARE) for token in text]


def split_intents(folder: Path | None, held_out: int) -> tuple[list[tuple[str, str]], list[tuple[str, str]]]:
    """Return the questions with their intents: all for training, and ``held_out`` others."""
    test = data.read_intents(folder, "test")
    return data.read_intents(folder, "train"), random.Random(0).sample(test, min(held_out, len(test)))


def make_batches(samples: Sequence[Sample], collate: Callable[[Sequence[Sample]], Batch]) -> list[Batch]:
    ordered = sorted(samples, key=lambda sample: len(sample.get("input_ids", ())))  # for less padding
    return [collate(ordered[start : start + 16]) for start in range(0, len(ordered), 16)]


def collate_text(samples: Sequence[Sample]) -> Batch:
    tokens = [torch.tensor(sample["input_ids"]) for sample in samples]
    labels = [torch.tensor(sample["labels"]) for sample in samples]
    return {
        "input_ids": pad_sequence(tokens, batch_first=True),
        "attention_mask": pad_sequence([torch.ones_like(row) for row in tokens], batch_first=True),
        "labels": pad_sequence(labels, True, IGNORED) if labels[0].ndim else torch.stack(labels),
    }
