"""Waits for steps, saves and pushes: ``python -m tests.split_work.awaiting FOLDER NAME SETTINGS``."""

import json
import sys
import time
from collections import defaultdict
from pathlib import Path

import torch
from torch.utils.data import DataLoader

from gradientmail_core import Session, is_first

STEPS = 60
DATA = [{"x": x} for x in torch.randn(STEPS, 4, generator=torch.Generator().manual_seed(0))]


class Net(torch.nn.Module):
    def __init__(self, seconds):
        super().__init__()
        torch.manual_seed(0)
        self.body, self.head, self.seconds = torch.nn.Linear(4, 4).requires_grad_(False), torch.nn.Linear(4, 1), seconds

    def forward(self, x):
        time.sleep(self.seconds)
        return {"loss": (self.head(self.body(x)) - x[:, :1]).square().mean()}


def train_hf(net, seen, folder, options, unfreezes_at=None, hub=None):
    import huggingface_hub
    import transformers
    from transformers import Trainer, TrainerCallback, TrainingArguments

    from gradientmail_hf import GradientMailCallback

    class Watcher(TrainerCallback):
        def on_step_begin(self, args, state, control, **_):
            if state.global_step in {0, 13, 14, 58}:
                seen["before"].append(state.global_step)

        def on_step_end(self, args, state, control, **_):
            if state.global_step % 7 == 0:
                seen["after"].append(state.global_step)

        def on_log(self, args, state, control, logs, **_):
            seen["job loss"] = logs.get("gradientmail/job_loss")

    class Unfreezing(Trainer):
        def compute_loss(self, *args, **kwargs):
            if self.state.global_step == unfreezes_at:
                seen["inside"].append(self.state.global_step)
                net.body.requires_grad_(True)
            return super().compute_loss(*args, **kwargs)

    if hub:  # the libraries have read HF_ENDPOINT before this process was forked
        huggingface_hub.constants.HF_HUB_OFFLINE, huggingface_hub.constants.HF_HUB_DISABLE_XET = False, True
        huggingface_hub.constants.ENDPOINT = hub
        api = huggingface_hub.HfApi(hub, token=options["node"])
        net.config = transformers.PretrainedConfig()  # for the model card
        transformers.trainer.hf_api = lambda: api
    # Even a stock Trainer loses a checkpoint's push if it deletes an older one while the upload lists the folder.
    limit = None if hub else 1
    args = TrainingArguments(
        f"{folder}/output", max_steps=STEPS, per_device_train_batch_size=1, save_steps=20, save_total_limit=limit,
        logging_steps=10, disable_tqdm=True, use_cpu=True, push_to_hub=bool(hub), hub_always_push=True,
    )  # fmt: skip
    callbacks = [Watcher(), *([GradientMailCallback(**options)] if options else [])]
    optimizers = torch.optim.SGD(net.parameters(), 0.01), None
    trainer = Unfreezing(net, args, train_dataset=DATA, callbacks=callbacks, optimizers=optimizers)
    trainer.train()
    trainer.save_model()


def train_lightning(net, seen, folder, options, unfreezes_at=None):
    import lightning
    from lightning.pytorch.callbacks import ModelCheckpoint

    from gradientmail_lightning import GradientMailStrategy

    class Watcher(lightning.Callback):
        def on_train_batch_end(self, trainer, *_):
            if trainer.global_step % 7 == 0:
                seen["after"].append(trainer.global_step)

    class Module(lightning.LightningModule):
        def on_train_batch_start(self, *_):
            if self.global_step in {0, 13, 14, 58}:
                seen["before"].append(self.global_step)

        def training_step(self, batch):
            if self.global_step == unfreezes_at:
                seen["inside"].append(self.global_step)
                net.body.requires_grad_(True)
            return net(**batch)

        def configure_optimizers(self):
            return torch.optim.SGD(net.parameters(), 0.01)

    module = Module()
    module.net = net
    callbacks = [Watcher(), ModelCheckpoint(f"{folder}/output", "checkpoint-{step}", every_n_train_steps=20)]
    lightning.Trainer(
        strategy=GradientMailStrategy(**options) if options else "auto", accelerator="cpu", max_epochs=1,
        callbacks=callbacks, logger=False, enable_progress_bar=False, enable_model_summary=False,
    ).fit(module, DataLoader(DATA))  # fmt: skip


def train_plain(net, seen, folder, options):
    optimizer = torch.optim.SGD(net.parameters(), 0.01)
    session = Session(net, **options).attach(optimizer)
    loader = session.split(DataLoader(DATA), epochs=1)
    for batch in loader:
        net(**batch)["loss"].backward()
        optimizer.step()
        optimizer.zero_grad()
        if loader.position % 23 == 0:
            seen["after"].append(loader.position)
    session.close()
    seen["is first"] = is_first("upload", mailbox=options["mailbox"], secret=options.get("secret"))


def train(folder, plugin, options=None, **settings):
    net, seen = Net(0.04 if options else 0), defaultdict(list)
    globals()[f"train_{plugin}"](net, seen, folder, options, **settings)
    return {**seen, "body": net.body.weight.tolist()}


if __name__ == "__main__":
    folder, name, settings = *sys.argv[1:3], json.loads(sys.argv[3])
    options = {"mailbox": f"{folder}/run", "split_work": True, "node": name, **settings.pop("options")}
    Path(folder, f"{name}.json").write_text(json.dumps(train(folder, options=options, **settings)))
