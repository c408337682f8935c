"""Measures each part of a round with two nodes and two bits each way, on the shapes of real models.

    GRADIENTMAIL_THREADS=1 python benchmarks/round_arithmetic.py [--model minilm] [--no-embedding] [--secret]

Times are CPU time, the best of the repeats. ``copies`` is the time divided by that of a memory copy of as many fp32
values. ``MB`` is the most memory that a part needs besides its inputs and results, on all threads together.
"""

import argparse
import json
import math
import os
import subprocess
import time
import tracemalloc
from collections.abc import Callable, Iterator
from dataclasses import asdict, dataclass, replace
from functools import partial
from itertools import accumulate
from pathlib import Path

import numpy as np

from gradientmail_core.algorithms.diloco import DiLoCo
from gradientmail_core.algorithms.merge import Contribution
from gradientmail_core.algorithms.outer_optimizers import CommittedState, MeasuredMerge
from gradientmail_core.algorithms.reduction import sum_encoded_squares
from gradientmail_core.node.learner.aligner import subtract_like_model, subtract_part
from gradientmail_core.node.rounds.commit_reader import apply_change
from gradientmail_core.tensors.changes import encode_change
from gradientmail_core.tensors.codecs import F32, Codec, get_codec
from gradientmail_core.tensors.encoded_fragment import InMemoryFragment, encode_fragment
from gradientmail_core.tensors.error_feedback import FeedbackEncoder, Residual, allocate_residual
from gradientmail_core.tensors.kernels import add, checksum, thread_count
from gradientmail_core.tensors.payload import Payload, digest_data
from gradientmail_core.tensors.schema import FragmentLayout, Piece

Shapes = list[tuple[int, ...]]

WORDS = 30522
"""The rows of BERT's word embedding."""
FOLLOWER = "load change"
"""The name of the only part of a round that the aggregator skips, because it has the new parameters already."""


def list_shapes(words: int, width: int, hidden: int, layers: int) -> Shapes:
    """The tensors of a BERT."""
    layer: Shapes = [(width, width), (width,)] * 4 + [(hidden, width), (hidden,), (width, hidden)] + [(width,)] * 5
    return [(words, width), (512, width), *layer * layers]


def list_adapter_shapes(linear_layers: list[tuple[int, int]]) -> Shapes:
    """Return the tensor shapes of LoRA adapters of rank 16, for linear layers given as (inputs, outputs)."""
    return [shape for inputs, outputs in linear_layers for shape in ((16, inputs), (outputs, 16))]


MODELS = {
    "minilm": list_shapes(WORDS, 384, 1536, 6),
    "bert-base": list_shapes(WORDS, 768, 3072, 12),
    "bert-large-17": list_shapes(WORDS, 1024, 4096, 17),  # 17 of its 24 layers
    "lora": list_adapter_shapes([(576, 576), (576, 192), (576, 1536)] * 2 + [(1536, 576)]) * 30,  # of SmolLM2-135M
}


@dataclass(frozen=True)
class Row:
    """The results of one part of a round."""

    name: str
    ns_per_parameter: float
    copy_ratio: float
    megabytes: float


def list_parts(
    layout: FragmentLayout, codec: Codec, has_secret: bool = False
) -> Iterator[tuple[str, Callable[[], object]]]:
    """Yield the name and a function for each part of a round.

    The parts of the node that aggregates come first. The last part is how the other node loads the commit.
    """
    settings = DiLoCo().for_size(layout.size)
    noise = np.random.default_rng(0).standard_normal(2**20 + 7, np.float32)
    parameters, delta, earlier, stepped, momentum = (np.resize(np.roll(noise, n), layout.size) for n in range(5))
    deltas = [encode_fragment(codec, values) for values in (delta, earlier)]
    shares = [
        Contribution(str(n), 1.0, encoded.read, sum_encoded_squares(encoded, layout), encoded)
        for n, encoded in enumerate(deltas)
    ]
    outer = settings.outer.for_round(5, merge=MeasuredMerge(layout, 1.5))
    residual = allocate_residual(layout.size, "BF16")
    FeedbackEncoder(codec, Residual(), residual).encode(layout.size, partial(subtract_part, delta, earlier, ()))

    def encode_delta() -> InMemoryFragment:
        encoder = FeedbackEncoder(codec, residual, allocate_residual(layout.size, "BF16"))
        return encoder.encode(layout.size, partial(subtract_part, parameters, earlier, ()), (parameters, earlier))

    data = np.concatenate(deltas[0].parts).data
    received = Payload({}, (), np.concatenate(deltas[1].parts).data)
    recorded_digest = digest_data(received.data, is_checksum=not has_secret)

    def compute_digests() -> None:
        assert received.has_digest(recorded_digest)
        for _ in ("own snapshot", "change"):
            digest_data(data, is_checksum=not has_secret)
        checksum(stepped)

    def update_model() -> None:
        subtract_like_model(parameters, stepped, (), out=stepped)
        add(momentum, stepped, momentum)

    yield "encode delta", encode_delta
    yield "check 2 deltas", lambda: [sum_encoded_squares(encoded, layout) for encoded in deltas]
    yield "merge 2 deltas", lambda: settings.merge(shares, layout, delta)
    yield "outer step", lambda: outer.step(parameters, delta, (earlier,), 2, 2, CommittedState(stepped, (momentum,)))
    yield "encode change", lambda: encode_change(codec, parameters, stepped, residual)
    yield "digests", compute_digests
    yield "update model", update_model
    yield FOLLOWER, lambda: checksum(apply_change(parameters, deltas[0], F32(), stepped))


