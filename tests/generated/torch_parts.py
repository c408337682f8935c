"""The model, data and callbacks of the generated scripts for PyTorch."""

import os
import random

import torch
from transformers.utils.chat_template_utils import _compile_jinja_template

from tests.generated.script import NEVER_BETTER, SAVE_EVERY, SWITCH_STEP


class Net(torch.nn.Module):
    def __init__(self, script, seed):
        super().__init__()
        torch.manual_seed(seed + script.base_model)
        self.body, self.head = torch.nn.Linear(4, 8), torch.nn.Linear(8, 1)
        self.load_state_dict({name: one * script.tuning for name, one in self.state_dict().items()})
        self.body.requires_grad_("unfreeze" not in script.features)
        self.dropout = torch.nn.Dropout(0.1 if script.is_noisy else 0)

    def forward(self, x, labels):
        return {"loss": (self.head(self.dropout(self.body(x).tanh()))[:, 0] - labels).square().mean()}


class Stream(torch.utils.data.IterableDataset):
    def __init__(self, rows):
        self.rows = rows

    def __iter__(self):
        return iter(self.rows)


class Augmented(torch.utils.data.Dataset):
    def __init__(self, rows):
        self.rows = rows

    def __len__(self):
        return len(self.rows)

    def __getitem__(self, index):
        row = self.rows[index]
        return row | {"x": row["x"] + 0.1 * random.random() * torch.randn(4)}


def make_rows(count, seed=9):
    return [{"x": x, "labels": x.sum()} for x in torch.randn(count, 4, generator=torch.Generator().manual_seed(seed))]


def make_data(script, seed):
    seed += script.dataset
    if script.dated:
        seed += int(_compile_jinja_template("{{ strftime_now('%j') }}").render())
    if script.data == "stream":
        return Stream(make_rows(script.samples * (1 if script.counted else script.epochs), seed))
    rows = make_rows(script.samples, seed)
    return Augmented(rows) if script.is_noisy else rows


def make_loader(script, seed):
    data = make_data(script, seed)
    if script.data == "stream":  # Lightning leaves it to the script to divide that
        data = Stream(data.rows[int(os.environ.get("RANK", 0)) :: script.ranks])
    return torch.utils.data.DataLoader(
        data, script.batch_size, shuffle=script.data != "stream", drop_last=script.drop_last
    )


def make_optimizer(script, model):
    optimizer = getattr(torch.optim, script.optimizer)(model.parameters(), script.rate)
    schedules = torch.optim.lr_scheduler
    return optimizer, {
        "constant": lambda: schedules.LambdaLR(optimizer, lambda _: 1),
        "linear": lambda: schedules.LinearLR(optimizer, 1, 0.1, script.steps),
        "cosine": lambda: schedules.CosineAnnealingLR(optimizer, script.steps),
        "cycle": lambda: schedules.OneCycleLR(optimizer, script.rate, script.steps),
        "by_hand": lambda: None,
        "by_epoch": lambda: schedules.ExponentialLR(optimizer, 0.5),
        "plateau": lambda: schedules.ReduceLROnPlateau(
            optimizer, factor=0.5, patience=0, threshold=NEVER_BETTER, threshold_mode="abs"
        ),
    }[script.schedule]()


def save(model, path):
    if os.environ.get("RANK", "0") == "0":
        os.makedirs(os.path.dirname(path), exist_ok=True)
        torch.save(model.state_dict(), path)


class OwnCode:
    """What the script's own callbacks do, in any trainer."""

    STEP_FEATURES = frozenset({"own_saves", "own_counter", "unfreeze"})

    def __init__(self, script, model, out):
        self.features, self.model, self.out = script.features, model, out
        self.count, self.lowest = None, float("inf")

    def end_step(self, step):
        self.count = step if self.count is None else self.count + 1
        if "own_saves" in self.features and step % SAVE_EVERY == 0:
            save(self.model, f"{self.out}/own-{step}.pt")
        if "own_counter" in self.features and self.count % SAVE_EVERY == 0:
            save(self.model, f"{self.out}/counted-{self.count}.pt")
        if "unfreeze" in self.features and step >= SWITCH_STEP:
            self.model.requires_grad_(True)

    def take_score(self, loss):
        if loss < self.lowest:
            self.lowest = loss
            save(self.model, f"{self.out}/best.pt")
