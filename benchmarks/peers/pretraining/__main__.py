"""Trains a language model from scratch with this library, with gradientmail 0.0.2, or with none.

Each training replaces its row in ``rows.jsonl``. ``benchmarks/README.md`` has the method and the commands.
"""

import argparse
from dataclasses import replace
from importlib import import_module
from itertools import product
from pathlib import Path

from benchmarks.finetune.jobs import load_job
from benchmarks.finetune.losses import evaluate
from benchmarks.peers.pretraining.job import RECIPES
from benchmarks.peers.pretraining.rows import LIBRARIES, ROWS, Case, store_row


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("package", choices=LIBRARIES)
    parser.add_argument("--data", type=Path, help="a folder with gsm8k/train.jsonl and test.jsonl, instead of the hub")
    parser.add_argument("--recipes", nargs="+", choices=RECIPES, default=list(RECIPES))
    parser.add_argument("--nodes", nargs="+", type=int, choices=(1, 2, 4, 8), default=[2, 4])
    parser.add_argument("--seeds", nargs="+", type=int, default=[0, 1])
    parser.add_argument("--rows", type=Path, default=ROWS)
    options = parser.parse_args()
    trainer = import_module(".peer" if options.package == "peer" else ".ours", __package__)
    fleets = [1] if options.package == "none" else options.nodes
    for recipe, seed, nodes in product(options.recipes, options.seeds, fleets):
        case = Case(recipe, nodes, options.package, seed)
        initial_loss = evaluate(load_job(RECIPES[recipe], seed, options.data))[0]
        outcome = replace(trainer.train(case, options.data), initial_loss=initial_loss)
        store_row(case, outcome, options.rows)
        print(case, outcome, flush=True)


if __name__ == "__main__":
    main()
