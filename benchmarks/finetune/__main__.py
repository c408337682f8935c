"""Measures how much sooner several machines finish real fine-tunes. See docs/time-to-finish.md for the method.

Each finished trial is appended to a file and skipped from then on, so you can stop and continue at any time. Several
processes with different filters can share the file. Trials with the timing "clock" mostly sleep.
"""

import argparse
import sys
from collections.abc import Sequence
from dataclasses import asdict
from pathlib import Path
from typing import get_args

from benchmarks.finetune.grid import FLEETS, GRID, LONG, SHORT, list_trials
from benchmarks.finetune.rows import ROWS, Method, Rows, Timing, Trial, append_row, read_rows
from benchmarks.finetune.tables import format_grid, format_methods
from benchmarks.finetune.tasks import TASKS

FILTERS = {"task": tuple(TASKS), "method": get_args(Method), "timing": get_args(Timing), "nodes": (1, *FLEETS)}


def build_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        "python -m benchmarks.finetune", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--data", type=Path, help="folder with banking77/ and gsm8k/ (default: load from the hub)")
    parser.add_argument("--seed", type=int, default=0, help="decides the new weights and the order of the data")
    parser.add_argument("--steps", type=int, choices=(SHORT, LONG), help="run only the jobs of this length")
    parser.add_argument("--rows", type=Path, default=ROWS, help="file of finished trials; name a new one to start over")
    parser.add_argument("--logs", type=Path, default=Path("build/finetune"), help="folder for the trainers' output")
    parser.add_argument("--list", action="store_true", help="only list the missing trials")
    for name, choices in FILTERS.items():
        flag = "--" + name.replace("_", "-")
        parser.add_argument(flag, type=type(choices[0]), nargs="+", choices=choices, help="run only these trials")
    return parser


def list_missing(options: argparse.Namespace, rows: Rows) -> list[Trial]:
    """Return the selected trials that have no row yet. Those at the best rate appear once one machine has found it."""
    grid = (series for series in GRID if options.steps in (None, series.steps))
    trials = dict.fromkeys(trial for series in grid for trial in list_trials(series, rows, options.seed))
    return [trial for trial in trials if trial not in rows and _matches(trial, options)]


def measure_missing(options: argparse.Namespace) -> int:
    """Run the missing trials, and return how many of them have failed."""
    from benchmarks.finetune.runner import run_trial  # imports the training frameworks

    data, failed = options.data and options.data.absolute(), set[Trial]()
    for folder in (options.logs, options.rows.parent):
        folder.mkdir(parents=True, exist_ok=True)
    while missing := [one for one in list_missing(options, read_rows(options.rows)) if one not in failed]:
        trial = missing[0]
        print(f"{_describe(trial)} ({len(missing)} to go)", flush=True)
        try:
            result = run_trial(trial, data, options.logs)
        except Exception as error:  # one trial's failure shouldn't end a study of hours
            print(f"  failed: {error!r}. The trainers' output is in {options.logs}.", file=sys.stderr, flush=True)
            failed.add(trial)
        else:
            append_row(trial, result, options.rows)
            print(f"  loss {result.loss}" + (f" after {result.seconds} s" if result.seconds else ""), flush=True)
    return len(failed)


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the benchmark, print its tables and return the exit code."""
    parser = build_parser()
    options = parser.parse_args(arguments)
    if options.data is not None and not options.data.exists():
        parser.error(f"{options.data} doesn't exist")
    if options.list:
        print(*map(_describe, list_missing(options, read_rows(options.rows))), sep="\n")
        return 0
    failures = measure_missing(options)
    print(*(table(read_rows(options.rows), options.seed) for table in (format_grid, format_methods)), sep="\n")
    return 1 if failures else 0


def _matches(trial: Trial, options: argparse.Namespace) -> bool:
    chosen = {name: values for name in FILTERS if (values := getattr(options, name))}
    return all(getattr(trial, name) in values for name, values in chosen.items())


def _describe(trial: Trial) -> str:
    return ", ".join(f"{name} {value}" for name, value in asdict(trial).items())


if __name__ == "__main__":
    sys.exit(main())
