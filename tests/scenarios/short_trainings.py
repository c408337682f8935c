"""Two processes train together for a short time, again and again, and report how long each training took.

    python tests/scenarios/short_trainings.py --seconds 0.2 --repetitions 50

Each process makes several trainings at once, in threads, because most of the time is spent waiting. The nodes of a
training start up to a second apart.
"""

import argparse
import json
import random
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict, dataclass
from pathlib import Path

import gradientmail_core as gm
from gradientmail_core.events import SessionSummary
from tests.simulator.node import ToyModel

NODES = ("a", "b")
STEP_SECONDS = 0.005


@dataclass(frozen=True)
class Training:
    """How a node's training went; ``shared_merges`` counts the merges with the other node."""

    node: str
    number: int
    join_seconds: float
    close_seconds: float
    steps: int
    shared_merges: int


def train(node: str, number: int, folder: Path, seconds: float) -> Training:
    """Train once with the other process."""
    time.sleep(random.Random(f"{node}{number}").random())
    summaries: list[SessionSummary] = []

    def keep_summary(event: gm.Event) -> None:
        if isinstance(event, SessionSummary):
            summaries.append(event)

    started = time.monotonic()
    mailbox = folder / str(number)
    with gm.Session(ToyModel(), mailbox=mailbox, node=node, min_nodes=2, callbacks=[keep_summary]) as session:
        joined = time.monotonic()
        while time.monotonic() - joined < seconds:
            time.sleep(STEP_SECONDS)
            session.step(8)
        trained = time.monotonic()
    [summary] = summaries
    return Training(node, number, joined - started, time.monotonic() - trained, summary.steps, summary.shared_merges)


def run_node(node: str, folder: Path, seconds: float, repetitions: int, parallel: int) -> None:
    """Make all trainings of one node, and print each as a line of JSON."""
    with ThreadPoolExecutor(parallel) as pool:
        for training in pool.map(lambda number: train(node, number, folder, seconds), range(repetitions)):
            print(json.dumps(asdict(training)), flush=True)


def measure(
    folder: Path, seconds: float, repetitions: int, parallel: int = 10, timeout: float = 600.0
) -> list[Training]:
    """Start both nodes and return all trainings that ended within ``timeout`` seconds."""
    options = [str(folder), str(seconds), str(repetitions), str(parallel)]
    processes = [
        subprocess.Popen([sys.executable, __file__, "--node", node, *options], stdout=subprocess.PIPE, text=True)
        for node in NODES
    ]
    deadline, printed = time.monotonic() + timeout, ""
    for process in processes:
        try:
            printed += process.communicate(timeout=max(deadline - time.monotonic(), 0.0))[0]
        except subprocess.TimeoutExpired:
            process.kill()
            printed += process.communicate()[0]
    return [Training(**json.loads(line)) for line in printed.splitlines()]


def describe(trainings: Sequence[Training], repetitions: int) -> str:
    """One line about all trainings."""
    close = sorted(training.close_seconds for training in trainings) or [0.0]
    shared = sum(training.shared_merges > 0 for training in trainings)
    return (
        f"{len(trainings)} of {len(NODES) * repetitions} trainings ended, {shared} merged with the other node; "
        f"joining took up to {max((training.join_seconds for training in trainings), default=0.0):.1f} s, "
        f"closing {close[len(close) // 2]:.1f} s in the median and {close[-1]:.1f} s at most"
    )


def main() -> None:
    if "--node" in sys.argv:
        node, folder, seconds, repetitions, parallel = sys.argv[sys.argv.index("--node") + 1 :]
        run_node(node, Path(folder), float(seconds), int(repetitions), int(parallel))
        return
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seconds", type=float, default=0.2)
    parser.add_argument("--repetitions", type=int, default=50)
    parser.add_argument("--parallel", type=int, default=10)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        trainings = measure(Path(folder), options.seconds, options.repetitions, options.parallel)
    print(f"{options.seconds:g} s: {describe(trainings, options.repetitions)}")


if __name__ == "__main__":
    main()
