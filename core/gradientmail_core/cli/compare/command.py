"""``gradientmail compare -- COMMAND``: its flags, its progress and its table."""

import os
import re
import shlex
import shutil
import signal
import tempfile
import threading
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import CancelledError, ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import asdict
from pathlib import Path
from typing import Annotated, Final

from cyclopts import Parameter
from rich.table import Table

from gradientmail_core.cli.compare.checks import check_ends, judge
from gradientmail_core.cli.compare.fleet import SAVE_LESS, TURNS, Fleet, Show, run_shared, run_stock
from gradientmail_core.cli.compare.machine import Command
from gradientmail_core.cli.compare.protection import WRITE_ELSEWHERE, describe_denials, describe_protection
from gradientmail_core.cli.compare.record import Record, Runs, find_all
from gradientmail_core.cli.compare.room import estimate_disk, find_reason_for_turns, require_disk
from gradientmail_core.cli.compare.row import Row
from gradientmail_core.cli.compare.still_runs import FOLLOWING, JOINING, run_still
from gradientmail_core.cli.console import console, write_json
from gradientmail_core.cli.run.process import find_program
from gradientmail_core.cli.shared_options import Duration, JsonFile
from gradientmail_core.errors import ConfigurationError
from gradientmail_core.large_arrays import find_disk_directory

EXAMPLE: Final = "gradientmail compare -- python train.py --max_steps 60"
LEGEND: Final = """\
"stock" is your command alone. "shared" has a number for each machine, and may save more files. A loss that is
"shown" hasn't diverged, but a run this short doesn't predict the quality of the whole job. See docs/compare.md."""
RESULTS: Final = {
    "differs": (1, "red", "The shared run differs from the stock run."),
    "can't judge": (3, "yellow", "No difference was found, but not everything could be judged."),
    "agrees": (0, "green", "The shared run agrees with the stock run in all that was tried."),
}
"""Exit code, color and last line, from the worst verdict to the best."""
TOOK_TURNS: Final = "The nodes took turns, so no merge was tested."
UNMERGED: Final = "No merge had updates of two nodes, so merging wasn't tested."
LOG_SECONDS: Final = 15.0
"""Between two lines of progress, without a terminal."""


def compare_command(
    *,
    take_turns: bool = False,
    timeout: Duration = 600.0,
    keep: bool = False,
    cache: Annotated[list[Path] | None, Parameter(negative=())] = None,
    json: JsonFile = None,
    command: Annotated[str, Parameter(show=False)] = "",
) -> int:
    """Check on this computer that a training is shared right.

    Write a short training after `--`. It runs as it is, and then on two nodes, one of which is killed and replaced.
    Both are repeated with the weights held still, where each step must have the same gradient.
    The exit code is 0 if both runs agree, 1 if they differ or fail, and 3 if something can't be judged.

    Example: `gradientmail compare -- python train.py --max_steps 60`

    Args:
        take_turns: Run one node at a time. By default only if two don't fit, or would share a vLLM server.
        timeout: The longest time for the stock run. Its first step must come within half of that.
        keep: Keep the temporary folder, with each machine's output and files.
        cache: A folder that the command may really write to, besides the usual caches. Can be repeated.
    """
    if not (words := shlex.split(command)):
        raise ConfigurationError("There is no command to compare.", f"Write it after two dashes: {EXAMPLE}")
    if os.name == "nt":
        raise ConfigurationError("This command needs Linux or macOS.", "On Windows, run it in WSL.")
    find_program(words[0])
    caches = [_check_cache(one) for one in cache or ()]
    console.print(f"{describe_protection()} Uploads to the Hub and to the usual loggers are off.\n")
    with ExitStack() as stack:
        for number in (signal.SIGTERM, signal.SIGHUP):  # clean up as after Ctrl-C
            stack.callback(signal.signal, number, signal.signal(number, signal.default_int_handler))
        place = None if os.environ.get("TMPDIR") else find_disk_directory()  # /tmp may be in memory
        folder = Path(tempfile.mkdtemp(prefix="gm-compare-", dir=place)).resolve()
        if keep:
            console.print(f"The machines' output and files stay in {folder}.")
        else:
            stack.callback(shutil.rmtree, folder, ignore_errors=True)
        given = Command(words, Path.cwd(), os.environ, caches=caches, keeps_files=keep, stand_ins=folder / "caches")
        with _showing("1/3 Running the command as it is.") as show:
            stock = run_stock(given, folder / "stock", timeout, show, console.print)
        require_disk(folder, estimate_disk(stock, 1, keep), "The shared run", SAVE_LESS)
        if is_lone_node := bool(stock.find("join")):
            console.print("The script joins a run by itself, so a node that is alone stands for the stock run.")
        if reason := find_reason_for_turns(stock, folder, keep):
            console.print(reason)
            take_turns = True
        moving, still = _share(given, folder, stock, timeout, takes_turns=take_turns)
    rows = judge(moving, still)
    verdict = next(one for one in RESULTS if any(row.verdict == one for row in rows))
    code, color, sentence = RESULTS[verdict]
    _print_rows(rows)
    if denials := next(filter(None, map(describe_denials, [*moving.shared, stock])), ""):
        console.print(f"\n{denials} So that wasn't compared. {WRITE_ELSEWHERE}", style="yellow")
    if warnings := _list_warnings(moving.shared):
        console.print("\nThe shared run has warned:", *(f"* {one}" for one in warnings), sep="\n", style="yellow")
    if code != 1 and not find_all(moving.shared, "merge"):
        sentence += f" {TOOK_TURNS if take_turns else UNMERGED}"
    console.print(f"\n{sentence}", style=color)
    if json is not None:
        result = {"verdict": verdict, "took_turns": take_turns, "stock_is_lone_node": is_lone_node}
        write_json(json, result | {"rows": [asdict(row) for row in rows], "warnings": warnings})
    return code