def measure(shapes: Shapes, repeat: int, codec: Codec, has_secret: bool = False) -> Iterator[Row]:
    """Measure all parts for a model that is one fragment."""
    offsets = accumulate(map(math.prod, shapes), initial=0)
    pieces = map(Piece, map(str, range(len(shapes))), shapes, offsets)
    layout = FragmentLayout(
        0, tuple(replace(piece, role="embedding") if piece.shape[0] == WORDS else piece for piece in pieces)
    )
    source, target = np.ones((2, layout.size), np.float32)
    for name, work in list_parts(layout, codec, has_secret):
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


def measure_peer(python: str, shapes: Shapes, repeat: int) -> list[Row]:
    """Measure the peer's round in a process of its own. Its memory isn't measured."""
    command = [python, str(Path(__file__).with_name("peers") / "gradientmail_002_round.py"), str(repeat)]
    environment = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}
    done = subprocess.run(
        command, input=json.dumps(shapes), stdout=subprocess.PIPE, text=True, env=environment, check=True
    )
    size = sum(map(math.prod, shapes))
    return [Row(name, 1e9 * seconds / size, seconds / copy, 0.0) for name, seconds, copy in json.loads(done.stdout)]


def _print_sum(name: str, rows: list[Row]) -> None:
    print(f"{name:16}{sum(row.ns_per_parameter for row in rows):8.2f}{sum(row.copy_ratio for row in rows):8.1f}")


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--model", choices=MODELS, default="minilm")
    parser.add_argument("--no-embedding", action="store_true", help="leave out the word embedding")
    parser.add_argument("--codec", type=get_codec, default="INT2", help="of deltas and changes")
    parser.add_argument("--secret", action="store_true", help="digests as in a run with a secret, or outside a job")
    parser.add_argument("--peer", help="path of a Python in whose environment gradientmail 0.0.2 is installed")
    parser.add_argument("--json", type=Path)
    parser.add_argument("--repeat", type=int, default=3)
    options = parser.parse_args()
    shapes = [shape for shape in MODELS[options.model] if not (options.no_embedding and shape[0] == WORDS)]
    parameters = sum(map(math.prod, shapes))
    rows = []
    print(f"{parameters:,} parameters, {thread_count()} threads\n{'part':16}{'ns':>8}{'copies':>8}{'MB':>8}")
    for row in measure(shapes, options.repeat, options.codec, options.secret):
        print(f"{row.name:16}{row.ns_per_parameter:8.2f}{row.copy_ratio:8.1f}{row.megabytes:8.1f}", flush=True)
        rows.append(row)
    _print_sum("aggregator", [row for row in rows if row.name != FOLLOWER])
    peer = measure_peer(options.peer, shapes, options.repeat) if options.peer else []
    if peer:
        print("gradientmail 0.0.2, with four bits each way, without digests and the model's update")
        for row in peer:
            _print_sum(row.name, [row])
        _print_sum("aggregator", peer)
    if options.json:
        figures = {"parameters": parameters, "threads": thread_count(), "rows": list(map(asdict, rows))}
        figures["peer"] = list(map(asdict, peer))
        options.json.write_text(json.dumps(figures, indent=1) + "\n", encoding="utf-8")


if __name__ == "__main__":
    main()
