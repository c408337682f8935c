"""Times a training on a machine that stays alone, through each interface, beside the stock script."""

import json
import shutil
import sys
import tempfile
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Final

from benchmarks.features.rows import GRADIENTMAIL, SCRIPT, Row, time_command

PYTHON: Final = (sys.executable,)
TWO_PROCESSES: Final = (*PYTHON, "-m", "torch.distributed.run", "--nproc-per-node=2", "--master-addr=127.0.0.1")
WARM_UP_STEPS: Final = 5
MODELS: Final = {"small": ("272 parameters", 2000), "large": ("25M in 1,000 tensors", 30)}
"""The description and the steps of each model."""


@dataclass(frozen=True, slots=True)
class Way:
    """A way to train with GradientMail. The stock run lacks its ``arguments`` and the ``prefix`` of its command."""

    title: str
    interface: str
    arguments: tuple[str, ...] = ("mailbox=run",)
    program: tuple[str, ...] = PYTHON
    prefix: tuple[str, ...] = ()


WAYS: Final = {
    "trainer": Way("Trainer", "trainer"),
    "run": Way("Trainer under `run`", "trainer", (), prefix=(*GRADIENTMAIL, "run", "./run", "--")),
    "lightning": Way("Lightning", "lightning"),
    "mlx": Way("mlx-lm", "mlx"),
    "loop": Way("a loop", "loop"),
    "accelerate": Way("an Accelerate loop", "accelerate"),
    "processes": Way("a loop in two processes", "loop", program=TWO_PROCESSES),
    "gossip": Way("a loop with gossip", "loop", ("mailbox=run", "gossip=1")),
}


@dataclass(frozen=True, slots=True)
class Times:
    """The seconds of a whole command, and the mean milliseconds of its steps."""

    command: float
    step: float


def train(command: Sequence[object], folder: Path) -> Times:
    """Run a ``command`` that starts the training script in ``folder``."""
    shutil.copy(SCRIPT, folder)
    timeline = folder / "timeline.json"
    seconds = time_command(command, folder, {"TIMELINE": str(timeline)})
    marks = json.loads(timeline.read_text())[WARM_UP_STEPS:]
    return Times(seconds, 1e3 * (marks[-1] - marks[0]) / len(marks[1:]))


@cache
def _train_afresh(*command: object) -> Times:
    with tempfile.TemporaryDirectory() as folder:
        return train(command, Path(folder))


def measure(name: str) -> Iterator[Row]:
    way = WAYS[name]
    for model, (description, steps) in MODELS.items():
        command = (*way.program, SCRIPT.name, way.interface, model, steps)
        stock = _train_afresh(*command)
        ours = _train_afresh(*way.prefix, *command, *way.arguments)
        yield Row(f"{way.title}: a step", description, "stock", stock.step, ours.step, "ms")
        yield Row(f"{way.title}: {steps:,} steps", description, "stock", stock.command, ours.command)
