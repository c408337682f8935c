"""A node for ``test_admission.py``. Its options are in a variable, so that its command equals the others'."""

import json
import os
import signal
import time
from collections import deque
from pathlib import Path
from types import SimpleNamespace

import lightning
import torch
import transformers
from torch import nn
from torch.ao import quantization
from torch.nn import functional

from gradientmail_hf import GradientMailCallback
from gradientmail_lightning import GradientMailStrategy

STEPS = 40
DEFAULTS = {"plugin": "lightning", "min_nodes": 2, "smoothing": 0.0, "weight": 0.1, "masked": 0, "decay": 0.0}
DEFAULTS |= {"loss": "plain", "dtype": "float32", "state": "", "comes_after": 0, "stops_at": -1, "has_run": True}
DEFAULTS |= {"stays_in": -1}
options = SimpleNamespace()
passes = []


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(8, 32), nn.Dropout(0.3), nn.GELU(), nn.Linear(32, 5))
        self.calls = 0
        self.warm_up = 0.0
        self.bank = deque([torch.zeros(1, 5)], maxlen=3)
        self.register_buffer("mask", torch.ones(5, 5).tril())
        if options.state == "average":
            self.mean = nn.Linear(8, 32).requires_grad_(False)
        if options.state == "ranges":
            self.layers.qconfig = quantization.get_default_qat_qconfig("x86")
            quantization.prepare_qat(self.layers, inplace=True)

    def forward(self, points, labels):
        self.calls += 1
        passes.append(len(points))
        print("a pass")
        with torch.autocast("cpu", torch.bfloat16, enabled=options.dtype == "bfloat16"):
            scores = self.layers(points + (torch.randn_like(points) if options.loss == "noisy" else 0)).float()
        if options.state == "bank":
            scores = scores + torch.cat([*self.bank]).mean(0).tanh()
        if options.state in ("bank", "preview"):
            self.bank.append(scores.detach())
        if options.state == "average":
            self.mean.weight.data = self.mean.weight.lerp(self.layers[0].weight.detach(), 0.1)
        if options.loss == "negatives":
            return {"loss": functional.cross_entropy(scores @ scores.T, torch.arange(len(scores)))}
        loss = functional.cross_entropy(scores, labels, label_smoothing=options.smoothing)
        return {"loss": loss + (options.weight + self.warm_up) * scores.square().mean()}

    def end_step(self, step):
        self.warm_up = step / STEPS
        if step >= STEPS // 2:
            self.apply(quantization.disable_observer)
        Path(f"{options.name}.step").write_text(f"{step}\n")
        if step == options.stops_at:
            signal.raise_signal(signal.SIGINT)
        while step == options.stays_in and not Path("b.pt").exists():
            time.sleep(0.02)
        # The first node leaves steps for the second, until that has trained one or has ended.
        is_awaited = options.name == "a" and options.has_run and not Path("b.seen").exists()
        pause = 0.4 if step < STEPS // 2 else 2.0  # on a busy machine, the second one may need long to start
        time.sleep(pause if is_awaited and max(options.stops_at, options.stays_in) < 0 else 0.02)
        Path(f"{options.name}.seen").touch()


class Module(lightning.LightningModule):
    def __init__(self, net):
        super().__init__()
        self.net = net

    def training_step(self, batch):
        loss = self.net(**batch)["loss"]
        self.log("train_loss", loss)
        self.log("samples", float(len(batch["labels"])), on_step=False, on_epoch=True, reduce_fx="sum", batch_size=8)
        return loss

    def on_train_batch_end(self, *_):
        self.net.end_step(self.global_step)

    def configure_optimizers(self):
        return torch.optim.SGD(self.net.layers.parameters(), 0.05, weight_decay=options.decay)


def collate(rows):
    batch = torch.utils.data.default_collate(rows)
    batch["points"][:, : options.masked] = 0
    return batch


def train(net):
    rows = [{"points": torch.randn(8), "labels": number % 5} for number in range(8 * STEPS)]
    run = {"mailbox": "./run", "min_nodes": options.min_nodes, "node": options.name}
    if options.plugin == "lightning":
        logger = lightning.pytorch.loggers.CSVLogger(options.name, "", "")
        quiet = {"logger": logger, "enable_progress_bar": False, "enable_model_summary": False, "accelerator": "cpu"}
        monitor = "train_loss" if options.state == "monitor" else None
        checkpoint = lightning.pytorch.callbacks.ModelCheckpoint(options.name, monitor=monitor)
        strategy = GradientMailStrategy(**run) if options.has_run else "auto"
        trainer = lightning.Trainer(max_epochs=1, strategy=strategy, callbacks=checkpoint, **quiet)
        trainer.fit(Module(net), torch.utils.data.DataLoader(rows, 8, collate_fn=collate))
        return

    class Steps(transformers.TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            net.end_step(state.global_step)

    quiet = {"use_cpu": True, "save_strategy": "no", "report_to": [], "disable_tqdm": True}
    args = transformers.TrainingArguments(options.name, num_train_epochs=1, learning_rate=0.05, optim="sgd", **quiet)
    callbacks = [Steps(), *([GradientMailCallback(**run)] if options.has_run else [])]
    transformers.Trainer(net, args, collate, rows, callbacks=callbacks).train()


def main():
    vars(options).update(DEFAULTS | json.loads(os.environ["TEST_OPTIONS"]))
    progress = Path("a.step")
    while options.comes_after and not (progress.exists() and int(progress.read_text() or 0) >= options.comes_after):
        time.sleep(0.02)
    torch.manual_seed(0)
    net = Net()
    try:
        train(net)
    finally:
        Path(f"{options.name}.seen").touch()
        torch.save({"calls": net.calls, "passes": passes, "state": net.state_dict()}, f"{options.name}.pt")
