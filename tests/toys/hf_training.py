"""The toy with Hugging Face's ``Trainer``."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import huggingface_hub
import numpy as np
import torch
import transformers
from safetensors.torch import load_file
from transformers import EarlyStoppingCallback, Trainer, TrainerCallback, TrainingArguments
from transformers.trainer_utils import get_last_checkpoint

from gradientmail_hf import GradientMailCallback
from tests.device import IS_CPU
from tests.toys import hf_hooks
from tests.toys.data import make_dataset, make_loader, stack
from tests.toys.node import Node
from tests.toys.table import Table
from tests.toys.toy import Toy

HELD_OUT = {"first": [0, 1], "second": [0, 1, 2, 3]}


def train(node: Node) -> None:
    def compute_metrics(predictions: Any) -> dict[str, Any]:
        if len(predictions.label_ids) == len(HELD_OUT["second"]):
            return {"counts": [1, 2], "undefined": np.float32("nan")}
        return table.evaluate(trainer.state.global_step)

    toy = node.toy
    table = Table(node)
    if toy.hub:
        _connect_hub(toy, table)
    optimizer, scheduler = table.make_optimizer()
    if toy.schedule == "constant":  # unlike the Trainer's own, this keeps a rate that a hook has set
        scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 1.0)
    kind = hf_hooks.UnfreezingTrainer if toy.unfreezes_inside_at else Trainer
    trainer = kind(
        table,
        _make_arguments(toy, node.seed),
        _collate,
        make_dataset(node),
        HELD_OUT if toy.has_second_held_out else HELD_OUT["first"],
        compute_metrics=compute_metrics,
        optimizers=(optimizer, scheduler),
        callbacks=list(_make_callbacks(table)),
    )
    for callback in trainer.callback_handler.callbacks:
        if isinstance(callback, hf_hooks.Hook):
            callback.trainer = trainer
    if toy.overflows:
        trainer.accelerator.scaler = table.make_scaler()
    if toy.packs or toy.overestimates_packs:
        trainer.get_train_dataloader = lambda: trainer.accelerator.prepare(make_loader(node, _collate))
    table.get_step = lambda: trainer.state.global_step
    trainer.train(get_last_checkpoint(toy.output) if toy.resumes else None)
    assert trainer.args.per_device_train_batch_size == toy.batch
    assert trainer.args.gradient_accumulation_steps == toy.accumulate
    if toy.output_name:
        trainer.save_model()
    _note_end(table, trainer.state)


def _collate(samples: list[Any]) -> dict[str, torch.Tensor]:
    return {"index": stack(samples), "labels": stack(samples)}


def _make_arguments(toy: Toy, seed: int) -> TrainingArguments:
    strategy = "epoch" if toy.by_epoch else "steps"
    monitor = toy.monitor
    if monitor and toy.has_second_held_out:
        monitor = f"first_{monitor}" if toy.by_epoch else "derived"  # by the hook `Results`
    return TrainingArguments(
        str(toy.output),
        num_train_epochs=toy.epochs,
        max_steps=toy.steps if toy.counts_steps else -1,
        per_device_train_batch_size=toy.batch,
        gradient_accumulation_steps=toy.accumulate,
        dataloader_num_workers=toy.workers,
        dataloader_drop_last=toy.drop_last,
        learning_rate=toy.rate,
        eval_strategy=strategy if toy.every else "no",
        eval_steps=toy.every,
        eval_on_start=toy.evaluates_first,
        logging_steps=toy.log_every or 500,
        save_strategy=strategy if toy.save_every else "no",
        save_steps=toy.save_every,
        save_total_limit=toy.kept_checkpoints,
        metric_for_best_model=monitor or None,
        greater_is_better=toy.mode == "max",
        load_best_model_at_end=toy.loads_best,
        push_to_hub=bool(toy.hub),
        hub_always_push=True,
        seed=seed,
        max_grad_norm=0.0,
        remove_unused_columns=False,
        disable_tqdm=True,
        use_cpu=IS_CPU,
        **toy.trainer_options,
    )


def _make_callbacks(table: Table) -> Iterator[TrainerCallback]:
    toy = table.node.toy
    for name in toy.hooks:
        yield getattr(hf_hooks, name)(table)
    if toy.leaves_at:
        yield hf_hooks.Leaving(table)
    if toy.average == "swapped":
        yield hf_hooks.Average(table)
    if toy.has_run:
        yield GradientMailCallback(**table.node.make_run_options())
    if toy.patience and "OwnStopping" not in toy.hooks:
        yield EarlyStoppingCallback(toy.patience)


def _connect_hub(toy: Toy, table: Table) -> None:
    """The libraries have read ``HF_ENDPOINT`` before this process was forked. The token names the node."""
    huggingface_hub.constants.HF_HUB_OFFLINE = False
    huggingface_hub.constants.HF_HUB_DISABLE_XET = True
    huggingface_hub.constants.ENDPOINT = toy.hub
    api = huggingface_hub.HfApi(toy.hub, token=toy.name)
    transformers.trainer.hf_api = lambda: api
    table.config = transformers.PretrainedConfig()  # for the model card


def _note_end(table: Table, state: transformers.TrainerState) -> None:
    best = state.best_model_checkpoint
    table.note_end(
        state.global_step,
        best_step=state.best_global_step,
        best_name=Path(best or "").name,
        best_files=[[state.best_metric, table.sum_saved(load_file(f"{best}/model.safetensors"))]] if best else [],
        logged=[[logs["step"], logs["eval_second_counts"]] for logs in state.log_history if "eval_second_loss" in logs],
    )
