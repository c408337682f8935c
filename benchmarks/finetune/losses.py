"""The training loss of a job, and the quality of its model."""

from collections.abc import Sequence
from typing import Any, Final

import torch
from torch import Tensor
from torch.nn import functional

from benchmarks.finetune import diffusion, encoders, gan, grpo, unseen
from benchmarks.finetune.job import IGNORED, Batch, Job

DPO_BETA: Final = 0.1  # TRL's default
SCORES: Final = {**encoders.SCORES, **unseen.SCORES}


def compute_loss(job: Job, batch: Batch) -> Tensor:
    """Return the loss that the task's trainer computes."""
    if job.task.kind in SCORES:
        return SCORES[job.task.kind](job.model, [batch])[0]
    if job.task.kind == "name topics":
        return grpo.compute_loss(job.model, batch)
    if job.task.kind == "draw points":
        return gan.compute_loss(job.model, batch)
    if job.task.kind == "draw digits":
        return diffusion.compute_loss(job.model, batch)
    if job.task.kind == "prefer intents":
        return -functional.logsigmoid(_compute_margins(job.model, batch)).mean()
    if job.task.is_whole and _is_causal(batch):  # the logits of the prompts would only cost time
        labels = batch["labels"][:, 1:]
        needed = (labels != IGNORED).any(0).nonzero()[:, 0]
        logits = job.model(batch["input_ids"], logits_to_keep=needed).logits  # no token attends to the padding after it
        return functional.cross_entropy(logits.flatten(0, 1).float(), labels[:, needed].flatten())
    loss: Tensor = job.model(**batch).loss
    return loss


@torch.no_grad()
def evaluate(job: Job) -> tuple[float, float, float | None]:
    """Return the held-out loss, the accuracy (of classes, tokens or preferences), and the untrained text's loss."""
    job.model.eval()
    torch.manual_seed(0)
    if job.task.kind == "prefer intents":
        margins = torch.cat([_compute_margins(job.model, batch) for batch in job.held_out])
        loss = float(-functional.logsigmoid(margins).mean())
        accuracy = float((margins > 0).float().mean())
    elif job.task.kind in SCORES:
        loss, accuracy = map(float, SCORES[job.task.kind](job.model, job.held_out))
    else:
        scores = {"name topics": grpo.score, "draw digits": diffusion.score, "draw points": gan.score}
        loss, accuracy = scores.get(job.task.kind, _score)(job.model, job.held_out)
    return round(loss, 4), round(accuracy, 4), round(_score(job.model, job.untrained)[0], 4) if job.untrained else None


def _is_causal(batch: Batch) -> bool:
    """Return whether the batch is for a causal language model, where each position predicts the next label."""
    return batch["labels"].ndim == 2 and "decoder_input_ids" not in batch


def _predict(model: Any, batch: Batch) -> tuple[Tensor, Tensor]:
    logits = model(**{name: value for name, value in batch.items() if name != "labels"}).logits
    labels = batch["labels"]
    return (logits[:, :-1], labels[:, 1:]) if _is_causal(batch) else (logits, labels)


def _score(model: Any, batches: Sequence[Batch]) -> tuple[float, float]:
    loss = 0.0
    correct = 0
    count = 0
    for batch in batches:
        logits, labels = _predict(model, batch)
        logits = logits[labels != IGNORED].float()
        labels = labels[labels != IGNORED]
        loss += float(functional.cross_entropy(logits, labels, reduction="sum"))
        correct += int((logits.argmax(-1) == labels).sum())
        count += len(labels)
    return loss / count, correct / count


def _compute_margins(model: Any, batch: Batch) -> Tensor:
    """Return DPO's reward margins: how much more than the pretrained model this one prefers each chosen answer."""

    def compare() -> Tensor:
        logits, labels = _predict(model, batch)
        losses = functional.cross_entropy(logits.flatten(0, 1), labels.flatten(), reduction="none")
        chosen, rejected = losses.view_as(labels).sum(1).chunk(2)
        return rejected - chosen

    with torch.no_grad(), model.disable_adapter():
        reference = compare()
    return DPO_BETA * (compare() - reference)
