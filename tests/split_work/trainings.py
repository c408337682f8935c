"""The same small training with each plugin: ``python -m tests.split_work.trainings FOLDER NAME SETTINGS``.

The model has one weight for each sample, which only that sample changes. So the merged model shows which samples it
contains. Each node writes what it does to ``FOLDER/NAME.jsonl``.
"""

import itertools
import json
import os
import random
import signal
import sys
import time
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import torch
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset

from gradientmail_core import Session
from gradientmail_core.events import JobSummary
from tests.device import DEVICE, IS_CPU

PLUGINS = ["plain", "hf", "lightning", "mlx"]


@dataclass
class Training:
    plugin: str
    folder: str
    name: str
    samples: int = 120
    batch: int = 4
    accumulate: int = 1
    epochs: int = 3
    every: int = 10  # steps between evaluations
    workers: int = 0
    stream: bool = False
    shards: int = 0  # of a stream of `datasets`
    packs: int = 0  # batches into which a sampler packs the samples
    data: str = "same"  # or "reordered", "own" or "augmented"
    draws_noise: bool = False
    seed: int | None = None
    dropout: bool = False
    adam: bool = False
    overflows: int = 0  # steps until the loss scale fits fp16
    batch_seconds: float = 0.0
    compile_seconds: float = 0.0  # in the first batch
    validation_seconds: float = 0.0
    min_nodes: int = 1
    lease: float = 120.0
    dies_after: int = 0  # batches
    joins_after: str = ""  # a node that must have trained first
    joins_at: int = 0  # lines that it must have written
    tokens: int = 0  # of a sample, if the node counts them
    split_work: bool = True
    has_run: bool = True

    def __post_init__(self):
        self.batches = 0
        self.rank, self.world = int(os.environ.get("RANK", 0)), int(os.environ.get("WORLD_SIZE", 1))
        self.epoch_steps = -(-self.samples // (self.batch * self.world * self.accumulate))
        self.epoch_steps = self.packs or self.epoch_steps
        self.steps = self.epochs * self.epoch_steps

    @property
    def options(self):
        return {
            "mailbox": f"{self.folder}/run",
            "split_work": self.split_work,
            "node": self.name,
            "min_nodes": self.min_nodes,
            "lease_timeout": self.lease,
            **({"tokens": lambda _: self.tokens * self.batch} if self.tokens and self.plugin != "mlx" else {}),
            "callbacks": [lambda event: self.write("summary", text=str(event)) if type(event) is JobSummary else None],
        }

    def make_scaler(self):
        divisor = 1 if self.plugin == "plain" else self.accumulate  # of the loss
        return torch.GradScaler(DEVICE, divisor * 2.0 ** (15 + self.overflows), enabled=self.overflows > 0)

    def rate(self, step):
        return 0.1 * (1 - step / self.steps)

    def write(self, kind, **values):
        with Path(self.folder, f"{self.name}.jsonl").open("a") as file:
            file.write(json.dumps({"kind": kind, "at": time.time(), "rank": self.rank, **values}) + "\n")

    def record(self, samples, rate):
        self.batches += 1
        if self.batches == self.dies_after:
            os.kill(os.getpid(), signal.SIGKILL)
        self.write("batch", samples=samples, rate=rate)
        if self.draws_noise and self.plugin != "mlx":
            self.write(
                "noise",
                draws=[torch.rand((), dtype=torch.float64, device=DEVICE).item(), np.random.rand(), random.random()],
            )
        time.sleep(self.batch_seconds + self.compile_seconds * (self.batches == 1))

    def dataset(self):
        if self.shards:
            return self.sharded_stream()
        return Stream(self) if self.stream else Samples(self)

    def sharded_stream(self):
        import datasets.distributed

        borders = [self.samples * shard**2 // self.shards**2 for shard in range(self.shards + 1)]
        shards = list(itertools.pairwise(borders))
        if self.world > 1:
            shards = [(first, self.samples, self.shards) for first in range(self.shards)]
        data = datasets.IterableDataset.from_generator(read_shards, gen_kwargs={"shards": shards})
        data = data.shuffle(seed=3, buffer_size=8).map(lambda row: {"sample": row["number"]})
        if self.world > 1 and self.plugin != "hf":
            return datasets.distributed.split_dataset_by_node(data, self.rank, self.world)
        return data

    def loader(self, collate_fn=None):
        data = self.dataset()
        if self.packs:
            return DataLoader(data, batch_sampler=Packs(self), num_workers=self.workers, collate_fn=collate_fn or stack)
        sampler = DistributedSampler(data) if self.world > 1 and self.plugin == "plain" and not self.stream else None
        shuffle = None if self.stream or sampler else True
        return DataLoader(data, self.batch, shuffle, sampler, num_workers=self.workers, collate_fn=stack)


def read_shards(shards):
    for shard in shards:
        for number in range(*shard):
            yield {"number": number}


class Samples:
    """A sample is a number. Its fraction, which the model ignores, stands for other content."""

    def __init__(self, training):
        self.kind, self.numbers = training.data, list(range(training.samples))
        if self.kind == "reordered":
            self.numbers.reverse()

    def __len__(self):
        return len(self.numbers)

    def __getitem__(self, index):
        if isinstance(index, list):
            return [self[one] for one in index]
        return self.numbers[index] + (np.random.rand() / 2 if self.kind == "augmented" else 0.5 * (self.kind == "own"))


class Packs:
    """Each batch is a list with one pack, which is a list of samples."""

    def __init__(self, training):
        self.samples, self.packs = training.samples, training.packs

    def __len__(self):
        return self.packs

    def __iter__(self):
        return ([pack.tolist()] for pack in np.array_split(np.random.permutation(self.samples), self.packs))


class Sequences(Samples):
    def __getitem__(self, index):
        sample = super().__getitem__(index)
        return [int(sample), int(sample % 1 * 100)], 0


class Stream(IterableDataset):
    """Shuffles with a global generator, and has no length."""

    def __init__(self, training):
        self.setup = training

    def __iter__(self):
        return map(self.read, itertools.count(1), np.random.permutation(self.setup.samples).tolist())

    def read(self, count, sample):
        if count == self.setup.joins_at:
            assignments = [path.read_text() for path in Path(self.setup.folder).glob("run/job/assignments/[0-9]*")]
            self.setup.write(
                "catching up", has_claimed=any(f'"node":"{self.setup.name}"' in one for one in assignments)
            )
        return sample


class Table(torch.nn.Module):
    def __init__(self, training):
        super().__init__()
        self.setup, self.weights = training, torch.nn.Parameter(torch.zeros(training.samples))

    def forward(self, index, labels=None):
        if self.training:
            self.setup.record(index.tolist(), self.optimizer.param_groups[0]["lr"])
        kept = torch.nn.functional.dropout(
            torch.ones(len(index), device=index.device), 0.5 * self.setup.dropout, self.training
        )
        values = self.weights[index].half() if self.setup.overflows else self.weights[index]
        return {"loss": 5.0 + (kept * (values.detach() - values)).sum()}

    def distribute(self):
        """Move the table to this process's device, and return the model of a plain loop."""
        if not IS_CPU:
            torch.cuda.set_device(self.setup.rank)
        self.to(DEVICE)
        if self.setup.world == 1:
            return self
        torch.distributed.init_process_group("gloo" if IS_CPU else "nccl")
        return torch.nn.parallel.DistributedDataParallel(self)

    def make_optimizer(self):
        self.optimizer = (torch.optim.AdamW if self.setup.adam else torch.optim.SGD)(self.parameters(), lr=1.0)
        if self.setup.adam:
            self.optimizer.register_step_pre_hook(lambda *_: self.write_beta("beta in step"))
        return self.optimizer, torch.optim.lr_scheduler.LambdaLR(self.optimizer, self.setup.rate)

    def write_beta(self, kind):
        self.setup.write(kind, beta=self.optimizer.param_groups[0]["betas"][0])

    def write_end(self, step):
        if self.setup.adam:
            self.write_beta("beta at end")
        self.setup.write("end", weights=self.weights.tolist(), rate=self.optimizer.param_groups[0]["lr"], step=step)


def stack(samples):
    return torch.tensor([one["sample"] if isinstance(one, dict) else one for one in samples]).long().flatten()


def collate(samples):
    return {"index": stack(samples)}


def train_plain(training):
    table = Table(training)
    model = table.distribute()
    (optimizer, scheduler), loader = table.make_optimizer(), training.loader()
    scaler = training.make_scaler()
    if training.has_run:
        session = Session(model, **training.options).attach(optimizer)
        length = {"steps": training.steps} if training.stream else {"epochs": training.epochs}
        loader = session.split(loader, accumulate=training.accumulate, **length)
    for _ in range(1 if training.stream and training.has_run else training.epochs):
        for number, batch in enumerate(loader, 1):
            scaler.scale(model(batch.to(DEVICE))["loss"]).backward()
            if number % training.accumulate == 0:
                scaler.step(optimizer)
                scaler.update()
                optimizer.zero_grad()
                scheduler.step()
        training.write("epoch")
    table.write_end(scheduler.last_epoch)
    if training.has_run:
        session.close()


def train_hf(training):
    from transformers import Trainer, TrainerCallback, TrainingArguments

    from gradientmail_hf import GradientMailCallback

    class Watcher(TrainerCallback):
        def on_prediction_step(self, args, state, control, **_):
            time.sleep(training.validation_seconds)

        def on_evaluate(self, args, state, control, **_):
            training.write("evaluation", step=state.global_step)

        def on_epoch_end(self, args, state, control, **_):
            training.write("epoch")

        def on_log(self, args, state, control, logs, **_):
            if "loss" in logs:
                training.write("log", step=state.global_step, loss=logs["loss"])

    model = Table(training)
    args = TrainingArguments(
        f"{training.folder}/{training.name}",
        num_train_epochs=training.epochs,
        max_steps=training.steps if training.stream else -1,
        per_device_train_batch_size=training.batch,
        gradient_accumulation_steps=training.accumulate,
        dataloader_num_workers=training.workers,
        eval_strategy="steps",
        eval_steps=training.every,
        logging_steps=training.every,
        save_steps=3 * training.every,
        seed=os.getpid() if training.seed is None else training.seed,
        max_grad_norm=0.0,
        remove_unused_columns=False,
        disable_tqdm=True,
        use_cpu=IS_CPU,
    )
    trainer = Trainer(
        model,
        args,
        collate,
        training.dataset(),
        eval_dataset=[0, 1],
        optimizers=model.make_optimizer(),
        callbacks=[Watcher(), *([GradientMailCallback(**training.options)] if training.has_run else [])],
    )
    if training.overflows:
        trainer.accelerator.scaler = training.make_scaler()
    if training.packs:
        trainer.get_train_dataloader = lambda: trainer.accelerator.prepare(training.loader(collate))
    trainer.train()
    model.write_end(trainer.state.global_step)


def train_lightning(training):
    import lightning
    from lightning.pytorch.callbacks import ModelCheckpoint
    from lightning.pytorch.plugins import MixedPrecision

    from gradientmail_lightning import GradientMailDDPStrategy, GradientMailStrategy

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.table = Table(training)

        def training_step(self, batch):
            return self.table(batch)

        def validation_step(self, batch):
            time.sleep(training.validation_seconds)
            training.write("evaluation", step=self.global_step)

        def on_train_epoch_end(self):
            training.write("epoch")

        def configure_optimizers(self):
            optimizer, scheduler = self.table.make_optimizer()
            return [optimizer], [{"scheduler": scheduler, "interval": "step"}]

    strategy = GradientMailStrategy if training.world == 1 else GradientMailDDPStrategy
    folder = f"{training.folder}/{training.name}"
    trainer = lightning.Trainer(
        strategy=strategy(**training.options) if training.has_run else "auto",
        accelerator=DEVICE,
        devices=training.world,
        plugins=MixedPrecision("16-mixed", DEVICE, training.make_scaler()) if training.overflows else None,
        **({"max_steps": training.steps} if training.stream else {"max_epochs": training.epochs}),
        accumulate_grad_batches=training.accumulate,
        val_check_interval=training.every * training.accumulate,
        check_val_every_n_epoch=None,
        num_sanity_val_steps=0,
        callbacks=[ModelCheckpoint(folder, "checkpoint-{step}", auto_insert_metric_name=False, save_top_k=-1,
                                   every_n_train_steps=3 * training.every)],
        logger=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )  # fmt: skip
    module = Module()
    trainer.fit(module, training.loader(), DataLoader(list(range(training.world))))
    module.table.write_end(trainer.global_step)


def train_mlx(training):
    import mlx.core as mx
    import mlx.nn
    import mlx.optimizers
    from mlx_lm.tuner import trainer as stock
    from mlx_lm.tuner.callbacks import TrainingCallback

    import gradientmail_mlx

    class Watcher(TrainingCallback):
        def on_val_loss_report(self, report):
            training.write("evaluation", step=(report["iteration"] + 1) / training.accumulate)

        def on_train_loss_report(self, report):
            training.write("log", step=report["iteration"] / training.accumulate, loss=report["train_loss"])

    def loss(model, batch, lengths):
        if not model.training and optimizer.step.item():  # not in the validation before the first step
            time.sleep(training.validation_seconds)
        values = model.table[batch[:, 0]]
        noise = mx.random.uniform() if training.draws_noise else 0.0
        return 5.0 + noise + (mx.stop_gradient(values) - values).sum(), mx.array(len(batch))

    def count_tokens(batch):
        training.record(batch[0][:, 0].tolist(), training.rate(optimizer.step.item()))
        return len(batch[0]) * (training.tokens or 1)

    mx.random.seed(training.seed or 0)
    model = mlx.nn.Module()
    model.table = mx.zeros(training.samples)
    optimizer = mlx.optimizers.SGD(lambda step: training.rate(step.astype(mx.float32)))
    folder = Path(training.folder, training.name)
    folder.mkdir(exist_ok=True)
    args = stock.TrainingArgs(
        batch_size=training.batch,
        iters=training.steps * training.accumulate,
        grad_accumulation_steps=training.accumulate,
        steps_per_eval=training.every * training.accumulate,
        steps_per_report=1 if training.draws_noise else training.every * training.accumulate,
        steps_per_save=3 * training.every * training.accumulate,
        val_batches=1,
        adapter_file=str(folder / "adapters.safetensors"),
    )
    data = Sequences(training)
    arguments = (model, optimizer, data, data, args, loss, stock.iterate_batches, Watcher())
    if training.has_run:
        gradientmail_mlx.train(*arguments, tokens=count_tokens, **training.options)
    else:
        stock.train(*arguments)
    weights, step = mx.load(args.adapter_file)["table"].tolist(), optimizer.step.item()
    training.write("end", weights=weights, rate=training.rate(step), step=step)


def train(training):
    seed = os.getpid() if training.seed is None else training.seed
    torch.manual_seed(seed)
    np.random.seed(seed)
    random.seed(seed)
    other = Path(training.folder, f"{training.joins_after}.jsonl")
    while training.joins_after and not (other.exists() and other.read_text().count("\n") >= training.joins_at):
        time.sleep(0.02)
    globals()[f"train_{training.plugin}"](training)


if __name__ == "__main__":
    torch.multiprocessing.set_start_method("fork", force=True)  # workers start sooner
    train(Training(folder=sys.argv[1], name=sys.argv[2], **json.loads(sys.argv[3])))
