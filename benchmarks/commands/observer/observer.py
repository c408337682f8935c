"""Runs inside a measured command, and writes its batches and its held-out loss to ``observed.json``.

It also stands in for the package ``evaluate``, which downloads its metrics.
"""

import functools
import hashlib
import json
import os
import time
from pathlib import Path
from typing import Any

import torch

_batches: list[str] = []


def note_batch(batch: Any) -> None:
    """Note its tokens and labels. In a shared run, then leave the processor to the merges, as a GPU would."""
    exact = [one.tolist() for _, one in sorted(batch.items()) if torch.is_tensor(one) and not one.is_floating_point()]
    assert exact, "nothing identifies this batch"
    _batches.append(hashlib.sha256(repr(exact).encode()).hexdigest()[:16])
    time.sleep(float(os.environ["OBSERVER_PAUSE"]))


def watch(kind: Any) -> None:
    stock = kind.train

    @functools.wraps(stock)
    def train(trainer: Any, *args: object, **kwargs: object) -> object:
        step = trainer.training_step

        @functools.wraps(step)
        def note_and_step(model: object, batch: object, *args: object, **kwargs: object) -> object:
            note_batch(batch)
            return step(model, batch, *args, **kwargs)

        trainer.training_step = note_and_step
        trainer.args.max_steps = int(os.environ["OBSERVER_STEPS"]) or trainer.args.max_steps
        result = stock(trainer, *args, **kwargs)
        evaluations = [entry["step"] for entry in trainer.state.log_history if "eval_loss" in entry]
        metrics = trainer.evaluate()
        _write(trainer.state.global_step, metrics["eval_loss"], metrics.get("eval_accuracy"), evaluations)
        return result

    kind.train = train


def finish_loop(model: Any, held_out: Any) -> None:
    """The same for a script without a trainer."""
    losses, accuracy = [], Accuracy()
    with torch.no_grad():
        for batch in held_out:
            output = model.eval()(**batch)
            losses.append(output.loss.item())
            if batch["labels"].ndim == 1:
                accuracy.add_batch(output.logits.argmax(-1), batch["labels"])
    _write(len(_batches), sum(losses) / len(losses), accuracy.compute()["accuracy"], [])


def _write(steps: int, loss: float, accuracy: float | None, evaluations: list[int]) -> None:
    seen = {"steps": steps, "loss": loss, "accuracy": accuracy, "evaluations": evaluations, "batches": _batches}
    Path("observed.json").write_text(json.dumps(seen), "utf-8")


class Accuracy:
    def __init__(self, *_: object, **__: object) -> None:
        self._hits: list[bool] = []

    def add_batch(self, predictions: Any, references: Any) -> None:
        self._hits += [bool(one == other) for one, other in zip(predictions, references, strict=True)]

    def compute(self, predictions: Any = (), references: Any = ()) -> dict[str, float | None]:
        self.add_batch(predictions, references)
        hits, self._hits = self._hits, []
        return {"accuracy": sum(hits) / len(hits) if hits else None}


load = Accuracy
