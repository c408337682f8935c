"""Measures how much sooner several machines finish real fine-tunes. See docs/time-to-finish.md for the method.

Each finished trial is appended to a file and skipped from then on, so you can stop and continue at any time. All
trials take about three hours. Keep the machine idle while those with the timing "clock" run.

The peer needs an environment of its own:

    python3.12 -m venv peer && peer/bin/pip install gradientmail==0.0.2 boto3 torch transformers peft datasets pillow
"""

import argparse
import sys
from collections.abc import Sequence
from dataclasses import asdict
from pathlib import Path
from typing import get_args

from benchmarks.finetune.rows import ROWS, Method, Rows, Timing, Trial, append_row, read_rows
from benchmarks.finetune.study import LINKS, SEEDS, list_trials
from benchmarks.finetune.tables import format_results
from benchmarks.finetune.tasks import TASKS

FILTERS = {
    "task": tuple(TASKS),
    "method": get_args(Method),
    "timing": get_args(Timing),
    "steps_per_bit": LINKS,
    "nodes": (1, 2, 4, 8),
    "seed": SEEDS,
}


def build_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        "python -m benchmarks.finetune", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--data", type=Path, help="folder with banking77/ and gsm8k/ (default: load from the hub)")
    parser.add_argument("--peer", type=Path, help="Python of the peer's environment (default: skip the peer)")
    parser.add_argument("--rows", type=Path, default=ROWS, help="file of finished trials; name a new one to start over")
    parser.add_argument("--logs", type=Path, default=Path("build/finetune"), help="folder for the trainers' output")
    parser.add_argument("--list", action="store_true", help="only list the missing trials")
    for name, choices in FILTERS.items():
        flag = "--" + name.replace("_", "-")
        parser.add_argument(flag, type=type(choices[0]), nargs="+", choices=choices, help="run only these trials")
    return parser


def list_missing(options: argparse.Namespace, rows: Rows) -> list[Trial]:
    """Return the selected trials that have no row yet. Tuning is always selected, because all others depend on it."""
    missing = []
    for name in options.task or TASKS:
        trials = list_trials(TASKS[name], rows)
        missing += [trial for trial in trials if trial not in rows and (len(trials) == 1 or _matches(trial, options))]
    return missing


def measure_missing(options: argparse.Namespace) -> int:
    """Run the missing trials, and return how many of them have failed."""
    from benchmarks.finetune.runner import Setup, run_trial  # imports the training frameworks

    data, peer = (path and path.absolute() for path in (options.data, options.peer))
    setup, failed = Setup(data, peer, options.logs), set[Trial]()
    for folder in (setup.logs, options.rows.parent):
        folder.mkdir(parents=True, exist_ok=True)
    while missing := [one for one in list_missing(options, read_rows(options.rows)) if one not in failed]:
        trial = missing[0]
        print(f"{_describe(trial)} ({len(missing)} to go)", flush=True)
        try:
            result = run_trial(trial, read_rows(options.rows), setup)
        except Exception as error:  # one trial's failure shouldn't end a study of hours
            print(f"  failed: {error!r}. See {setup.find_log(trial)}.", file=sys.stderr, flush=True)
            failed.add(trial)
        else:
            append_row(trial, result, options.rows)
            print(f"  loss {result.loss}" + (f" after {result.seconds} s" if result.seconds else ""), flush=True)
    return len(failed)


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the benchmark, print its tables and return the exit code."""
    parser = build_parser()
    options = parser.parse_args(arguments)
    for path in (options.data, options.peer):
        if path is not None and not path.exists():
            parser.error(f"{path} doesn't exist")
    if options.list:
        print(*map(_describe, list_missing(options, read_rows(options.rows))), sep="\n")
        return 0
    failures = measure_missing(options)
    print(format_results(read_rows(options.rows)))
    return 1 if failures else 0


def _matches(trial: Trial, options: argparse.Namespace) -> bool:
    chosen = {name: values for name in FILTERS if (values := getattr(options, name))}
    is_possible = trial.method != "peer" or options.peer is not None or options.list
    return is_possible and all(getattr(trial, name) in values for name, values in chosen.items())


def _describe(trial: Trial) -> str:
    return ", ".join(f"{name} {value}" for name, value in asdict(trial).items())


if __name__ == "__main__":
    sys.exit(main())
