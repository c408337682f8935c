"""One run with the Hugging Face Trainer, Lightning and a plain PyTorch loop."""

import threading
from pathlib import Path
from typing import Any

import lightning as L
import pytest
import torch
from torch.utils.data import DataLoader

import gradientmail_core as gm
from gradientmail_core.events import Event, FragmentAligned
from gradientmail_hf import GradientMailCallback
from gradientmail_lightning import GradientMailStrategy
from tests.hf.nodes import llama, make_trainer, rows
from tests.lightning.nodes import QUIET

STEPS, NODES = 12, 3
SETTINGS = gm.DiLoCo(
    sync_every=4,
    fragments=2,
    overlap_steps=0,
    quorum_size=NODES,
    follow=False,
    delta_codec="F32",
)


class LitModel(L.LightningModule):
    """A Llama in a LightningModule."""

    def __init__(self, net: torch.nn.Module) -> None:
        super().__init__()
        self.net = net

    def training_step(self, batch: Any, index: int) -> torch.Tensor:
        return self.net(**batch).loss

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.AdamW(self.parameters(), lr=1e-2)


def train_in_lightning(model: torch.nn.Module, url: str) -> None:
    strategy = GradientMailStrategy(
        mailbox=url, algorithm=SETTINGS, node="lightning", min_nodes=NODES, split_work=False
    )
    quiet: dict[str, Any] = QUIET
    trainer = L.Trainer(strategy=strategy, max_steps=STEPS, max_epochs=-1, **quiet)
    trainer.fit(LitModel(model), DataLoader(rows(), batch_size=4, shuffle=True))


def train_in_plain_loop(model: torch.nn.Module, url: str) -> None:
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    loader = iter(DataLoader(rows(64), batch_size=5))
    with gm.Session(model, mailbox=url, algorithm=SETTINGS, node="plain", min_nodes=NODES) as session:
        for _ in range(STEPS):
            batch = next(loader)
            model(**batch).loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            session.step(batch["input_ids"].numel())


def train_in_hf_trainer(model: torch.nn.Module, url: str, folder: Path, events: list[Event]) -> None:
    callback = GradientMailCallback(
        url, SETTINGS, node="hf", min_nodes=NODES, callbacks=[events.append], split_work=False
    )
    make_trainer(folder, callback, model, max_steps=STEPS).train()


def parameter_bytes(model: torch.nn.Module) -> dict[str, bytes]:
    """Return the bytes of every parameter."""
    return {name: tensor.detach().numpy().tobytes() for name, tensor in model.named_parameters()}


@pytest.mark.timeout(180)
def test_three_frameworks_train_one_model(tmp_path):
    url = (tmp_path / "run").as_uri()
    models = {name: llama(seed) for seed, name in enumerate(("hf", "lightning", "plain", "committed"))}
    assert len({str(parameter_bytes(model)) for model in models.values()}) == 4
    others = [
        threading.Thread(target=work, args=(models[name], url), daemon=True)
        for name, work in (("lightning", train_in_lightning), ("plain", train_in_plain_loop))
    ]
    for thread in others:
        thread.start()
    events: list[Event] = []
    train_in_hf_trainer(models["hf"], url, tmp_path / "hf", events)
    for thread in others:
        thread.join()
    assert gm.load_latest(models["committed"], mailbox=url) == STEPS
    expected = parameter_bytes(models["committed"])
    assert {name for name, model in models.items() if parameter_bytes(model) == expected} == set(models)
    merged = [(event.participants, event.merged) for event in events if isinstance(event, FragmentAligned)]
    assert set(merged) == {(NODES, True)} and len(merged) >= SETTINGS.fragments * STEPS // SETTINGS.sync_every
