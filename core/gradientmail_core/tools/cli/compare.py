"""``gradientmail compare -- COMMAND``: its flags and its table. The comparison itself is in ``tools/compare/``."""

import os
import re
import shlex
import shutil
import signal
import tempfile
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import asdict
from pathlib import Path
from typing import Annotated, Final, NamedTuple

from cyclopts import Parameter
from rich.table import Table

from gradientmail_core.errors import ConfigurationError
from gradientmail_core.launcher.process import find_program
from gradientmail_core.tools.cli.shared_options import Duration, JsonFile
from gradientmail_core.tools.compare.checks import judge
from gradientmail_core.tools.compare.comparison import compare
from gradientmail_core.tools.compare.machine import Command
from gradientmail_core.tools.compare.protection import WRITE_ELSEWHERE, describe_denials, describe_protection
from gradientmail_core.tools.compare.record import LATECOMER, Record, find_all
from gradientmail_core.tools.compare.row import Row
from gradientmail_core.tools.console import console, write_json
from gradientmail_core.utils.large_arrays import find_disk_directory


class Outcome(NamedTuple):
    """How the command reports a verdict: its exit code, and the color and text of its last line."""

    exit_code: int
    color: str
    sentence: str


EXAMPLE: Final = "gradientmail compare -- python train.py --max_steps 60"
LEGEND: Final = {
    "": '"stock" is your command alone. "shared" has a number for each machine, and may save more files.',
    "shown": """A loss that is "shown" hasn't diverged, but so short a run doesn't predict the whole job's quality.""",
    "not tried": '"not tried" is what the script lacks, or does unseen, such as the validation of a hand-written loop.',
    "unproven": 'An "unproven" step had no gradient to compare, as after early stopping.',
}
"""The lines below the table. Each is printed if the table contains its key, so the first one always is."""
OUTCOMES: Final = {
    "differs": Outcome(1, "red", "The shared run differs from the stock run."),
    "can't judge": Outcome(3, "yellow", "No difference was found, but not everything could be judged."),
    "agrees": Outcome(0, "green", "The shared run agrees with the stock run in all that was tried."),
}
"""By verdict, from the worst to the best. The worst verdict in the table decides."""
TOOK_TURNS: Final = "The nodes took turns, so no merge was tested."
UNMERGED: Final = "No merge had updates of two nodes, so merging wasn't tested."


