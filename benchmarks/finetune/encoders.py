"""The losses of encoders that don't classify: a regression, a reward model, and embeddings."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, TypeAlias

import torch
from torch import Tensor
from torch.nn import functional
from torch.nn.utils.rnn import pad_sequence

from benchmarks.finetune.tasks import Kind

Batch: TypeAlias = dict[str, Tensor]

SIMILARITY_SCALE: Final = 20.0  # the default of sentence-transformers


def collate_pairs(samples: Sequence[Mapping[str, Any]]) -> Batch:
    """Return a batch with the first text of each sample, and then the second text of each."""
    tokens = [torch.tensor(sample[side]) for side in ("first", "second") for sample in samples]
    return {
        "input_ids": pad_sequence(tokens, batch_first=True),
        "attention_mask": pad_sequence([torch.ones_like(row) for row in tokens], batch_first=True),
    }


def score_regression(model: Any, batches: Sequence[Batch]) -> tuple[Tensor, Tensor]:
    """Return the mean squared error, and the correlation of the outputs with the labels."""
    outputs = torch.cat([model(batch["input_ids"], batch["attention_mask"]).logits[:, 0] for batch in batches])
    labels = torch.cat([batch["labels"] for batch in batches])
    return functional.mse_loss(outputs, labels), torch.corrcoef(torch.stack([outputs.detach(), labels]))[0, 1]


def score_rewards(model: Any, batches: Sequence[Batch]) -> tuple[Tensor, Tensor]:
    """Return the Bradley-Terry loss, and the share of the pairs whose first text gets the higher reward."""
    rewards = (model(**batch).logits[:, 0].chunk(2) for batch in batches)
    margins = torch.cat([chosen - rejected for chosen, rejected in rewards])
    return -functional.logsigmoid(margins).mean(), (margins > 0).float().mean()


def score_embeddings(model: Any, batches: Sequence[Batch]) -> tuple[Tensor, Tensor]:
    """Return the loss of finding each first text's partner among the batch's second texts, and the share found."""
    losses = []
    hits = []
    for batch in batches:
        sums = (model(**batch).last_hidden_state * batch["attention_mask"][..., None]).sum(1)
        first, second = functional.normalize(sums).chunk(2)
        logits = SIMILARITY_SCALE * first @ second.T
        partners = torch.arange(len(logits))
        losses.append(functional.cross_entropy(logits, partners, reduction="none"))
        hits.append(logits.argmax(1) == partners)
    return torch.cat(losses).mean(), torch.cat(hits).float().mean()


SCORES: Final[Mapping[Kind, Callable[[Any, Sequence[Batch]], tuple[Tensor, Tensor]]]] = {
    "rate questions": score_regression,
    "reward intents": score_rewards,
    "embed questions": score_embeddings,
}
"""For each kind of task, the function that returns its loss and the figure that stands for its accuracy."""
