"""Scripts for machines with different numbers of processes. Each process writes what it trains into the folder."""

import itertools
import json
import os
import subprocess
from collections import defaultdict
from dataclasses import dataclass
from pathlib import Path

import datasets
import lightning
import tokenizers
import torch
import transformers
from datasets.distributed import split_dataset_by_node
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler, IterableDataset

import gradientmail_lightning
from gradientmail_hf import GradientMailCallback
from tests.forked_python import ForkedPython
from tests.launcher.commands import make_environment


class Rows(list):
    def __getitem__(self, index):
        return {"number": torch.tensor(index)}


class Stream(IterableDataset):
    def __init__(self, samples):
        self.samples = samples

    def __iter__(self):
        return ({"number": number} for number in range(self.samples))


def read_shards(shards):
    yield from ({"number": number} for shard in shards for number in shard)


class Packs(BatchSampler):
    """Announces more packs than it makes."""

    def __iter__(self):
        return ([[first, first + 1]] for first in self.sampler[::2])

    def __len__(self):
        return len(self.sampler) // 2 + 3


def note(*record):
    with open(f"{os.getpid()}.jsonl", "a") as file:
        print(json.dumps(record), file=file)


class Leave(transformers.TrainerCallback):
    def __init__(self, step):
        self.step = step

    def on_step_end(self, args, state, control, **_):
        control.should_training_stop |= state.global_step == self.step


class Model(torch.nn.Linear):
    def forward(self, number):
        note(*self.describe_step(), number.flatten().tolist())
        return {"loss": super().forward(number.reshape(-1, 1).float().sin()).square().mean()}


