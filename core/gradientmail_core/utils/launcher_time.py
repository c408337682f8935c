"""Tells a script how long its launcher has delayed it, so that the job's speed-up can count that time."""

import os
import time
from contextlib import suppress
from pathlib import Path
from typing import Final

from gradientmail_core.utils.process_start import find_process_start

LAUNCHER_SECONDS: Final = "_GRADIENTMAIL_LAUNCHER_SECONDS"


def describe_launcher_time() -> dict[str, str]:
    """In a launcher, return the variable that tells a script which starts now how long ago the command began."""
    return {LAUNCHER_SECONDS: f"{time.time() - find_process_start():.2f}"}


def read_launcher_seconds() -> float:
    """In a script, return for how many seconds its launcher has delayed it; 0 without one."""
    return float(os.environ.get(LAUNCHER_SECONDS, 0.0))


def read_queued_seconds() -> float:
    """Return how long this process's main thread has waited for a free core so far; 0 unless Linux tells."""
    with suppress(OSError, ValueError, IndexError):
        return int(Path("/proc/self/schedstat").read_text().split()[1]) / 1e9
    return 0.0
