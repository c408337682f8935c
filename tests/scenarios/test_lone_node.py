"""A node that trains alone ends where the same training ends without a run."""

import importlib.util
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import gradientmail_core as gm


def regression() -> tuple[nn.Module, TensorDataset]:
    """A small model, and data that it can learn."""
    torch.manual_seed(0)
    inputs = torch.randn(256, 8)
    module = nn.Sequential(nn.Linear(8, 16), nn.Tanh(), nn.Linear(16, 1))
    return module, TensorDataset(inputs, inputs.sin().sum(1, keepdim=True))


def measure_loss(module: nn.Module, data: TensorDataset) -> float:
    with torch.no_grad():
        return float((module(data.tensors[0]) - data.tensors[1]).square().mean())


def train_plain_loop(steps: int, in_run: bool, folder: Path) -> float:
    module, data = regression()
    optimizer = torch.optim.AdamW(module.parameters(), 1e-2)

    def train(session: gm.Session | None) -> None:
        generator = torch.Generator().manual_seed(session.data_seed(7) if session is not None else 7)
        loader = DataLoader(data, batch_size=8, shuffle=True, generator=generator)
        done = 0
        while done < steps:
            for inputs, targets in loader:
                optimizer.zero_grad()
                (module(inputs) - targets).square().mean().backward()
                optimizer.step()
                done += 1
                if session is not None:
                    session.step(len(inputs))
                if done == steps:
                    break

    if in_run:
        with gm.Session(module, mailbox=folder / "run") as session:
            train(session)
    else:
        train(None)
    return measure_loss(module, data)


def train_lightning(steps: int, in_run: bool, folder: Path) -> float:
    from tests.lightning.nodes import namespace

    lightning = namespace("lightning.pytorch")
    network, data = regression()

    def training_step(self: Any, batch: Any, batch_idx: int) -> Any:
        return (self.net(batch[0]) - batch[1]).square().mean()

    module = lightning.Module(lambda parameters: torch.optim.AdamW(parameters, 1e-2), training_step=training_step)
    module.net = network
    strategy = lightning.gm.GradientMailStrategy(folder / "run", split_work=False) if in_run else "auto"
    lightning.pl.seed_everything(7, verbose=False)
    lightning.fit(module, strategy, DataLoader(data, batch_size=8, shuffle=True), max_steps=steps, max_epochs=-1)
    return measure_loss(module.net, data)


def train_trainer(steps: int, in_run: bool, folder: Path) -> float:
    from gradientmail_hf import GradientMailCallback
    from tests.hf.nodes import fit, rows

    callbacks = [GradientMailCallback(folder / "run", split_work=False)] if in_run else []
    trainer = fit(folder, callbacks, data=rows(64), max_steps=steps)
    batch = {name: torch.stack([row[name] for row in rows(64)]) for name in ("input_ids", "labels")}
    assert isinstance(trainer.model, nn.Module)
    with torch.no_grad():
        return float(trainer.model.eval()(**batch).loss)


def train_mlx(steps: int, in_run: bool, folder: Path) -> float:
    import mlx.core as mx
    from mlx_lm.tuner import trainer as stock

    from gradientmail_mlx import train
    from tests.mlx.nodes import Bigram, Node, counting

    folder.mkdir()
    np.random.seed(7)
    mx.random.seed(7)
    node = Node(folder, iters=steps, model=Bigram())
    if in_run:
        train(node.model, node.optimizer, counting(), None, args=node.args, mailbox=folder / "run", split_work=False)
    else:
        stock.train(node.model, node.optimizer, counting(), None, args=node.args)
    return float(stock.evaluate(node.model, counting(), batch_size=4, num_batches=6, max_seq_length=16))


INTEGRATIONS: dict[str, Callable[[int, bool, Path], float]] = {
    "Session": train_plain_loop,
    "Lightning": train_lightning,
    "Trainer": train_trainer,
    "mlx-lm": train_mlx,
}


@pytest.mark.sweep
@pytest.mark.parametrize("steps", [1, 20, 130])
@pytest.mark.parametrize("integration", INTEGRATIONS)
def test_node_alone_ends_where_plain_training_ends(integration: str, steps: int, tmp_path: Path) -> None:
    if integration == "mlx-lm" and importlib.util.find_spec("mlx_lm") is None:
        pytest.skip("mlx-lm is not installed")
    train = INTEGRATIONS[integration]
    plain, alone = train(steps, False, tmp_path / "plain"), train(steps, True, tmp_path / "alone")
    assert alone == pytest.approx(plain, rel=0.01)
