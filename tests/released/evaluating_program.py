"""The script of the stored jobs that evaluate and keep models: ``python evaluating_program.py TRAINER run NODE``.

The score is best at the first evaluation, so the best model is one that the released commit has kept. Like
``program.py``, this has to continue the jobs of all released commits.
"""

# mypy: ignore-errors

import contextlib
import sys
import time
from pathlib import Path

import torch
from torch.utils.data import DataLoader

import gradientmail_core as gm

TRAINERS = ("plain", "hf", "lightning")
STEPS, EVERY = 48, 8


class Table(torch.nn.Module):
    """Each step has one sample, with a weight in each of two fragments. The score counts the trained weights."""

    def __init__(self, on_step):
        super().__init__()
        self.first, self.second = (torch.nn.Parameter(torch.zeros(STEPS)) for _ in range(2))
        self.optimizer = torch.optim.SGD(self.parameters(), lr=0.1)
        self.on_step = on_step

    def score(self):
        return (self.first.count_nonzero() + self.second.count_nonzero()).float()

    def forward(self, labels):
        if not self.training:
            return {"loss": self.score()}
        self.on_step()
        return {"loss": -(self.first[labels] + self.second[labels]).sum()}


def train_plain(model, options, folder):
    with gm.Session(model, **options) as session:
        loader = session.split(DataLoader(range(STEPS), shuffle=True), epochs=1)
        loader.evaluate(lambda: model.score().item(), every=EVERY, monitor="loss")
        for batch in loader:
            model.optimizer.zero_grad()
            model(batch)["loss"].backward()
            model.optimizer.step()
            session.step(1)
        loader.load_best()


def train_hf(model, options, folder):
    from transformers import Trainer, TrainingArguments

    from gradientmail_hf import GradientMailCallback

    args = TrainingArguments(
        str(folder),
        num_train_epochs=1,
        per_device_train_batch_size=1,
        lr_scheduler_type="constant",
        eval_strategy="steps",
        eval_steps=EVERY,
        save_steps=EVERY,
        load_best_model_at_end=True,
        prediction_loss_only=True,
        remove_unused_columns=False,
        disable_tqdm=True,
        use_cpu=True,
    )
    Trainer(
        model,
        args,
        lambda samples: {"labels": torch.tensor(samples)},
        list(range(STEPS)),
        [0],
        optimizers=(model.optimizer, None),
        callbacks=[GradientMailCallback(**options)],
    ).train()


def train_lightning(model, options, folder):
    import lightning
    from lightning.pytorch.callbacks import ModelCheckpoint

    from gradientmail_lightning import GradientMailStrategy

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.table = model

        def training_step(self, batch):
            return self.table(batch)

        def validation_step(self, batch):
            self.log("loss", self.table.score())

        def configure_optimizers(self):
            return self.table.optimizer

    module, best = Module(), ModelCheckpoint(folder, monitor="loss")
    lightning.Trainer(
        strategy=GradientMailStrategy(**options),
        accelerator="cpu",
        max_epochs=1,
        val_check_interval=EVERY,
        callbacks=[best],
        logger=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    ).fit(module, DataLoader(range(STEPS), shuffle=True), DataLoader([0]))
    module.load_state_dict(torch.load(best.best_model_path)["state_dict"])


def train(trainer, mailbox, node, on_step=lambda: None, **options):
    """Return the best model."""
    torch.manual_seed(0)
    model = Table(on_step)
    options |= {"mailbox": mailbox, "node": node, "split_work": True, "algorithm": gm.DiLoCo(fragments=2)}
    globals()[f"train_{trainer}"](model, options, Path(mailbox).with_name(node))
    return model


if __name__ == "__main__":
    steps = []

    def interrupt_midway():
        time.sleep(0.3)  # real steps take long enough for a merge
        steps.append(None)
        if len(steps) == 16:
            raise KeyboardInterrupt

    with contextlib.suppress(KeyboardInterrupt, SystemExit):  # Lightning turns the one into the other
        train(*sys.argv[1:], interrupt_midway, min_nodes=2)
