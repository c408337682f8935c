"""Compares generated scripts, one for each seed, and counts how they come out. Exits with 1 if one is unexpected."""

import argparse
import random
import sys
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from gradientmail_core.errors import GradientMailError
from tests import forked_python
from tests.generated import examples


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.generated", description=__doc__)
    parser.add_argument("--seeds", type=int, default=20, help="the number of scripts")
    parser.add_argument("--first", type=int, default=random.randrange(10**9), help="the first seed; by default new")
    parser.add_argument("--jobs", type=int, default=3, help="scripts at a time; they mostly wait")
    parser.add_argument("--example", nargs="+", default=[], help="run these instead, written as they were printed")
    parser.add_argument("--shrink", type=int, metavar="SEED", help="find the simplest form of this seed's fault")
    parser.add_argument("--keep", type=Path, help="a new folder for the machines' output and files")
    options = parser.parse_args()
    forked_python.PRELOADED.insert(0, "mlx_lm.tuner.trainer")
    if options.shrink is not None:
        examples.assert_expected(options.shrink)
        return 0
    drawn = [eval(text, vars(examples)) for text in options.example]
    seeds = range(len(drawn)) or range(options.first, options.first + options.seeds)
    for seed in () if drawn else seeds:
        examples.check_seed(seed, drawn.append)

    def run(seed, example):
        try:
            outcome, rows = example.compare(options.keep / str(seed)) if options.keep else example.run()
        except GradientMailError as error:  # the other seeds should still run
            print(f'{seed} failed: "{example}"\n{error}', flush=True)
            return "failed"
        lines = [f"    {row.name}, step {row.step}: {row.reason} {row.remedy.splitlines()[-1]}" for row in rows]
        print("\n".join([f'{seed} {outcome}: "{example}"', *lines]), flush=True)
        return outcome

    with ThreadPoolExecutor(options.jobs) as pool:
        outcomes = dict(zip(seeds, pool.map(run, seeds, drawn), strict=True))
    counts = Counter(outcomes.values())
    print(", ".join(f"{counts[name]} {name}" for name in ("agreed", "partly judged", "refused", "differing", "failed")))
    unexpected = [seed for seed in seeds if not examples.is_expected(outcomes[seed], None if options.example else seed)]
    if unexpected:
        print(f"Unexpected outcomes: {unexpected}")
    return int(bool(unexpected))


if __name__ == "__main__":
    sys.exit(main())
