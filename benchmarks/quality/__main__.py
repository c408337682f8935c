"""Measures how much loss gossip costs compared with DiLoCo, on a small language model that is trained from scratch.

    OMP_NUM_THREADS=1 python -m benchmarks.quality [--limit N]

It runs the trials that are missing in ``rows.jsonl``, about five minutes each, and prints the table. You can stop it
and continue at any time. ``benchmarks/finetune`` measures DiLoCo itself, on real fine-tunes.
"""

import argparse

from benchmarks.quality.gossip import run, trials
from benchmarks.quality.rows import append_row, format_table, read_rows


def main() -> None:
    """Run the missing trials and print the table."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--limit", type=int, help="maximum number of trials")
    limit = parser.parse_args().limit
    done = {(row["trial"]["variant"], row["trial"]["seed"]) for row in read_rows()}
    missing = [trial for trial in trials() if (trial.variant, trial.seed) not in done]
    for number, trial in enumerate(missing[:limit], 1):
        row = run(trial)
        append_row(row)
        print(f"{number}/{len(missing)} {trial.variant}, seed {trial.seed}: {row['losses']}", flush=True)
    print(format_table(read_rows()))


if __name__ == "__main__":
    main()
