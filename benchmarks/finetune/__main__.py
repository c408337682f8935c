"""Measures how much sooner several machines finish real fine-tunes. See benchmarks/README.md for the method.

Each finished trial is appended to a file and skipped from then on, so you can stop and continue at any time. Several
processes with the same file share the work. Trials with the timing "clock" mostly sleep.
"""

import argparse
import sys
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import asdict, astuple, replace
from pathlib import Path
from typing import get_args

from filelock import FileLock, Timeout

from benchmarks.finetune.grid import (
    ABLATIONS,
    FLEETS,
    GRID,
    SEEDS,
    VARIANTS,
    Series,
    estimate_cpu_seconds,
    list_offers,
    list_trials,
)
from benchmarks.finetune.halves import HALVES
from benchmarks.finetune.offers import format_offers
from benchmarks.finetune.rows import ABLATION_ROWS, ROWS, Method, Rows, Timing, Trial, append_row, read_rows
from benchmarks.finetune.tables import format_ablation, format_grid, format_methods
from benchmarks.finetune.tasks import TASKS, Half
from gradientmail_core.algorithms.job.rules import WITHOUT

FILTERS = {"task": tuple(TASKS), "method": get_args(Method), "timing": get_args(Timing), "nodes": (1, *FLEETS, 16, 32)}


def build_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        "python -m benchmarks.finetune", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--data", type=Path, help="folder with banking77/ and gsm8k/ (default: load from the hub)")
    parser.add_argument("--offers", action="store_true", help="offer each job of the whole models 2, 4 and 8 machines")
    parser.add_argument("--variants", action="store_true", help="run some with slow links, budgets or many machines")
    parser.add_argument("--half", nargs="+", choices=get_args(Half), help="run and show only the tasks of these halves")
    parser.add_argument(
        "--ablate", nargs="*", choices=WITHOUT, metavar="RULE", help="switch these rules off in turn (default: all)"
    )
    parser.add_argument("--seed", type=int, nargs="+", help="of new weights and data order (default: 0; whole: all)")
    lengths = sorted({series.steps for series in (*GRID, *list_offers())})
    parser.add_argument("--steps", type=int, choices=lengths, help="run only the jobs of this length")
    parser.add_argument("--rows", type=Path, help="file of finished trials; name a new one to start over")
    parser.add_argument("--alone", type=Path, help="file for one machine's rows (default: --rows)")
    parser.add_argument("--logs", type=Path, default=Path("build/finetune"), help="folder for the trainers' output")
    parser.add_argument("--list", action="store_true", help="only list the missing trials, with their time")
    for name, choices in FILTERS.items():
        flag = "--" + name.replace("_", "-")
        parser.add_argument(flag, type=type(choices[0]), nargs="+", choices=choices, help="run only these trials")
    return parser


def read_finished(options: argparse.Namespace) -> Rows:
    """Return the finished trials of the selected half. Of the file ``--alone``, only one machine's trials count."""
    stored = read_rows(options.alone) if options.alone else {}
    rows = {trial: row for trial, row in stored.items() if trial.method == "alone"} | read_rows(options.rows)
    return {trial: row for trial, row in rows.items() if _is_in_half(trial.task, options)}


def list_judged(options: argparse.Namespace) -> list[Series]:
    """Return the selected series of whole models."""
    grid = [*(list_offers() if options.offers else ()), *(list_offers(VARIANTS) if options.variants else ())]
    return [series for series in grid if _is_in_half(series.task, options)]


def list_missing(options: argparse.Namespace, rows: Rows) -> list[Trial]:
    """Return the selected trials that have no row yet.

    Trials at the best learning rate appear only after trials on one machine have found that rate.
    """
    grid = GRID if _is_cut(options) else list_judged(options)
    trials: list[Trial] = []
    for series in (candidate for candidate in grid if options.steps in (None, candidate.steps)):
        trials += (trial for seed in options.seed or range(series.seeds) for trial in list_trials(series, rows, seed))
    for cell, rules in ABLATIONS.items() if options.ablate is not None else ():
        if (chosen := [rule for rule in rules if rule in (options.ablate or rules)]) and options.steps in (
            None,
            cell.steps,
        ):
            trials += (
                replace(cell, seed=seed, without=rule) for rule in ("", *chosen) for seed in options.seed or SEEDS
            )
    return [trial for trial in dict.fromkeys(trials) if trial not in rows and _matches(trial, options)]


