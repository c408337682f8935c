"""Measures the elementwise outer optimizers on 64 Mi parameters, and all merges on eight deltas of 16 Mi values.

    python benchmarks/outer_optimizers.py [--json FILE] [--repeat 7]

``copies`` is the time divided by that of a memory copy of as many fp32 values. ``GB/s`` counts all inputs and outputs.
Times are the best of the repeats. ``round_arithmetic.py`` measures the default outer optimizer.
"""

import argparse
import json
import time
from collections.abc import Callable, Iterator
from dataclasses import asdict, dataclass
from functools import partial
from pathlib import Path

import numpy as np

from gradientmail_core.algorithms.merge import Contribution, Median, Merge, Rda, WeightedMean
from gradientmail_core.algorithms.outer_optimizers import SGD, Adam, HeavyBall, Nesterov, OuterOptimizer
from gradientmail_core.tensors.codecs import get_codec
from gradientmail_core.tensors.encoded_fragment import InMemoryFragment
from gradientmail_core.tensors.kernels import thread_count
from gradientmail_core.tensors.schema import FragmentLayout, Piece

STEP_SIZE = 64 << 20
MERGE_SIZE = 16 << 20
DELTAS = 8
PIECES = 8


@dataclass(frozen=True)
class Row:
    """The results of one operation."""

    name: str
    seconds: float
    copy_seconds: float
    copy_ratio: float
    gb_per_s: float


def seconds_of(work: Callable[[], object]) -> float:
    """Wall time of a call in seconds."""
    start = time.perf_counter()
    work()
    return time.perf_counter() - start


def time_operation(name: str, work: Callable[[], object], size: int, arrays: int, repeat: int) -> Row:
    """Measure ``work``, which reads or writes ``arrays`` arrays of ``size`` values, alternately with a copy of one."""
    source, target = np.ones(size, np.float32), np.zeros(size, np.float32)
    pairs = [(seconds_of(lambda: np.copyto(target, source)), seconds_of(work)) for _ in range(repeat + 1)][1:]
    copy, seconds = (min(times) for times in zip(*pairs, strict=True))
    return Row(name, seconds, copy, seconds / copy, 4 * size * arrays / seconds / 1e9)


def time_outer_steps(repeat: int) -> Iterator[Row]:
    """Measure every outer optimizer."""
    outers: dict[str, OuterOptimizer] = {
        "nesterov": Nesterov(),
        "heavy_ball": HeavyBall(),
        "sgd": SGD(),
        "adam": Adam(),
    }
    parameters, delta = np.ones(STEP_SIZE, np.float32), np.full(STEP_SIZE, 1e-3, np.float32)
    for name, outer in outers.items():
        state = tuple(np.zeros(STEP_SIZE, np.float32) for _ in outer.state_names())
        step = partial(outer.step, parameters, delta, state, 50)
        yield time_operation(f"{name}_step", step, STEP_SIZE, 3 + 2 * len(state), repeat)


def time_merges(repeat: int) -> Iterator[Row]:
    """Measure every merge with uncompressed deltas."""
    each = MERGE_SIZE // PIECES
    layout = FragmentLayout(0, tuple(Piece(f"t{index}", (each,), index * each) for index in range(PIECES)))
    deltas = [np.random.default_rng(index).standard_normal(MERGE_SIZE, np.float32) for index in range(DELTAS)]
    contributions = [
        Contribution(f"node{index}", 1.0 + index, InMemoryFragment(get_codec("F32"), [values.view(np.uint8)]).read)
        for index, values in enumerate(deltas)
    ]
    named: dict[str, Merge] = {"mean": WeightedMean(), "rda": Rda(), "median": Median()}
    for name, merge in named.items():
        yield time_operation(
            f"{name}_merge_{DELTAS}", partial(merge, contributions, layout), MERGE_SIZE, DELTAS + 1, repeat
        )


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--json", type=Path)
    parser.add_argument("--repeat", type=int, default=7)
    options = parser.parse_args()
    rows = []
    print(f"{thread_count()} threads\n{'operation':18}{'ms':>9}{'copies':>9}{'GB/s':>9}")
    for row in (*time_outer_steps(options.repeat), *time_merges(options.repeat)):
        print(f"{row.name:18}{1e3 * row.seconds:9.1f}{row.copy_ratio:9.2f}{row.gb_per_s:9.1f}", flush=True)
        rows.append(asdict(row))
    if options.json:
        options.json.write_text(
            json.dumps({"threads": thread_count(), "rows": rows}, indent=1) + "\n", encoding="utf-8"
        )


if __name__ == "__main__":
    main()
