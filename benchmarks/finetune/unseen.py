"""The kinds of jobs that only judge the library's rules: masked words, tags, several labels, distillation and a VAE."""

import functools
import random
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

import torch
from torch import Tensor, nn
from torch.nn import functional

from benchmarks.finetune import data
from benchmarks.finetune.job import (
    HELD_OUT_CLASSES,
    IGNORED,
    QUESTION_TOKENS,
    Batch,
    Job,
    Sample,
    collate_text,
    cut_vocabulary,
    make_batches,
    split_intents,
)
from benchmarks.finetune.tasks import MINILM, Kind, Task

MASKED_SHARE: Final = 0.15  # as in BERT's pretraining
PROBLEM_TOKENS: Final = 32
PIXELS: Final = data.IMAGE_SIDE**2
HIDDEN: Final = 128
LATENT: Final = 16


class Autoencoder(nn.Module):
    """A variational autoencoder of gray images."""

    def __init__(self) -> None:
        super().__init__()
        self.encoder = nn.Sequential(nn.Linear(PIXELS, HIDDEN), nn.ReLU(), nn.Linear(HIDDEN, 2 * LATENT))
        self.decoder = nn.Sequential(nn.Linear(LATENT, HIDDEN), nn.ReLU(), nn.Linear(HIDDEN, PIXELS))


def _load_gaps(task: Task, folder: Path | None) -> Job:
    """Return a job that guesses the masked words of GSM8K's questions and answers. All seeds have the same gaps."""
    from transformers import AutoModelForMaskedLM, AutoTokenizer

    tokenizer = AutoTokenizer.from_pretrained(task.model)
    train, test = ([text for row in data.read_problems(folder, split) for text in row] for split in ("train", "test"))
    texts = tokenizer(train + test, truncation=True, max_length=PROBLEM_TOKENS)["input_ids"]
    model = AutoModelForMaskedLM.from_pretrained(task.model)
    bias = model.get_output_embeddings().bias.detach().clone()
    tokens = sorted({tokenizer.mask_token_id, *(token for text in texts for token in text)})
    renumber = cut_vocabulary(task, model, [tokens])
    model.get_output_embeddings().bias.data[renumber(tokens)] = bias[tokens]
    (mask,) = renumber([tokenizer.mask_token_id])
    draws = random.Random(0)

    def hide(text: list[int]) -> Sample:
        gaps = draws.sample(range(1, len(text) - 1), max(round(MASKED_SHARE * len(text)), 1))
        return {
            "input_ids": [mask if place in gaps else token for place, token in enumerate(text)],
            "labels": [token if place in gaps else IGNORED for place, token in enumerate(text)],
        }

    return _make_job(task, model, [hide(renumber(text)) for text in texts], len(train))


def _load_questions(task: Task, folder: Path | None) -> Job:
    """Return a job on the questions to the bank, with a new head. Its labels depend on the task's kind."""
    from transformers import AutoModelForSequenceClassification, AutoModelForTokenClassification, AutoTokenizer

    train, test = split_intents(folder, HELD_OUT_CLASSES)
    questions, intents = zip(*train, *test, strict=True)
    tokenizer = AutoTokenizer.from_pretrained(task.model)
    texts = tokenizer(list(questions), truncation=True, max_length=QUESTION_TOKENS)["input_ids"]
    topics = tokenizer([intent.replace("_", " ") for intent in intents], add_special_tokens=False)["input_ids"]
    if task.kind == "tag words":  # those that are in the intent's name
        labels = [[int(token in topic) for token in text] for text, topic in zip(texts, topics, strict=True)]
        model = AutoModelForTokenClassification.from_pretrained(task.model, num_labels=2)
    else:
        words = sorted({word for topic in topics for word in topic})
        is_listing = task.kind == "list topics"
        rows = [[float(word in topic) for word in words] for topic in topics] if is_listing else _embed(questions)
        model = AutoModelForSequenceClassification.from_pretrained(task.model, num_labels=len(rows[0]))
        labels = list[Any](rows)
    renumber = cut_vocabulary(task, model, texts)
    samples = [{"input_ids": renumber(text), "labels": label} for text, label in zip(texts, labels, strict=True)]
    return _make_job(task, model, samples, len(train))


@functools.cache
@torch.no_grad()
def _embed(questions: Sequence[str]) -> list[list[float]]:
    """Return the teacher's embeddings, whose entries have a mean square of 1."""
    from transformers import AutoModel, AutoTokenizer

    with torch.random.fork_rng():  # the student's head mustn't depend on whether the cache was filled
        teacher = AutoModel.from_pretrained(MINILM)
    tokenizer = AutoTokenizer.from_pretrained(MINILM)
    batch = tokenizer(list(questions), truncation=True, max_length=QUESTION_TOKENS, padding=True, return_tensors="pt")
    pieces = zip(batch["input_ids"].split(256), batch["attention_mask"].split(256), strict=True)
    sums = torch.cat([(teacher(tokens, mask).last_hidden_state * mask[..., None]).sum(1) for tokens, mask in pieces])
    return functional.rms_norm(sums, sums.shape[1:]).tolist()


