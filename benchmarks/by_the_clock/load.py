"""Describes this computer and how busy it is, because a time by the clock depends on both."""

import os
import platform
import time
from pathlib import Path
from typing import Final

from benchmarks.stolen_time import Ticks, read_ticks

SAMPLE_SECONDS: Final = 1.0


def count_busy_cores(earlier: Ticks, later: Ticks, seconds: float) -> float:
    """Return how many cores worked between two readings, on average."""
    return (later.worked - earlier.worked) / os.sysconf("SC_CLK_TCK") / seconds


def wait_for_quiet(max_load: float, samples: int) -> float:
    """Return the busy cores in the first sample with at most ``max_load`` of them, or else in the last one.

    The system's load average wouldn't do: it remembers the last trial for minutes.
    """
    earlier = read_ticks()
    time.sleep(SAMPLE_SECONDS)
    load = count_busy_cores(earlier, read_ticks(), SAMPLE_SECONDS)
    return load if load <= max_load or samples <= 1 else wait_for_quiet(max_load, samples - 1)


def describe_processor() -> str:
    lines = Path("/proc/cpuinfo").read_text(encoding="utf-8").splitlines()
    names = (line.partition(":")[2].strip() for line in lines if line.startswith("model name"))
    return f"{next(names, platform.machine())}, {os.cpu_count()} cores"