def compare_command(
    *,
    take_turns: bool = False,
    timeout: Duration = 600.0,
    keep: bool = False,
    cache: list[Path] | None = None,
    json: JsonFile = None,
    command: Annotated[str, Parameter(show=False)] = "",
) -> int:
    """Check on this computer that a training is shared right.

    Write a short training after `--`. It runs as it is, and then on two nodes, one of which is killed and replaced.
    One more starts after the end, and all must save the same tensors.
    Both runs are repeated with the weights held still, where each step must have the same gradient.
    The exit code is 0 if both runs agree, 1 if they differ or fail, and 3 if something can't be judged.

    Example: `gradientmail compare -- python train.py --max_steps 60`

    Args:
        take_turns: Run one node at a time. By default only if two don't fit, or would share a vLLM server.
        timeout: The longest time for the stock run. Its first step must come within half of that.
        keep: Keep the temporary folder, with each machine's output and files.
        cache: A folder that the command may really write to, besides the usual caches. Can be repeated.
    """
    words = shlex.split(command)
    if not words:
        raise ConfigurationError("There is no command to compare.", f"Write it after two dashes: {EXAMPLE}")
    if os.name == "nt":
        raise ConfigurationError("This command needs Linux or macOS.", "On Windows, run it in WSL.")
    find_program(words[0])  # raises if there is none
    caches = [_resolve_cache(path) for path in cache or ()]

    # Make all runs in a temporary folder.
    console.print(f"{describe_protection()} Uploads to the Hub and to the usual loggers are off.\n")
    with ExitStack() as stack:
        for number in (signal.SIGTERM, signal.SIGHUP):  # clean up as after Ctrl-C
            previous_handler = signal.signal(number, signal.default_int_handler)
            stack.callback(signal.signal, number, previous_handler)
        parent = None if os.environ.get("TMPDIR") else find_disk_directory()  # /tmp may be in memory
        folder = Path(tempfile.mkdtemp(prefix="gm-compare-", dir=parent)).resolve()
        if keep:
            console.print(f"The machines' output and files stay in {folder}.")
        else:
            stack.callback(shutil.rmtree, folder, ignore_errors=True)
        user_command = Command(
            words, Path.cwd(), os.environ, caches=caches, keeps_files=keep, stand_ins=folder / "caches"
        )
        comparison = compare(user_command, folder, timeout, takes_turns=take_turns)

    # Judge the runs, and report the result.
    moving = comparison.moving
    rows = judge(moving, comparison.still)
    worst_verdict = next(verdict for verdict in OUTCOMES if any(row.verdict == verdict for row in rows))
    exit_code, color, sentence = OUTCOMES[worst_verdict]
    _print_rows(rows)
    if denials := next(filter(None, map(describe_denials, [*moving.shared, moving.stock])), ""):
        console.print(f"\n{denials} So that wasn't compared. {WRITE_ELSEWHERE}", style="yellow")
    if warnings := _list_warnings(moving.shared):
        console.print("\nThe shared run has warned:", *(f"* {text}" for text in warnings), sep="\n", style="yellow")
    if worst_verdict != "differs" and not find_all(moving.shared, "merge"):
        sentence += f" {TOOK_TURNS if comparison.took_turns else UNMERGED}"
    console.print(f"\n{sentence}", style=color)
    if json is not None:
        is_lone_node = bool(moving.stock.find("join"))
        result = {"verdict": worst_verdict, "took_turns": comparison.took_turns, "stock_is_lone_node": is_lone_node}
        write_json(json, result | {"rows": [asdict(row) for row in rows], "warnings": warnings})
    return exit_code


def _list_warnings(shared: Sequence[Record]) -> list[str]:
    """Return the warnings that the machines have logged, as sentences and without repetitions.

    Warnings count as the same if they differ only in words with a digit or a slash, such as node names and paths. The
    latecomer's are left out: they only say that the training had finished.
    """
    shared = [record for record in shared if record.name != LATECOMER]
    texts = {re.sub(r"\S*[\d/]\S*", "", event.text): event.text for event in find_all(shared, "warning")}
    return [f"{text[:1].upper()}{text[1:].rstrip('.')}." for text in texts.values()]


def _resolve_cache(path: Path) -> Path:
    """Return the absolute path of a folder that the user has named with ``--cache``.

    Raises:
        ConfigurationError: If it is no folder, or contains the current directory.
    """
    folder = path.expanduser().resolve()
    if not folder.is_dir():
        raise ConfigurationError(f"--cache {path} is not a folder.", "Create it first.")
    if Path.cwd().is_relative_to(folder):
        raise ConfigurationError(f"--cache {path} would leave your project unprotected.", "Name only the cache.")
    return folder


def _print_rows(rows: Sequence[Row]) -> None:
    """Print the table of checks, its legend, and the reason and remedy of each row that has a problem."""
    table = Table("", "stock", "shared", "", box=None, pad_edge=False)
    for row in rows:
        color = OUTCOMES[row.verdict].color if row.reason else ""
        table.add_row(row.name, row.stock, row.shared, row.verdict, style=color)
    console.print("", table)

    table_text = " ".join(f"{row.shared} {row.verdict}" for row in rows)
    legend = [line for word, line in LEGEND.items() if word in table_text]
    console.print("", *legend, "See docs/compare.md.", sep="\n", style="dim")

    for row in rows:
        if row.reason:
            at_step = f", at step {row.step}" if row.step else ""
            console.print(f"\n{row.name}{at_step}: {row.reason} {row.remedy}")
