"""Measures each part of a default round with two nodes, on the shapes of real models.

    GRADIENTMAIL_THREADS=1 python benchmarks/round_arithmetic.py [--model minilm] [--json FILE] [--repeat 3]

Times are CPU time, the best of the repeats. ``copies`` is the time divided by that of a memory copy of as many fp32
values. ``MB`` is the most memory that a part needs besides its inputs and results, on all threads together.
"""

import argparse
import hashlib
import json
import math
import time
import tracemalloc
from collections.abc import Callable, Iterator
from dataclasses import asdict, dataclass
from itertools import accumulate
from pathlib import Path

import numpy as np

from gradientmail_core.algorithms.diloco import DiLoCo
from gradientmail_core.algorithms.merge import Contribution
from gradientmail_core.algorithms.outer_optimizers import CommittedState, MeasuredMerge
from gradientmail_core.algorithms.reduction import piece_squares
from gradientmail_core.diloco.versions import apply_change, digest_parameters
from gradientmail_core.tensors.codecs import get_codec
from gradientmail_core.tensors.encoded_fragment import InMemoryFragment, encode_fragment
from gradientmail_core.tensors.kernels import is_finite, subtract, thread_count
from gradientmail_core.tensors.schema import FragmentLayout, Piece

Shapes = list[tuple[int, ...]]


def list_shapes(words: int, width: int, hidden: int, layers: int) -> Shapes:
    """The tensors of a BERT."""
    layer: Shapes = [(width, width), (width,)] * 4 + [(hidden, width), (hidden,), (width, hidden)] + [(width,)] * 5
    return [(words, width), (512, width), *layer * layers]


MODELS = {
    "minilm": list_shapes(30522, 384, 1536, 6),
    "bert-base": list_shapes(30522, 768, 3072, 12),
    "bert-large-17": list_shapes(30522, 1024, 4096, 17),  # 17 of its 24 layers
}


@dataclass(frozen=True)
class Row:
    """The results of one part of a round."""

    name: str
    ns_per_parameter: float
    copy_ratio: float
    megabytes: float


def list_parts(layout: FragmentLayout) -> Iterator[tuple[str, Callable[[], object]]]:
    """Yield what one node computes in a round that it aggregates."""
    settings = DiLoCo().for_size(layout.size)
    wire, commit, state, master = map(
        get_codec, (settings.delta_codec, str(settings.commit_codec), settings.momentum_dtype, settings.master_dtype)
    )
    noise = np.random.default_rng(0).standard_normal(2**20 + 7, np.float32)
    parameters, delta, earlier, stepped, momentum = (np.resize(np.roll(noise, n), layout.size) for n in range(5))
    deltas = [encode_fragment(wire, values) for values in (delta, earlier)]
    change, stored = encode_fragment(commit, delta), encode_fragment(state, earlier)
    shares = [Contribution(str(n), 1.0, each.read, piece_squares(each.read, layout)) for n, each in enumerate(deltas)]
    outer = settings.outer.for_round(5, merge=MeasuredMerge(layout, 1.5))

    def digest_payloads(*payloads: InMemoryFragment) -> list[bytes]:
        return [hashlib.sha256(part.data).digest() for payload in payloads for part in payload.parts]

    def round_state() -> None:
        state.encode(momentum, stored.parts)
        stored.read(0, layout.size, momentum)

    def round_change() -> None:
        subtract(stepped, parameters, stepped)
        commit.encode(stepped, change.parts)
        apply_change(parameters, change, master, stepped)

    yield "encode delta", lambda: wire.encode(delta, deltas[0].parts)
    yield "check 2 deltas", lambda: [piece_squares(each.read, layout) for each in deltas]
    yield "merge 2 deltas", lambda: settings.merge(shares, layout, delta)
    yield "outer step", lambda: outer.step(parameters, delta, (earlier,), 2, 2, CommittedState(stepped, (momentum,)))
    yield "round state", round_state
    yield "round change", round_change
    yield "check results", lambda: is_finite(stepped) and is_finite(momentum)
    yield "digests", lambda: (digest_payloads(*deltas, change, stored), digest_parameters(stepped, master))


def measure(shapes: Shapes, repeat: int) -> Iterator[Row]:
    """Measure all parts for a model that is one fragment."""
    offsets = accumulate(map(math.prod, shapes), initial=0)
    layout = FragmentLayout(0, tuple(map(Piece, map(str, range(len(shapes))), shapes, offsets)))
    source, target = np.ones((2, layout.size), np.float32)
    for name, work in list_parts(layout):
        tracemalloc.start()
        work()
        _, peak = tracemalloc.get_traced_memory()
        tracemalloc.stop()
        pairs = [(_seconds(lambda: np.copyto(target, source)), _seconds(work)) for _ in range(repeat)]
        copy, seconds = (min(times) for times in zip(*pairs, strict=True))
        yield Row(name, 1e9 * seconds / layout.size, seconds / copy, peak / 1e6)


def _seconds(work: Callable[[], object]) -> float:
    start = time.process_time()
    work()
    return time.process_time() - start


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--model", choices=MODELS, default="minilm")
    parser.add_argument("--json", type=Path)
    parser.add_argument("--repeat", type=int, default=3)
    options = parser.parse_args()
    parameters, rows = sum(map(math.prod, MODELS[options.model])), []
    print(f"{parameters:,} parameters, {thread_count()} threads\n{'part':16}{'ns':>8}{'copies':>8}{'MB':>8}")
    for row in measure(MODELS[options.model], options.repeat):
        print(f"{row.name:16}{row.ns_per_parameter:8.2f}{row.copy_ratio:8.1f}{row.megabytes:8.1f}", flush=True)
        rows.append(row)
    print(f"{'all':16}{sum(row.ns_per_parameter for row in rows):8.2f}{sum(row.copy_ratio for row in rows):8.1f}")
    if options.json:
        figures = {"parameters": parameters, "threads": thread_count(), "rows": list(map(asdict, rows))}
        options.json.write_text(json.dumps(figures, indent=1) + "\n", encoding="utf-8")


if __name__ == "__main__":
    main()
