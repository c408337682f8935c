"""The toy with mlx-lm. Its model is like ``Table``, with the name by which a run knows a resumed adapter."""

from pathlib import Path
from typing import Any

import mlx.core as mx
from mlx import nn, optimizers
from mlx_lm.tuner import trainer

import gradientmail_mlx
from gradientmail_core.protocol.training_records import STOPPED
from tests.toys import mlx_hooks
from tests.toys.data import Samples
from tests.toys.node import Node
from tests.toys.table import LOSS
from tests.toys.toy import Toy


class Sequences(Samples):
    def __getitem__(self, index: int) -> tuple[list[int], int]:
        sample = super().__getitem__(index)
        return [int(sample), int(sample % 1 * 100)], 0


def train(node: Node) -> None:
    def compute_loss(model: nn.Module, batch: mx.array, lengths: mx.array) -> tuple[mx.array, mx.array]:
        noise = mx.random.uniform() if toy.draws_noise else 0.0
        if not model.training:
            return mx.array(node.evaluate(optimizer.step.item(), model.lora_b)["sum"]), mx.array(1)
        if not toy.is_compiled:
            node.note_batch(batch[:, 0].tolist(), get_rate())
        values = model.lora_b[batch[:, 0]]
        return LOSS + noise + (mx.stop_gradient(values) - values).sum(), mx.array(len(batch))

    def get_rate() -> float:
        return toy.compute_linear_rate(optimizer.step.item()) if is_linear else optimizer.learning_rate.item()

    def count_tokens(batch: Any) -> int:
        if 0 < toy.leaves_at <= node.batches:
            raise KeyboardInterrupt
        assert model.training
        node.note_batch(batch[0][:, 0].tolist(), get_rate())
        return len(batch[0]) * (toy.tokens or 1)

    toy = node.toy
    if not toy.is_compiled:
        mx.disable_compile()
    mx.random.seed(toy.seed or 0)
    model = nn.Module()
    model.lora_b = mx.zeros(toy.folds * toy.samples)
    is_linear = toy.schedule == "linear"
    optimizer = optimizers.SGD(
        (lambda step: toy.compute_linear_rate(step.astype(mx.float32))) if is_linear else toy.rate
    )
    toy.output.mkdir(exist_ok=True)
    args = _make_arguments(toy)
    if toy.resumes and Path(args.adapter_file).exists():
        model.load_weights(args.adapter_file)
    data = Sequences(toy)
    hooks = [getattr(mlx_hooks, name)(node, model, optimizer) for name in toy.hooks]
    arguments = (
        model,
        optimizer,
        data,
        data if toy.every else None,
        args,
        compute_loss,
        trainer.iterate_batches,
        *hooks,
    )
    try:
        if toy.has_run:
            gradientmail_mlx.train(*arguments, **node.make_run_options() | {"tokens": count_tokens})
        else:
            trainer.train(*arguments)
    except KeyboardInterrupt:
        if toy.leaves_at:  # mlx-lm has no other way to leave early, but this is no user's Ctrl-C
            for mark in Path(toy.folder).glob(f"run/**/{STOPPED}"):
                mark.unlink()
            return
        raise
    saved = mx.load(args.adapter_file)["lora_b"]
    assert saved.tolist() == model.lora_b.tolist()
    # The optimizer counts the steps of other nodes only for a schedule.
    node.note_end(optimizer.step.item() if is_linear else None, get_rate(), saved)


def _make_arguments(toy: Toy) -> trainer.TrainingArgs:
    def count_batches(steps: int) -> int:
        return (steps or toy.steps + 1) * toy.accumulate

    return trainer.TrainingArgs(
        batch_size=toy.batch,
        iters=count_batches(toy.steps),
        grad_accumulation_steps=toy.accumulate,
        steps_per_eval=count_batches(toy.every),
        steps_per_report=1 if toy.draws_noise else count_batches(toy.log_every),
        steps_per_save=count_batches(toy.save_every),
        val_batches=1,
        adapter_file=str(toy.output / "adapters.safetensors"),
    )
