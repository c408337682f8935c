"""Measures the time that the Lightning strategy adds to a training step of about 20 ms, including merges.

    python benchmarks/lightning_overhead.py [--json FILE]

A model of 4 million parameters is trained alternately with Lightning's strategy and as the only node of a run in a
directory. With the default settings, a fragment is merged every 25 steps, so times are compared in cycles of 25 steps.

Prints the median difference and the quartiles, for wall time and for CPU time. Other programs disturb CPU time less.
"""

import argparse
import itertools
import json
import logging
import statistics
import tempfile
import time
import warnings
from dataclasses import dataclass
from pathlib import Path

import torch
from lightning.pytorch import Callback, LightningModule, Trainer
from lightning.pytorch.strategies import SingleDeviceStrategy, Strategy
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset

from gradientmail_lightning import DiLoCo, GradientMailStrategy

PAIRS = 12
CYCLES = 4
CYCLE = 25
WARM_UP = 10
STEPS = WARM_UP + CYCLES * CYCLE + 1
WIDTH = 1024
LAYERS = 4
BATCH = 64


@dataclass(frozen=True, slots=True)
class StepTime:
    """Mean wall time and CPU time of the steps in one cycle, in milliseconds."""

    wall: float
    cpu: float


class Timer(Callback):
    """Measures the cycles of one training run after its first :data:`WARM_UP` steps."""

    def __init__(self) -> None:
        self._marks: list[tuple[float, float]] = []

    def on_train_batch_start(self, trainer: Trainer, pl_module: LightningModule, batch: object, batch_idx: int) -> None:
        """Record the time at the start of each cycle."""
        if batch_idx >= WARM_UP and (batch_idx - WARM_UP) % CYCLE == 0:
            self._marks.append((time.perf_counter(), time.process_time()))

    def step_times(self) -> list[StepTime]:
        """The mean step time of each cycle."""
        spans = [(after[0] - before[0], after[1] - before[1]) for before, after in itertools.pairwise(self._marks)]
        return [StepTime(wall / CYCLE * 1e3, cpu / CYCLE * 1e3) for wall, cpu in spans]


class Regression(LightningModule):
    """Dense layers that learn to output zeros."""

    def __init__(self) -> None:
        super().__init__()
        layers = [layer for _ in range(LAYERS) for layer in (nn.Linear(WIDTH, WIDTH), nn.ReLU())]
        self.net = nn.Sequential(*layers)

    def training_step(self, batch: list[Tensor], batch_idx: int) -> Tensor:
        """Mean square of the outputs."""
        loss: Tensor = self.net(batch[0]).square().mean()
        return loss

    def configure_optimizers(self) -> torch.optim.Optimizer:
        """Plain SGD, because additional time is easier to see in cheap steps."""
        return torch.optim.SGD(self.parameters(), lr=1e-3)


def time_fit(strategy: Strategy, data: TensorDataset) -> list[StepTime]:
    """Train once and return the step times."""
    timer = Timer()
    trainer = Trainer(
        strategy=strategy,
        max_epochs=1,
        callbacks=[timer],
        accelerator="cpu",
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    trainer.fit(Regression(), DataLoader(data, batch_size=BATCH))
    return timer.step_times()


def measure(folder: str) -> dict[str, float]:
    """Return the step time without the strategy, and the quartiles of the percentage that it adds to a cycle."""
    data = TensorDataset(torch.rand(STEPS * BATCH, WIDTH))
    algorithm = DiLoCo()
    stock: list[StepTime] = []
    ours: list[StepTime] = []
    for pair in range(PAIRS):
        node = GradientMailStrategy(f"{folder}/{pair}", algorithm, split_work=False)
        turns = [(SingleDeviceStrategy("cpu"), stock), (node, ours)]
        for strategy, times in turns if pair % 2 else turns[::-1]:
            times += time_fit(strategy, data)
    pairs = list(zip(ours, stock, strict=True))
    wall = statistics.quantiles([100 * (with_it.wall / without.wall - 1) for with_it, without in pairs])
    cpu = statistics.quantiles([100 * (with_it.cpu / without.cpu - 1) for with_it, without in pairs])
    return {
        "stock_step_ms": statistics.median(cycle.wall for cycle in stock),
        **dict(zip(("added_percent_low", "added_percent", "added_percent_high"), wall, strict=True)),
        **dict(zip(("added_cpu_percent_low", "added_cpu_percent", "added_cpu_percent_high"), cpu, strict=True)),
    }


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--json", type=Path)
    options = parser.parse_args()
    logging.getLogger("lightning.pytorch").setLevel(logging.ERROR)
    warnings.filterwarnings("ignore")
    torch.set_num_threads(1)
    with tempfile.TemporaryDirectory() as folder:
        figures = measure(folder)
    print(f"Lightning's strategy: {figures['stock_step_ms']:.1f} ms per step")
    for name, what in (("added_percent", "wall time"), ("added_cpu_percent", "CPU time")):
        low, middle, high = (figures[name + end] for end in ("_low", "", "_high"))
        print(f"as a node:            {middle:+.1f} % {what} (quartiles: {low:+.1f} and {high:+.1f} %)")
    if options.json is not None:
        options.json.write_text(json.dumps(figures, indent=1) + "\n")


if __name__ == "__main__":
    main()
