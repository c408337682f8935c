"""A mean over the batches of all machines is found in what a loop prints."""

import random

import pytest

from gradientmail_core.tools.compare.printed_means import find_partial_sum
from gradientmail_core.tools.compare.record import Event, Record, Runs


def make_record(name, batches_by_epoch, describe):
    draw = random.Random(name)
    events = [Event(kind="loop", rank=0)]
    output = b""
    for epoch, batches in enumerate(batches_by_epoch):
        losses = [draw.uniform(1, 2) for _ in range(batches)]
        sizes = [draw.choice([2, 8]) for _ in losses]
        for loss, size in zip(losses, sizes, strict=True):
            events.append(Event(kind="batch", rank=0, samples=[0] * size))
            events.append(Event(kind="loss", rank=0, loss=loss, printed_bytes=len(output)))
        output += f"epoch {epoch}: {describe(losses, sizes)}\n".encode()
    return Record(name, events, whole_output=output)


@pytest.mark.parametrize(
    ("describe", "is_found"),
    [
        (lambda losses, _: f"loss {sum(losses) / 10:.4f}", True),
        (lambda losses, sizes: f"{sum(a * b for a, b in zip(losses, sizes, strict=True)) / 80:.2e} in 1.5 s", True),
        (lambda losses, _: f"loss {sum(losses) / len(losses):.4f}", False),
        (lambda losses, _: f"last loss {losses[-1]:.4f}", False),
        (lambda losses, _: f"{len(losses)} batches in {0.31 * len(losses):.2f} s", False),
    ],
    ids=["by the loader", "by the dataset", "mean", "last", "time"],
)
def test_only_a_sum_with_a_fixed_divisor_is_reported(describe, is_found):
    shared = [make_record("partner", [5, 6, 4], describe), make_record("late", [4, 6], describe)]
    row = find_partial_sum(Runs(make_record("stock", [10] * 3, describe), shared))
    assert (row is not None) == is_found
