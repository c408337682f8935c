"""The command ``python -m tests.simulator`` (``make simulate``), which checks many random runs."""

import argparse
import json
import os
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import get_args

from tests.simulator.search import Algorithm, explain_seed, search
from tests.simulator.shrinking import MAX_RUNS


def main(argv: Sequence[str] | None = None) -> int:
    """Simulate a random run for each seed, print a summary, and explain the first run that violates an invariant.

    Returns:
        The exit code. It is 1 if an invariant was violated, if a run differs from the one in the ``--compare`` file, or
        if that file has none of the seeds.
    """
    options = _build_parser().parse_args(argv)
    baseline = None if options.compare is None else json.loads(options.compare.read_text())
    if baseline is not None and baseline["algorithm"] != options.algorithm:
        sys.exit(
            f"{options.compare} contains runs of {baseline['algorithm']}. Add --algorithm {baseline['algorithm']}."
        )

    figures = search(
        options.first,
        options.seeds,
        options.processes,
        algorithm=options.algorithm,
        on_violation=lambda result: print(f"seed {result.seed}: {'; '.join(result.violations)}", flush=True),
        on_progress=lambda progress: print(
            f"{progress.done} of {progress.count} seeds, {progress.violated} with violations, "
            f"{progress.seeds_per_second:.1f} seeds/s",
            file=sys.stderr,
            flush=True,
        ),
    )
    if options.json is not None:
        options.json.write_text(json.dumps(figures, indent=1) + "\n")

    violations = figures["violations"]
    digests = figures["digests"]
    assert isinstance(violations, list) and isinstance(digests, dict)
    print(
        f"{figures['seeds']} seeds, {figures['rounds']} rounds, {figures['seeds_per_second']:.2f} seeds per second, "
        f"digest of all runs: {figures['digest']}"
    )
    if violations:
        explain_seed(violations[0]["seed"], print, MAX_RUNS, options.algorithm)
    if baseline is None:
        return 1 if violations else 0

    compared = digests.keys() & baseline["digests"].keys()
    different = sorted(int(seed) for seed in compared if digests[seed] != baseline["digests"][seed])
    print(f"{len(different)} of {len(compared)} runs differ from {options.compare}")
    if different:
        print(f"seeds that differ: {', '.join(map(str, different[:10]))}{', ...' if len(different) > 10 else ''}")
    return 1 if violations or different or not compared else 0


def _build_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="python -m tests.simulator",
        description="Simulate random runs with faults and check the protocol's invariants.",
        epilog="To check that a refactoring keeps the behavior, run with --json before it and with --compare after it.",
    )
    parser.add_argument("--algorithm", choices=get_args(Algorithm), default="diloco", help="(default: %(default)s)")
    parser.add_argument("--seeds", type=int, default=100, help="number of random runs (default: %(default)s)")
    parser.add_argument("--first", type=int, default=0, help="the first seed (default: %(default)s)")
    parser.add_argument("--processes", type=int, default=os.cpu_count() or 1, help="(default: one per core)")
    parser.add_argument("--json", type=Path, metavar="FILE", help="write the results to this file")
    parser.add_argument(
        "--compare", type=Path, metavar="FILE", help="compare the runs with those in a file written by --json"
    )
    return parser


if __name__ == "__main__":
    sys.exit(main())
