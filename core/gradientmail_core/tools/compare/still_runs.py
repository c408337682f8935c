"""Runs a command with its weights held still: alone, shared, and alone again if those two differ."""

import shutil
import sys
from dataclasses import replace
from pathlib import Path
from typing import Final

from gradientmail_core.errors import GradientMailError
from gradientmail_core.tools.compare.fleet import Fleet, Show, run_alone, run_shared
from gradientmail_core.tools.compare.gradients import check_gradients
from gradientmail_core.tools.compare.limits import count_processors, find_free_memory
from gradientmail_core.tools.compare.machine import Command
from gradientmail_core.tools.compare.record import Record, Runs

JOINING: Final = Fleet(has_partner=False, signal=None, share=0.3, has_last=True)
"""The scenario in which a late machine joins without a checkpoint, and then alternates with the first.

The late one lacks all state that the script has built up. The last one also lacks what the script has done once since.
"""
FOLLOWING: Final = replace(JOINING, signal="SIGTERM", keeps_disk=False, leaves_gaps=True)
"""The scenario for machines that must take turns: the late one replaces the first, also without a checkpoint."""
GPU_FILES: Final = (Path("/dev/nvidiactl"), Path("/dev/kfd"), Path("/dev/dxg"))
"""The device files that show a GPU of NVIDIA, of AMD, or under WSL."""


def run_early(command: Command, folder: Path, timeout: float, show: Show) -> Record | None:
    """Run the command alone with still weights, while the normal stock run uses another core, and return its record.

    The model's size isn't known yet, so this gives up when half of the free memory is gone. A GPU gives no such
    warning, so it doesn't start on a computer with one.

    Returns:
        None if the run failed or gave up, or if the computer has a GPU, has one processor, or doesn't run Linux.
    """
    if sys.platform != "linux" or any(path.exists() for path in GPU_FILES) or count_processors() < 2:
        return None
    min_free_memory = find_free_memory() / 2

    def watch(text: str) -> None:
        show(text)
        if find_free_memory() < min_free_memory:
            raise MemoryError

    try:
        command = replace(command, still_trainings=sys.maxsize)
        record = run_alone(command, command.make_disk(folder / "disk", ()), timeout, watch)
    except (GradientMailError, MemoryError):
        return None
    finally:
        _delete_unless_kept(command, folder)
    return None if record.code else record


def run_still(
    command: Command,
    folder: Path,
    fleet: Fleet,
    moving: Record,
    timeout: float,
    show: Show = lambda _: None,
    early: Record | None = None,
) -> Runs | str:
    """Run the command alone and shared with its weights held still, so that their gradients can be compared.

    If the gradients differ, the command runs alone once more, which shows how much it differs from itself.

    Args:
        fleet: The scenario of the shared run.
        moving: The record of the normal stock run.
        timeout: The most seconds for a run alone.
        early: The record of the still run alone, if :func:`run_early` has made it already.

    Returns:
        The records, or the text of the error that ended the runs.
    """
    command = replace(command, still_trainings=len(moving.find("end")))

    def run_stock(name: str, record: Record | None = None) -> Record:
        """Run the command alone unless ``record`` is given, and raise an error if it lacks a training."""
        if record is None:
            record = run_alone(command, command.make_disk(folder / name / "disk", moving.needed_copies), timeout, show)
            _delete_unless_kept(command, folder / name)
        is_short = len(record.find("batch")) < len(moving.find("batch"))
        if len(record.find("end")) != command.still_trainings or (is_short and record.code):
            error = record.crash or record.output
            cause = f"fails:\n\n{error}" if record.code else "makes another number of trainings."
            raise GradientMailError(f"The command {cause}")
        return replace(record, needed_copies=moving.needed_copies)

    try:
        stock = run_stock("stock", early)
        runs = Runs(stock, run_shared(command, folder / "shared", fleet, stock, show))
        _delete_unless_kept(command, folder / "shared")
        if not _has_other_gradients(runs):
            return runs
        control = run_stock("stock-again")
    except GradientMailError as error:
        return str(error)

    # The first run may have filled a cache, and drawn random numbers for that. So the second one may agree.
    with_second_stock = replace(runs, stock=control)
    return replace(runs, control=control) if _has_other_gradients(with_second_stock) else with_second_stock


def _has_other_gradients(runs: Runs) -> bool:
    """Return whether the shared still run ended cleanly, but has a step whose gradient differs or is missing."""
    has_ended = all(record.code == 0 for record in runs.survivors)
    return has_ended and any(check_gradients(training).step is not None for training in runs.align().split())


def _delete_unless_kept(command: Command, folder: Path) -> None:
    """Delete a run's folder, unless the user has asked to keep the files."""
    if not command.keeps_files:
        shutil.rmtree(folder, ignore_errors=True)