def claim_missing(options: argparse.Namespace) -> Iterator[Trial]:
    """Yield each missing trial once, unless another process has claimed it.

    A claim is a file lock. It ends when the next trial is requested, or with the process.
    """
    locks = options.rows.with_suffix(".locks")
    seen = set[Trial]()
    locks.mkdir(parents=True, exist_ok=True)
    while missing := [pending for pending in list_missing(options, read_finished(options)) if pending not in seen]:
        seen.add(trial := missing[0])
        with suppress(Timeout), FileLock(locks / "-".join(map(str, astuple(trial))), timeout=0):
            if trial not in read_finished(options):
                costs = _read_costs(options)
                print(f"{_describe(trial, costs)} ({_sum_up(missing, costs)})", flush=True)
                yield trial


def measure_missing(options: argparse.Namespace) -> int:
    """Run the missing trials, and return how many of them have failed."""
    from benchmarks.finetune.runner import run_trial  # imports the training frameworks

    data = options.data and options.data.absolute()
    failed = set[Trial]()
    options.logs.mkdir(parents=True, exist_ok=True)
    for trial in claim_missing(options):
        try:
            result = run_trial(trial, data, options.logs)
        except Exception as error:  # one trial's failure shouldn't end a study of hours
            print(f"  failed: {error!r}. The trainers' output is in {options.logs}.", file=sys.stderr, flush=True)
            failed.add(trial)
        else:
            append_row(trial, result, options.alone if options.alone and trial.method == "alone" else options.rows)
            print(f"  loss {result.loss}" + (f" after {result.seconds} s" if result.seconds else ""), flush=True)
    return len(failed)


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the benchmark, print its tables and return the exit code."""
    parser = build_parser()
    options = parser.parse_args(arguments)
    if options.data is not None and not options.data.exists():
        parser.error(f"{options.data} doesn't exist")
    options.rows = options.rows or (ROWS if options.ablate is None else ABLATION_ROWS)
    is_cut = _is_cut(options)
    options.seed = options.seed or (SEEDS[:1] if is_cut else ())
    if options.list:
        missing = list_missing(options, read_finished(options))
        costs = _read_costs(options)
        print(*(_describe(trial, costs) for trial in missing), sep="\n")
        print(_sum_up(missing, costs), file=sys.stderr)
        return 0
    failures = measure_missing(options)
    rows = read_finished(options)
    if is_cut:
        print(*(table(rows, seed) for seed in options.seed for table in (format_grid, format_methods)), sep="\n")
    if options.ablate is not None:
        print(format_ablation(rows))
    if judged := list_judged(options):
        print(format_offers(judged, rows))
    return 1 if failures else 0


def _is_cut(options: argparse.Namespace) -> bool:
    return not (options.offers or options.variants) and options.ablate is None


def _is_in_half(task: str, options: argparse.Namespace) -> bool:
    return options.half is None or HALVES.get(task) in options.half


def _read_costs(options: argparse.Namespace) -> Rows:
    """Return the rows that tell how long a trial takes. The project's own rows do so for a new file, too."""
    return {**read_rows(ROWS), **read_finished(options)}


def _matches(trial: Trial, options: argparse.Namespace) -> bool:
    chosen = {name: values for name in FILTERS if (values := getattr(options, name))}
    is_chosen = all(getattr(trial, name) in values for name, values in chosen.items())
    return is_chosen and _is_in_half(trial.task, options)


def _describe(trial: Trial, rows: Rows) -> str:
    text = ", ".join(f"{name} {value}" for name, value in asdict(trial).items() if value != "")
    return f"{text}: about {estimate_cpu_seconds(trial, rows):.0f} s"


def _sum_up(trials: Sequence[Trial], rows: Rows) -> str:
    minutes = sum(estimate_cpu_seconds(trial, rows) for trial in trials) / 60
    return f"{len(trials)} to go, about {minutes:.0f} minutes of one core"


if __name__ == "__main__":
    sys.exit(main())
