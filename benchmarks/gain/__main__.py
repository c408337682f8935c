"""Measures how much other machines are worth: the *gain* of training together.

``gain = (loss alone - loss with N nodes) / (loss alone - loss alone after N times the steps)``, at equal steps for each
node. 0 means that the other nodes were useless, 1 that they were worth as much as N times the time.

    python -m benchmarks.gain            measure the shortest trainings of the study; doesn't use the log
    python -m benchmarks.gain TABLE ...  measure what the log lacks for these tables, and print them

Tables of small models in one process:

    study      the defaults in many trainings with 2, 4 and 8 nodes; also draws docs/pictures/worth.svg
    intervals  the default outer step against constant ones, with merges every 5 to 500 steps
    parts      what each part of the outer step brings
    delays     what it costs if merges arrive late

Tables of real trainers, in processes that share a directory:

    trainers   the Trainer, Lightning, a plain loop, and TRL with LoRA
    lora       LoRA against synchronous training
    settings   no settings against fixed ones

After a change to the library, keep only the rows with "synchronous" in benchmarks/quality/logs/gain.jsonl.
"""

import sys
import tempfile
from collections.abc import Sequence
from functools import partial
from itertools import chain
from pathlib import Path

from benchmarks.gain.merges import Merges
from benchmarks.gain.picture import draw_worth
from benchmarks.gain.studies import (
    LOG,
    SLICE,
    TABLES,
    Table,
    append_loss,
    average_seeds,
    format_study,
    list_trainings,
    read_losses,
)
from benchmarks.gain.trainers import TRAINERS, train_in_processes
from benchmarks.gain.training import train_all

PICTURE = Path(__file__).parents[2] / "docs" / "pictures" / "worth.svg"


def measure_table(table: Table, log: Path) -> str:
    """Measure the trainings that the log lacks, and return the table."""
    known = read_losses(log)
    missing = [training for training in list_trainings(table) if training not in known]
    small = train_all((training for training in missing if training.task not in TRAINERS), Merges)
    real = ((training, train_in_processes(training)) for training in missing if training.task in TRAINERS)
    for count, (training, loss) in enumerate(chain(small, real), 1):
        append_loss(log, training, loss)
        print(f"{count} of {len(missing)} trainings", end="\r" if count < len(missing) else "\n", file=sys.stderr)
    return table(average_seeds(read_losses(log)))


def main(names: Sequence[str]) -> int:
    """Print the tables with these names; return the exit code."""
    if not set(names) <= set(TABLES):
        print(__doc__)
        return 2
    if not names:
        with tempfile.TemporaryDirectory() as folder:
            print(measure_table(partial(format_study, trainings=SLICE), Path(folder, "log")))
    for name in names:
        print(measure_table(TABLES[name], LOG), end="\n\n", flush=True)
    if "study" in names:
        draw_worth(average_seeds(read_losses()), PICTURE)
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
