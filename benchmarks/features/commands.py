"""Times our imports, and each command that ends by itself. The baseline is the least that any Python tool would do."""

import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from benchmarks.features.rows import GRADIENTMAIL, SCRIPT, Row, time_command
from benchmarks.features.trainings import MODELS, train

TRIES: Final = 3
"""The quickest of these counts for a command that changes nothing."""
IMPORTS: Final = {
    "from gradientmail_core import Session": "import torch",
    "from gradientmail_hf import GradientMailCallback": "from transformers import Trainer",
    "from gradientmail_lightning import GradientMailStrategy": "import lightning",
    "from gradientmail_mlx import train": "import mlx_lm.tuner.trainer",
}
"""Each of our imports, and the one that the script has anyway."""
PLANS: Final = {
    "100M, 300 steps": ("--parameters", "100M", "--steps", "300"),
    "8B, 20,000 steps": ("--parameters", "8B", "--steps", "20000"),
}
PYTHON_WITH_NUMPY: Final = (sys.executable, "-c", "import numpy")


def measure_imports() -> Iterator[Row]:
    with tempfile.TemporaryDirectory() as folder:
        for ours, theirs in IMPORTS.items():
            commands = [(sys.executable, "-c", code) for code in (theirs, f"{theirs}; {ours}")]
            tries = [[time_command(command, Path(folder)) for command in commands] for _ in range(TRIES)]
            stock, own = map(min, zip(*tries, strict=True))
            yield Row(f"`import {ours.split()[1]}`", "", f"`{theirs}`", stock, own)


def measure_commands() -> Iterator[Row]:
    with tempfile.TemporaryDirectory() as temporary:
        folder = Path(temporary)
        least = min(time_command(PYTHON_WITH_NUMPY, folder) for _ in range(TRIES))

        def time_ours(description: str, *words: object, tries: int = 1) -> Row:
            seconds = min(time_command([*GRADIENTMAIL, *words], folder) for _ in range(tries))
            return Row(f"`gradientmail {words[0]}`", description, "`import numpy`", least, seconds)

        yield time_ours("", "--help", tries=TRIES)
        yield time_ours("`python -c pass`", "run", "./empty", "--", sys.executable, "-c", "pass", tries=TRIES)
        yield time_ours("a directory", "doctor", "./empty")
        for description, job in PLANS.items():
            yield time_ours(description, "plan", *job, "--bandwidth", "1Gbit", "--step-seconds", "2")
        for model, (description, steps) in MODELS.items():
            run = f"./{model}"
            train([sys.executable, SCRIPT.name, "loop", model, steps, f"mailbox={run}"], folder)
            yield time_ours(description, "status", run, tries=TRIES)
            yield time_ours(description, "export", run, f"{model}.safetensors")
            yield time_ours(description, "fork", run, f"{run}-fork", "--step", steps)
            yield time_ours(description, "migrate", run)
            yield time_ours(description, "gc", run)
        yield time_ours("1M parameters", "selftest", "--parameters", "1M")
        script = [sys.executable, SCRIPT.name, "trainer", "small", 60]
        stock = time_command(script, folder)
        compared = time_command([*GRADIENTMAIL, "compare", "--", *script], folder)
        yield Row("`gradientmail compare`", "Trainer, 60 steps", "one stock run", stock, compared)
