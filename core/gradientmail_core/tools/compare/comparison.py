"""Makes all runs of a comparison, side by side as far as they fit, and shows their progress."""

import shutil
import threading
import time
from collections.abc import Iterator
from concurrent.futures import CancelledError, ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from gradientmail_core.tools.compare.checks import check_ends
from gradientmail_core.tools.compare.fleet import SAVE_LESS, TURNS, Fleet, Show, run_shared, run_stock
from gradientmail_core.tools.compare.machine import Command
from gradientmail_core.tools.compare.record import Runs
from gradientmail_core.tools.compare.room import estimate_disk, find_reason_for_turns, require_disk
from gradientmail_core.tools.compare.still_runs import FOLLOWING, JOINING, run_early, run_still
from gradientmail_core.tools.console import console

LOG_SECONDS: Final = 15.0
"""The time between two lines of progress if the output is no terminal."""


@dataclass(frozen=True, slots=True)
class Comparison:
    """The recorded runs of one comparison, ready to be judged.

    Attributes:
        moving: The runs in which the weights train as usual.
        still: The runs with the weights held still, or a text that says why there are none.
        took_turns: Whether only one node ran at a time, so that no merge was tested.
    """

    moving: Runs
    still: Runs | str
    took_turns: bool


def compare(command: Command, folder: Path, timeout: float, *, takes_turns: bool) -> Comparison:
    """Run a command alone and shared between two nodes, both normally and with still weights, and record all runs.

    Prints the progress. If there is room, the still runs are made on a second thread, beside the others.

    Args:
        folder: The temporary folder for all machines' files.
        timeout: The most seconds for a run of the command alone.
        takes_turns: Run one node at a time. This also happens if two nodes don't fit.

    Raises:
        GradientMailError: If the command alone fails, or the runs don't fit on this computer.
    """
    is_over = threading.Event()
    displays: list[Show] = []  # empty until the still runs are the last ones left

    def show_still_progress(text: str) -> None:
        if is_over.is_set():  # ends the runs on the other thread
            raise CancelledError
        for show in displays:
            show(text)

    with ThreadPoolExecutor(1) as thread, ExitStack() as stack:
        stack.callback(is_over.set)

        # 1. The stock run, and perhaps the still stock run beside it.
        early_future = None
        if not takes_turns:
            early_future = thread.submit(run_early, command, folder / "still" / "early", timeout, show_still_progress)
        with _show_phase("1/3 Running your command alone.") as show:
            stock = run_stock(command, folder / "stock", timeout, show, console.print)
            early = early_future.result() if early_future else None
        require_disk(folder, estimate_disk(stock, 1, command.keeps_files), "The shared run", SAVE_LESS)
        if stock.find("join"):
            console.print("The script has GradientMail's lines, so it ran as the only node of a run.")
        if reason := find_reason_for_turns(stock, folder, command.keeps_files):
            console.print(reason)
            takes_turns = True

        def make_still_runs() -> Runs | str:
            fleet = FOLLOWING if takes_turns else JOINING
            return run_still(command, folder / "still", fleet, stock, timeout, show_still_progress, early)

        # 2. The shared run, and the still runs beside it if four nodes fit.
        is_crowded = takes_turns or find_reason_for_turns(stock, folder, command.keeps_files, fleets=2)
        still_future = None if is_crowded else thread.submit(make_still_runs)
        how = "They take turns, so merges aren't tried." if takes_turns else "One is killed and replaced."
        fleet = replace(TURNS if takes_turns else Fleet(), has_latecomer=True)
        with _show_phase(f"2/3 Sharing it between two nodes. {how}") as show:
            moving = Runs(stock, run_shared(command, folder / "shared", fleet, stock, show))
        if check_ends(moving.drop_failed_latecomer())[-1].reason:
            return Comparison(moving, "The shared run has failed.", takes_turns)
        if not command.keeps_files:
            shutil.rmtree(folder / "shared", ignore_errors=True)

        # 3. The still runs, or the wait for them.
        with _show_phase("3/3 Repeating both with the weights held still, to compare each step's gradient.") as show:
            displays.append(show)
            still = still_future.result() if still_future else make_still_runs()
            return Comparison(moving, still, takes_turns)


@contextmanager
def _show_phase(title: str) -> Iterator[Show]:
    """Print the title of a phase, and yield a function that shows its progress.

    On a terminal, that function updates a spinner's text. Otherwise it prints at most one line in ``LOG_SECONDS``.
    """
    console.print(title)
    printed_at = time.monotonic()

    def log(text: str) -> None:
        nonlocal printed_at
        if time.monotonic() > printed_at + LOG_SECONDS:
            printed_at = time.monotonic()
            console.print(f"    {text}")

    with console.status("") as status:
        yield status.update if console.is_terminal else log