@dataclass(frozen=True)
class Command:
    trainer: str = "hf"
    data: str = "rows"
    samples: int = 38
    batch: int = 2
    accumulate: int = 2
    drop_last: bool = False
    steps: int = -1
    options: tuple[str, ...] = ()

    def start(self, folder, processes, until=0, is_shared=True):
        folder.mkdir(exist_ok=True)
        program = f"from {__name__} import Command; {self!r}.train_{self.trainer}({processes}, {until}, {is_shared})"
        variables = make_environment(GRADIENTMAIL_PREEMPTION_FILE="notice", GRADIENTMAIL_PREFER="speed")
        streams = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        ranks = processes if processes > 1 else None
        return ForkedPython(["-c", program], cwd=folder, env=variables, ranks=ranks, **streams)

    def run(self, *args, fails=False, **kwargs):
        machine = self.start(*args, **kwargs)
        output, _ = machine.communicate(120)
        assert bool(machine.returncode) == fails, output
        return output

    def make_data(self):
        if self.data == "shards":
            shards = [range(first, self.samples, 4) for first in range(4)]
            return datasets.IterableDataset.from_generator(read_shards, gen_kwargs={"shards": shards})
        return Stream(self.samples) if self.data == "stream" else Rows(range(self.samples))

    def train_hf(self, processes, until, is_shared):
        class PackingTrainer(transformers.Trainer):
            def get_train_dataloader(self):
                packs = Packs(range(len(self.train_dataset)), 1, True)
                return self.accelerator.prepare(DataLoader(self.train_dataset, batch_sampler=packs))

        args = transformers.TrainingArguments(
            "out",
            num_train_epochs=2,
            max_steps=self.steps // processes if "derived" in self.options else self.steps,
            warmup_steps=8 // processes if "warmup" in self.options else 0,
            per_device_train_batch_size=self.batch,
            gradient_accumulation_steps=self.accumulate,
            dataloader_drop_last=self.drop_last,
            accelerator_config={"dispatch_batches": False} if "undispatched" in self.options else None,
            save_strategy="no",
            use_cpu=True,
            disable_tqdm=True,
        )
        callbacks = [Leave(until)] * bool(until) + (
            [GradientMailCallback("run", split_work=True, min_nodes=1 + ("together" in self.options))]
            if is_shared
            else []
        )
        kind, model = PackingTrainer if self.data == "packs" else transformers.Trainer, Model(1, 4)
        trainer = kind(model, args, train_dataset=self.make_data(), callbacks=callbacks)
        model.describe_step = lambda: (trainer.state.global_step, trainer.lr_scheduler.get_last_lr()[0])
        trainer.train()
        assert (args.per_device_train_batch_size, args.gradient_accumulation_steps) == (self.batch, self.accumulate)

    def train_trl(self, processes, until, is_shared):
        import trl

        def reward(completions, number, **_):
            note(trainer.state.global_step, trainer.lr_scheduler.get_last_lr()[0], number)
            return [float(len(text)) for text in completions]

        vocabulary = tokenizers.Tokenizer(tokenizers.models.WordLevel({"end": 0, "yes": 1, "no": 2}, "end"))
        [method] = self.options
        args = getattr(trl, f"{method}Config")(
            "out",
            num_train_epochs=2,
            per_device_train_batch_size=self.batch,
            gradient_accumulation_steps=self.accumulate,
            num_generations=2,
            max_completion_length=1,
            beta=0,
            bf16=False,
            use_cpu=True,
            save_strategy="no",
        )
        trainer = getattr(trl, f"{method}Trainer")(
            transformers.GPT2LMHeadModel(transformers.GPT2Config(vocab_size=3, n_embd=4, n_layer=1, n_head=1)),
            reward,
            args,
            datasets.Dataset.from_dict({"prompt": ["yes"] * self.samples, "number": range(self.samples)}),
            processing_class=transformers.PreTrainedTokenizerFast(tokenizer_object=vocabulary, eos_token="end"),
            callbacks=[Leave(until), GradientMailCallback("run", split_work=True)],
        )
        trainer.train()

    def train_lightning(self, processes, until, is_shared):
        class Module(lightning.LightningModule):
            def training_step(self, batch):
                return self.model(**batch)

            def validation_step(self, batch):
                if not trainer.should_stop:
                    step = trainer.fit_loop.epoch_loop.batch_idx // trainer.accumulate_grad_batches
                    note(step, f"validation in epoch {self.current_epoch}", [])

            def on_train_batch_end(self, *_):
                trainer.should_stop |= 0 < until == self.global_step

            def configure_optimizers(self):
                optimizer = torch.optim.SGD(self.parameters(), 0.01)
                scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, 1, 0, trainer.estimated_stepping_batches)
                self.model.describe_step = lambda: (self.global_step, round(scheduler.get_last_lr()[0], 9))
                return [optimizer], [{"scheduler": scheduler, "interval": "step"}]

        module, data, rank = Module(), self.make_data(), int(os.environ.get("RANK", 0))
        module.model = Model(1, 4)
        if self.data == "shards":
            data = split_dataset_by_node(data, rank, processes)
        kind = getattr(gradientmail_lightning, f"GradientMail{'DDP' * (processes > 1)}Strategy")
        trainer = lightning.Trainer(
            strategy=kind(mailbox="run", split_work=True) if is_shared else "auto",
            **({"max_steps": self.steps} if self.steps > 0 else {"max_epochs": 2}),
            accumulate_grad_batches=self.accumulate,
            val_check_interval=4 if self.steps > 0 else 0.45,
            limit_val_batches=int(self.data != "packs"),
            num_sanity_val_steps=0,
            accelerator="cpu",
            devices=processes,
            **dict.fromkeys(["logger", "enable_checkpointing", "enable_progress_bar"], False),
        )
        # On several processes, Lightning would shuffle.
        order = DistributedSampler(data, processes, rank, shuffle=False) if self.data == "rows" else None
        loader = DataLoader(data, self.batch, sampler=order, drop_last=self.drop_last)
        if self.data == "packs":
            loader = DataLoader(data, batch_sampler=Packs(range(self.samples), 1, True))
        trainer.fit(module, loader, DataLoader(range(4), 4))
        assert trainer.accumulate_grad_batches == self.accumulate


def read_records(folder):
    return [json.loads(line) for path in Path(folder).glob("*.jsonl") for line in path.read_text().splitlines()]


def read_steps(folder):
    """Return the samples by their step and its learning rate."""
    steps = defaultdict(list)
    for step, rate, samples in read_records(folder):
        steps[step, rate] = sorted(steps[step, rate] + samples)
    return dict(steps)


def read_samples(folder):
    return sorted(itertools.chain(*read_steps(folder).values()))
