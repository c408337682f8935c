"""Measures what a merge adds to the training thread, compared with copying the fragment out of the model and back.

    python benchmarks/merge_overhead.py [--millions 16] [--rounds 60] [--json FILE]

A merge copies a fragment's parameters when its snapshot is taken, and changes them when the commit arrives. Only what
happens on the training thread is measured: the engine's threads have prepared the change before. The model trains in
between. The copies are the least that a merge needs: one out of the model in its own format, and one of the fp32 commit
into it. All figures are ratios, because both take turns.
"""

import argparse
import json
import statistics
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

import numpy as np
import torch

from gradientmail_core.adapters.torch.model import TorchModel
from gradientmail_core.algorithms.alignment import Carry
from gradientmail_core.algorithms.partition import ByBytes
from gradientmail_core.node.learner.aligner import Aligner, AlignmentPolicy
from gradientmail_core.tensors.model import FlatArray
from gradientmail_core.tensors.model_formats import read_fragment
from gradientmail_core.utils import large_arrays

SIDE = 1024
WARM_UP = 3


def time_call(work: Callable[[], object]) -> float:
    """Return how many seconds of a core a call takes. Other programs on the machine have little influence on that."""
    started = time.thread_time()
    work()
    return time.thread_time() - started


def train(parameters: list[torch.Tensor]) -> None:
    """Change all parameters a little."""
    for parameter in parameters:
        parameter.mul_(0.99)


def measure(dtype: torch.dtype, millions: int, rounds: int) -> dict[str, float]:
    """Return the median and the largest ratio of a merge's time to that of the copies."""
    layers = (torch.nn.Linear(SIDE, SIDE, bias=False, dtype=dtype) for _ in range(round(millions * 1e6 / SIDE**2)))
    module = torch.nn.Sequential(*layers)
    model = TorchModel(module)
    parameters = [parameter.detach() for parameter in module.parameters()]
    copies = [torch.zeros_like(parameter) for parameter in parameters]
    (layout,) = ByBytes().layouts(model.schema, 1)
    commits = [large_arrays.copy(np.zeros(layout.size, np.float32)) for _ in range(2)]
    aligner = Aligner(model, layout, commits[0], AlignmentPolicy(Carry()))
    memory = large_arrays.ArrayPool(in_files=False)

    def copy(commit: FlatArray) -> None:
        for parameter, other in zip(parameters, copies, strict=True):
            other.copy_(parameter)
        for parameter, committed in zip(parameters, torch.from_numpy(commit).view(-1, SIDE, SIDE), strict=True):
            parameter.copy_(committed)

    def publish(version: int) -> None:
        values = memory.empty(layout.size, aligner.snapshot_dtype)
        read_fragment(model, layout, values)
        aligner.record_snapshot(values, version)

    copying = []
    merging = []
    for version in range(WARM_UP + rounds):
        commit = commits[version % 2]
        commit.fill(np.float32(1 + version % 7 / 100))  # it has just been downloaded
        copying.append(time_call(lambda source=commit: copy(source)))  # type: ignore[misc]  # a default binds it
        publishing = time_call(lambda number=version: publish(number))  # type: ignore[misc]
        train(parameters)
        change = aligner.prepare_change(commit, merged=True)
        apply = partial(aligner.apply_commit, commit, merged=True, cosine=None, change=change)
        merging.append(publishing + time_call(apply))
        del change, apply
    median_copy = statistics.median(copying[WARM_UP:])
    # Rounds next to each other are compared, because other programs slow down the machine's memory.
    ratios = [merge / plain for merge, plain in zip(merging, copying, strict=True)]
    return {
        "median_ratio": statistics.median(ratios[WARM_UP:]),
        "worst_ratio": max(merging[WARM_UP:]) / median_copy,
        "copy_ms": 1000 * median_copy,
    }


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--millions", type=int, default=16, help="parameters of the fragment, in millions")
    parser.add_argument("--rounds", type=int, default=60)
    parser.add_argument("--json", type=Path)
    options = parser.parse_args()
    torch.set_num_threads(1)
    figures = {
        str(dtype).rpartition(".")[2]: measure(dtype, options.millions, options.rounds)
        for dtype in (torch.float32, torch.bfloat16)
    }
    print(json.dumps(figures, indent=1))
    if options.json is not None:
        options.json.write_text(json.dumps({"millions": options.millions, **figures}, indent=1) + "\n")


if __name__ == "__main__":
    main()
