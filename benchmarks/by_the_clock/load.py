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
    """Return the processor's name, with its family and model. A virtual machine gives many of them one name."""
    lines = (line.partition(":") for line in Path("/proc/cpuinfo").read_text(encoding="utf-8").splitlines())
    facts = {key.strip(): value.strip() for key, _, value in lines}
    kind = "".join(f", {key} {facts[key]}" for key in ("cpu family", "model") if key in facts)
    return f"{facts.get('model name', platform.machine())}{kind}, {os.cpu_count()} cores"
