"""A row of the table, and how a command is timed."""

import os
import subprocess
import sys
import time
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from tests.core.hosts.lab import ROOT

SCRIPT: Final = ROOT / "benchmarks/features/script/train.py"
GRADIENTMAIL: Final = (sys.executable, "-m", "gradientmail_core.tools.cli.main")


@dataclass(frozen=True, slots=True)
class Row:
    """The time of a ``feature`` on an ``input``, beside that of its ``baseline``. Both times are in ``unit``."""

    feature: str
    input: str
    baseline: str
    baseline_time: float
    own_time: float
    unit: str = "s"


def format_header() -> str:
    return "| feature | input | baseline | its time | ours | added | ratio |\n|---|---|---|--:|--:|--:|--:|"


def format_row(row: Row) -> str:
    times = (f"{value:.2f} {row.unit}" for value in (row.baseline_time, row.own_time, row.own_time - row.baseline_time))
    cells = (row.feature, row.input, row.baseline, *times, f"{row.own_time / row.baseline_time:.2f}")
    return f"| {' | '.join(cells)} |"


def time_command(words: Iterable[object], folder: Path, variables: Mapping[str, str] | None = None) -> float:
    """Run a command with one thread, in a ``folder`` that is also its home, and return its seconds.

    Raises:
        SystemExit: If the command fails. The message is its output.
    """
    command: Sequence[str] = [str(word) for word in words]
    own = {"HOME": str(folder), "OMP_NUM_THREADS": "1", "AWS_EC2_METADATA_DISABLED": "true", "HF_HUB_OFFLINE": "1"}
    started_at = time.monotonic()
    result = subprocess.run(
        command,
        cwd=folder,
        env={**os.environ, **own, **(variables or {})},
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        check=False,
    )
    if result.returncode:
        sys.exit(f"{' '.join(command)} has failed:\n{result.stdout}")
    return time.monotonic() - started_at
