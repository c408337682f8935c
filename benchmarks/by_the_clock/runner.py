"""Runs one trial."""

import time
from dataclasses import replace
from pathlib import Path
from typing import Final

from benchmarks.by_the_clock.fleet import Fleet, TrialFailed, open_fleet
from benchmarks.by_the_clock.grid import WORKLOADS, Trial, estimate_seconds, shrink
from benchmarks.by_the_clock.load import count_busy_cores
from benchmarks.by_the_clock.rows import Result, find_claim, summarize
from benchmarks.by_the_clock.script.settings import Settings
from benchmarks.stolen_time import read_ticks

PATIENCE: Final = 10
"""A trial counts as hung after this multiple of its estimated time. GradientMail may rest all machines but one."""


def run_trial(trial: Trial, settings: Settings, data: Path | None, logs: Path) -> Result:
    """Return what a trial measures. The real fine-tune's ``data`` is in that folder, or on the hub.

    Raises:
        TrialFailed: If a command fails, or if the steps weren't all trained.
    """
    log = logs / f"{trial}.log"
    timeout = PATIENCE * estimate_seconds(trial, settings)
    bits_per_second = 1e6 * trial.link
    with open_fleet(trial.speeds, has_ssh=trial.method == "ours") as fleet:
        fine_tune = None
        if settings.is_real:
            from benchmarks.by_the_clock.fine_tune import FineTune  # loads PyTorch

            fine_tune = FineTune(settings, fleet.project, data)
            bits_per_second *= fine_tune.parameters / WORKLOADS[trial.workload].parameters  # the same steps per bit
        if trial.method == "ours":
            _prepare_hosts(fleet, settings, log.with_suffix(".first.log"), timeout)
        if bits_per_second:
            fleet.network.limit(bits_per_second)
        ticks_before = read_ticks()
        began_at = time.monotonic()
        start = fleet.start(settings, log, timeout)
        ticks = read_ticks()
        cores = count_busy_cores(ticks_before, ticks, time.monotonic() - began_at)
        loss, accuracy = fine_tune.score() if fine_tune else (None, None)
    result = summarize(trial, start.timelines, start.started_at, start.ended_at)
    if sum(result.machine_steps) < settings.steps:
        raise TrialFailed(f"The machines have noted {result.machine_steps} of {settings.steps} steps. See {log}.")
    return replace(
        result,
        claim=find_claim(log.read_text()),
        megabytes=round(start.sent_bytes / 1e6, 1),
        loss=loss,
        accuracy=accuracy,
        cores=round(cores, 2),
        stolen=round(ticks.find_stolen_share(ticks_before), 3),
    )


def _prepare_hosts(fleet: Fleet, settings: Settings, log: Path, timeout: float) -> None:
    """Run a tiny job, so that the hosts have the project and the library, as the peers' machines do."""
    tiny = replace(settings, model="lora", steps=2 * len(settings.speeds), is_real=False)
    fleet.start(shrink(tiny), log, timeout)