def _make_job(task: Task, model: Any, samples: Sequence[Sample], trained: int) -> Job:
    return Job(task, model, samples[:trained], make_batches(samples[trained:], collate_text), collate_text)


def _load_autoencoder(task: Task, folder: Path | None) -> Job:
    train, test = (torch.tensor(data.read_clothes(folder, split)[0]).flatten(1) / 255 for split in ("train", "test"))
    collate: Callable[..., Batch] = torch.utils.data.default_collate
    return Job(task, Autoencoder(), [{"pixels": image} for image in train], [{"pixels": test}], collate)


def score_gaps(model: Any, batches: Sequence[Batch]) -> tuple[Tensor, Tensor]:
    """Return the cross-entropy of the masked words, and the share that is guessed."""
    hidden = (model.bert(one["input_ids"], one["attention_mask"])[0][one["labels"] != IGNORED] for one in batches)
    logits = torch.cat([model.cls(gaps) for gaps in hidden])
    labels = torch.cat([batch["labels"][batch["labels"] != IGNORED] for batch in batches])
    return functional.cross_entropy(logits, labels), (logits.argmax(1) == labels).float().mean()


def score_tags(model: Any, batches: Sequence[Batch]) -> tuple[Tensor, Tensor]:
    """Return the cross-entropy of the words' tags, and their F1 score."""
    logits, labels = _predict(model, batches, axes=2)
    is_word = labels != IGNORED
    return functional.cross_entropy(logits, labels), _compute_f1(logits[is_word].argmax(1), labels[is_word])


def score_topics(model: Any, batches: Sequence[Batch]) -> tuple[Tensor, Tensor]:
    """Return the binary cross-entropy, summed over a question's labels, and their F1 score."""
    logits, labels = _predict(model, batches, axes=1)
    loss = functional.binary_cross_entropy_with_logits(logits, labels, reduction="sum") / len(labels)
    return loss, _compute_f1(logits > 0, labels)


def score_student(model: Any, batches: Sequence[Batch]) -> tuple[Tensor, Tensor]:
    """Return the mean squared error against the teacher's embeddings, and the mean cosine."""
    outputs, labels = _predict(model, batches, axes=1)
    return functional.mse_loss(outputs, labels), functional.cosine_similarity(outputs, labels).mean()


def score_autoencoder(model: Any, batches: Sequence[Batch]) -> tuple[Tensor, Tensor]:
    """Return the negative evidence lower bound of an image, and the share of the pixels' variance that is explained."""
    pixels = torch.cat([batch["pixels"] for batch in batches])
    mean, log_variance = model.encoder(pixels).chunk(2, 1)
    logits = model.decoder(mean + torch.randn_like(mean) * (log_variance / 2).exp())
    error = functional.binary_cross_entropy_with_logits(logits, pixels, reduction="sum")
    divergence = (mean**2 + log_variance.exp() - log_variance - 1).sum() / 2
    return (error + divergence) / len(pixels), 1 - functional.mse_loss(logits.sigmoid(), pixels) / pixels.var(0).mean()


def _predict(model: Any, batches: Sequence[Batch], axes: int) -> tuple[Tensor, Tensor]:
    """Return the outputs and the labels of all batches. Their first ``axes`` axes become one."""
    outputs = [model(batch["input_ids"], batch["attention_mask"]).logits.flatten(0, axes - 1) for batch in batches]
    return torch.cat(outputs), torch.cat([batch["labels"].flatten(0, axes - 1) for batch in batches])


def _compute_f1(guesses: Tensor, labels: Tensor) -> Tensor:
    return 2 * (guesses * labels).sum() / (guesses.sum() + labels.sum())


LOADERS: Final[Mapping[Kind, Callable[[Task, Path | None], Job]]] = {
    "fill gaps": _load_gaps,
    "tag words": _load_questions,
    "list topics": _load_questions,
    "imitate embeddings": _load_questions,
    "encode images": _load_autoencoder,
}
SCORES: Final[Mapping[Kind, Callable[[Any, Sequence[Batch]], tuple[Tensor, Tensor]]]] = {
    "fill gaps": score_gaps,
    "tag words": score_tags,
    "list topics": score_topics,
    "imitate embeddings": score_student,
    "encode images": score_autoencoder,
}
"""For each kind of task, the function that returns its loss and the figure that stands for its accuracy."""
