"""The script of the stored jobs: ``python job_program.py TRAINER run NODE``. Ctrl-C ends it before the job does.

Each sample has a weight of its own in each of two fragments, so a model shows which samples it contains. A node saves
checkpoints in the mailbox, and in a folder with its name. Like ``program.py``, this has to continue the jobs of all
released commits.
"""

# mypy: ignore-errors

import contextlib
import sys
import time
from pathlib import Path

import numpy as np
import torch
from torch.utils.data import DataLoader

import gradientmail_core as gm

TRAINERS = ("plain", "hf", "lightning", "mlx")
STEPS, BATCH, SAVE_EVERY = 40, 2, 4
SAMPLES = STEPS * BATCH


def schedule(step):
    return 0.1 * (1 - step / STEPS)


class Table(torch.nn.Module):
    def __init__(self, on_batch):
        super().__init__()
        self.first, self.second = (torch.nn.Parameter(torch.zeros(SAMPLES)) for _ in range(2))
        self.optimizer = torch.optim.Adam(self.parameters(), lr=1.0)
        self.scheduler = torch.optim.lr_scheduler.LambdaLR(self.optimizer, schedule)
        self.on_batch = on_batch

    def forward(self, index):
        self.on_batch(index.tolist(), self.optimizer.param_groups[0]["lr"], bool(self.optimizer.state))
        return {"loss": -(self.first[index] + self.second[index]).sum()}


def train_plain(options, folder, resumes, on_batch):
    from gradientmail_core.adapters.torch.checkpoint import TorchCheckpoint

    model = Table(on_batch)
    remote = TorchCheckpoint(model, model.optimizer) if options["remote_checkpoint_every"] else None
    session = gm.Session(model, remote_checkpoint=remote, **options)
    parts = [model, model.optimizer, model.scheduler, session]
    if resumes:
        for part, state in zip(parts, torch.load(folder / "saved.pt"), strict=True):
            part.load_state_dict(state)
    with session:
        for number, batch in enumerate(session.split(DataLoader(range(SAMPLES), BATCH, shuffle=True), epochs=1), 1):
            model.optimizer.zero_grad()
            model(batch)["loss"].backward()
            model.optimizer.step()
            model.scheduler.step()
            session.step(BATCH)
            if number % SAVE_EVERY == 0:
                torch.save([part.state_dict() for part in parts], folder / "saved.pt")


def train_hf(options, folder, resumes, on_batch):
    from transformers import Trainer, TrainingArguments

    from gradientmail_hf import GradientMailCallback

    model = Table(on_batch)
    args = TrainingArguments(
        str(folder),
        num_train_epochs=1,
        per_device_train_batch_size=BATCH,
        save_steps=SAVE_EVERY,
        save_total_limit=1,
        remove_unused_columns=False,
        disable_tqdm=True,
        use_cpu=True,
    )
    Trainer(
        model,
        args,
        lambda samples: {"index": torch.tensor(samples)},
        list(range(SAMPLES)),
        optimizers=(model.optimizer, model.scheduler),
        callbacks=[GradientMailCallback(**options)],
    ).train(resume_from_checkpoint=resumes)


def train_lightning(options, folder, resumes, on_batch):
    import lightning
    from lightning.pytorch.callbacks import ModelCheckpoint

    from gradientmail_lightning import GradientMailStrategy

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.table = Table(on_batch)

        def training_step(self, batch):
            return self.table(batch)

        def configure_optimizers(self):
            return [self.table.optimizer], [{"scheduler": self.table.scheduler, "interval": "step"}]

    lightning.Trainer(
        strategy=GradientMailStrategy(**options),
        accelerator="cpu",
        max_epochs=1,
        callbacks=[ModelCheckpoint(folder, "saved", every_n_train_steps=SAVE_EVERY, enable_version_counter=False)],
        logger=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    ).fit(
        Module(), DataLoader(range(SAMPLES), BATCH, shuffle=True), ckpt_path=folder / "saved.ckpt" if resumes else None
    )


def train_mlx(options, folder, resumes, on_batch):
    import mlx.core as mx
    import mlx.nn
    import mlx.optimizers
    from mlx_lm.tuner.trainer import TrainingArgs

    import gradientmail_mlx

    def loss(model, batch, lengths):
        return -(model.first[batch[:, 0]] + model.second[batch[:, 0]]).sum(), mx.array(BATCH)

    def count_tokens(batch):
        on_batch(batch[0][:, 0].tolist(), schedule(optimizer.step.item()), "first" in optimizer.state)
        return BATCH

    model = mlx.nn.Module()
    model.first, model.second = mx.zeros(SAMPLES), mx.zeros(SAMPLES)
    optimizer = mlx.optimizers.Adam(lambda step: schedule(step.astype(mx.float32)))
    args = TrainingArgs(BATCH, STEPS, steps_per_save=SAVE_EVERY, adapter_file=str(folder / "adapters.safetensors"))
    if resumes:
        model.load_weights(args.adapter_file)
    data = [([sample, 0], 0) for sample in range(SAMPLES)]
    gradientmail_mlx.train(model, optimizer, data, None, args, loss, tokens=count_tokens, **options)


def train(trainer, mailbox, node, on_batch, *, resumes=False, seed=0, **options):
    """``on_batch`` gets the samples, the learning rate, and whether the optimizer has a state."""
    torch.manual_seed(seed)
    np.random.seed(seed)
    folder = Path(mailbox).with_name(node)
    folder.mkdir(exist_ok=True)
    options |= {"mailbox": mailbox, "node": node, "split_work": True, "algorithm": gm.DiLoCo(fragments=2)}
    options["remote_checkpoint_every"] = None if resumes else SAVE_EVERY
    globals()[f"train_{trainer}"](options, folder, resumes, on_batch)


if __name__ == "__main__":
    batches = []

    def interrupt_midway(*batch):
        time.sleep(0.1)  # real steps take long enough for a merge
        batches.append(batch)
        if len(batches) == 11:
            raise KeyboardInterrupt

    with contextlib.suppress(KeyboardInterrupt, SystemExit):  # Lightning turns the one into the other
        train(*sys.argv[1:], interrupt_midway, min_nodes=2)
