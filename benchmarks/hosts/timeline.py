"""Measures what ``run --on`` adds before the first step of a second start, and after its last step."""

import json
import os
import shutil
import subprocess
import sys
import time
from pathlib import Path
from typing import Any, NamedTuple

from tests.core.hosts.lab import Lab

SCRIPT = Path(__file__).with_name("sleeping_job.py")
WIRE = (100e6, 0.02)
STEP_SECONDS = 0.5
FIRST_START_STEPS = 40
"""Enough for the host to get ready, so that the next start is a second one, with another training."""


class Run(NamedTuple):
    """A command's duration, and the lines that it has printed, each with its seconds since the command began."""

    started_at: float
    seconds: float
    lines: list[tuple[float, str]]


def measure_timeline(lab: Lab, flags: list[str], steps: int) -> None:
    """Print when a script reaches each of its marks: alone, and on this computer and a host in a second start.

    The script sleeps for its steps. A mark's processor time tells work from waiting, also on a busy machine.
    """
    lab.add("gpu", wire=WIRE, has_network=not flags)
    shutil.copy(SCRIPT, "train.py")
    shared = [sys.executable, "-m", "gradientmail_core.tools.cli.main", "run", "--on=gpu", *flags, "--"]
    run_command([*shared, "python", "train.py", str(FIRST_START_STEPS), str(STEP_SECONDS)])

    script = ["python", "train.py", str(steps), str(STEP_SECONDS)]
    alone = run_command(script)
    print_marks("alone", alone, [line for _, line in alone.lines])
    together = run_command([*shared, *script])
    print_marks("this computer", together, [line for _, line in together.lines])
    print_marks("the host", together, Path(".gradientmail/logs/gpu.log").read_text().splitlines())
    for seconds, line in together.lines:
        if not line.startswith("{"):
            print(f"{seconds:6.2f} s  {line}")
    print(f"{alone.seconds:.1f} s alone, {together.seconds:.1f} s shared: {alone.seconds / together.seconds:.2f} times")


def run_command(words: list[str]) -> Run:
    """Run a command to its end, and time it and each line of its output."""
    variables = os.environ | {"PYTHONUNBUFFERED": "1"}
    started_at = time.time()
    with subprocess.Popen(words, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, env=variables) as process:
        lines = [(time.time() - started_at, line.rstrip()) for line in process.stdout or ()]
    if process.returncode:
        sys.exit("\n".join(line for _, line in lines))
    return Run(started_at, time.time() - started_at, lines)


def print_marks(machine: str, run: Run, lines: list[str]) -> None:
    """Print the marks among a script's ``lines``, in seconds since the command began."""
    marks: list[dict[str, Any]] = [json.loads(line) for line in lines if line.startswith("{")]
    print(f"{machine}:")
    for mark in marks:
        print(f"  {mark['time'] - run.started_at:6.2f} s  {mark['name']} ({mark['processor']:.2f} s of processor time)")
    print(f"  {run.seconds:6.2f} s  command ended", flush=True)