def _share(
    command: Command, folder: Path, stock: Record, timeout: float, *, takes_turns: bool
) -> tuple[Runs, Runs | str]:
    """Return the moving and the still runs. Both mostly wait for imports, so they run side by side if they fit."""
    is_over = threading.Event()
    displays: list[Show] = []

    def follow(text: str) -> None:
        if is_over.is_set():
            raise CancelledError
        for show in displays:
            show(text)

    def hold_still() -> Runs | str:
        return run_still(command, folder / "still", FOLLOWING if takes_turns else JOINING, stock, timeout, follow)

    with ThreadPoolExecutor(1) as thread, ExitStack() as stack:
        stack.callback(is_over.set)
        is_crowded = takes_turns or find_reason_for_turns(stock, folder, command.keeps_files, fleets=2)
        still = None if is_crowded else thread.submit(hold_still)
        how = "They take turns, so merges aren't tried." if takes_turns else "One is killed and replaced."
        with _showing(f"2/3 Sharing it between two nodes. {how}") as show:
            moving = Runs(stock, run_shared(command, folder / "shared", TURNS if takes_turns else Fleet(), stock, show))
        if check_ends(moving)[-1].reason:
            return moving, ""
        if not command.keeps_files:
            shutil.rmtree(folder / "shared", ignore_errors=True)
        with _showing("3/3 Repeating both with the weights held still, to compare each step's gradient.") as show:
            displays.append(show)
            return moving, still.result() if still else hold_still()


def _list_warnings(shared: Sequence[Record]) -> list[str]:
    """Return each warning once. Other machines repeat it with other numbers, names and paths."""
    texts = {re.sub(r"\S*[\d/]\S*", "", one.text): one.text for one in find_all(shared, "warning")}
    return [f"{text[:1].upper()}{text[1:].rstrip('.')}." for text in texts.values()]


def _check_cache(given: Path) -> Path:
    folder = given.expanduser().resolve()
    if not folder.is_dir():
        raise ConfigurationError(f"--cache {given} is not a folder.", "Create it first.")
    if Path.cwd().is_relative_to(folder):
        raise ConfigurationError(f"--cache {given} would leave your project unprotected.", "Name only the cache.")
    return folder


@contextmanager
def _showing(title: str) -> Iterator[Show]:
    console.print(title)
    printed_at = time.monotonic()

    def log(text: str) -> None:
        nonlocal printed_at
        if time.monotonic() > printed_at + LOG_SECONDS:
            printed_at = time.monotonic()
            console.print(f"    {text}")

    with console.status("") as status:
        yield status.update if console.is_terminal else log


def _print_rows(rows: Sequence[Row]) -> None:
    table = Table("", "stock", "shared", "", box=None, pad_edge=False)
    for row in rows:
        table.add_row(row.name, row.stock, row.shared, row.verdict, style=RESULTS[row.verdict][1] if row.reason else "")
    console.print("", table)
    console.print(f"\n{LEGEND}", style="dim")
    for row in rows:
        if row.reason:
            console.print(f"\n{row.name}{f', at step {row.step}' if row.step else ''}: {row.reason} {row.remedy}")
