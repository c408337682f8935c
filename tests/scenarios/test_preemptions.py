"""Two nodes whose machines are taken away ten times train almost as well as two that are left alone.

Taking a machine away means SIGTERM, and SIGKILL 25 seconds later. Its replacement has another name and no files.
"""

import multiprocessing
import os
import signal
import sys
import tempfile
import time
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import torch
from torch import Tensor, nn

import gradientmail_core as gm

GRACE_SECONDS = 25.0
STEPS = 2000
STEP_SECONDS = 0.08
PAUSE_SECONDS = 2.0
BATCH = 16
IMPORTS = ("transformers.trainer", "gradientmail_hf", "lightning", "gradientmail_lightning")


def make_data(samples: int, seed: int) -> tuple[Tensor, Tensor]:
    """Return samples of a function that a small network can learn, with noise."""
    torch.manual_seed(0)
    teacher = make_model()
    generator = torch.Generator().manual_seed(seed)
    inputs = torch.randn(samples, 16, generator=generator)
    with torch.no_grad():
        return inputs, 3 * teacher(inputs) + 0.05 * torch.randn(samples, 1, generator=generator)


def make_model() -> nn.Module:
    return nn.Sequential(nn.Linear(16, 32), nn.Tanh(), nn.Linear(32, 1))


def train_with_trainer(mailbox: str) -> None:
    from torch.utils.data import Dataset
    from transformers import Trainer, TrainingArguments

    from gradientmail_hf import GradientMailCallback

    inputs, targets = make_data(8192, seed=1)

    class Samples(Dataset[dict[str, Tensor]]):
        def __len__(self) -> int:
            return len(inputs)

        def __getitem__(self, index: int) -> dict[str, Tensor]:
            return {"inputs": inputs[index], "labels": targets[index]}

    class Regression(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            torch.manual_seed(1)
            self.layers = make_model()

        def forward(self, inputs: Tensor, labels: Tensor) -> dict[str, Tensor]:
            time.sleep(STEP_SECONDS)
            return {"loss": nn.functional.mse_loss(self.layers(inputs), labels)}

    arguments = TrainingArguments(
        tempfile.mkdtemp(), max_steps=STEPS, per_device_train_batch_size=BATCH, learning_rate=3e-3, save_strategy="no",
        logging_strategy="no", report_to=[], disable_tqdm=True, use_cpu=True,
    )  # fmt: skip
    callback = GradientMailCallback(mailbox=mailbox, split_work=False)
    Trainer(Regression(), arguments, train_dataset=Samples(), callbacks=[callback]).train()


def train_with_lightning(mailbox: str) -> None:
    import lightning as L
    from lightning.pytorch.utilities.types import OptimizerLRScheduler
    from torch.utils.data import DataLoader, TensorDataset

    from gradientmail_lightning import GradientMailStrategy

    class Regression(L.LightningModule):
        def __init__(self) -> None:
            super().__init__()
            torch.manual_seed(1)
            self.layers = make_model()

        def training_step(self, batch: tuple[Tensor, Tensor]) -> Tensor:
            time.sleep(STEP_SECONDS)
            return nn.functional.mse_loss(self.layers(batch[0]), batch[1])

        def configure_optimizers(self) -> OptimizerLRScheduler:
            optimizer = torch.optim.AdamW(self.parameters(), lr=3e-3)
            schedule = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.0, STEPS)
            return {"optimizer": optimizer, "lr_scheduler": {"scheduler": schedule, "interval": "step"}}

    trainer = L.Trainer(
        max_steps=STEPS, strategy=GradientMailStrategy(mailbox=mailbox, split_work=False), accelerator="cpu",
        logger=False, enable_checkpointing=False, enable_progress_bar=False, enable_model_summary=False,
    )  # fmt: skip
    trainer.fit(Regression(), DataLoader(TensorDataset(*make_data(8192, seed=1)), BATCH, shuffle=True))


TRAININGS: Mapping[str, Callable[[str], None]] = {"trainer": train_with_trainer, "lightning": train_with_lightning}


class Node:
    """A process that trains. It is forked from one that has imported everything."""

    def __init__(self, kind: str, folder: Path, number: int) -> None:
        self._log = folder / f"{number}.log"
        self._log.touch()
        context = multiprocessing.get_context("forkserver")
        context.set_forkserver_preload([*IMPORTS])
        self.process = context.Process(target=run_node, args=(kind, str(folder / "run"), self._log), daemon=True)
        self.process.start()

    @property
    def has_merged(self) -> bool:
        """Whether it has merged with the other node."""
        assert self.process.exitcode is None, self._log.read_text()
        return "First merge" in self._log.read_text()

    def take_machine(self) -> int | None:
        """Send SIGTERM, and SIGKILL after the grace period. Return the exit code."""
        self.process.terminate()
        self.process.join(GRACE_SECONDS)
        self.process.kill()
        self.process.join()
        return self.process.exitcode


def run_node(kind: str, mailbox: str, log: Path) -> None:
    """Train, and write all output to ``log``."""
    with log.open("w") as file:
        os.dup2(file.fileno(), sys.stdout.fileno())
        os.dup2(file.fileno(), sys.stderr.fileno())
    torch.set_num_threads(1)
    TRAININGS[kind](mailbox)


def train(kind: str, folder: Path, preemptions: int) -> None:
    """Train with two nodes, and take a machine away so many times."""
    folder.mkdir()
    nodes = [Node(kind, folder, number) for number in range(2)]
    for number in range(preemptions):
        while not all(node.has_merged for node in nodes):
            time.sleep(0.2)
        time.sleep(PAUSE_SECONDS)
        assert nodes.pop(0).take_machine() == 128 + signal.SIGTERM, "it needed more than the grace period"
        nodes.append(Node(kind, folder, 2 + number))
    for node in nodes:
        node.process.join()
        assert node.process.exitcode == 0


def evaluate(kind: str, folder: Path) -> float:
    """Return the merged model's loss on new data."""
    model = nn.Module()
    model.layers = make_model()
    gm.load_latest(model if kind == "trainer" else model.layers, mailbox=folder / "run")
    inputs, targets = make_data(4096, seed=2)
    with torch.no_grad():
        return float(nn.functional.mse_loss(model.layers(inputs), targets))  # type: ignore[operator]  # a module


@pytest.mark.soak
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("kind", TRAININGS)
def test_preemptions_do_not_change_the_loss(kind: str, tmp_path: Path) -> None:
    with ThreadPoolExecutor() as pool:
        undisturbed = pool.submit(train, kind, tmp_path / "undisturbed", 0)
        train(kind, tmp_path / "preempted", 10)
        undisturbed.result()
    losses = [evaluate(kind, tmp_path / name) for name in ("preempted", "undisturbed")]
    print(f"{kind}: loss {losses[0]:.5f} after ten preemptions, {losses[1]:.5f} without")
    # While a machine is away it doesn't train: with ten preemptions, the nodes train on a seventh fewer samples.
    assert losses[0] < 1.5 * losses[1]
