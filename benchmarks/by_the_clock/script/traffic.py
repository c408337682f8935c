"""Counts what a peer sends, so that a sleeping job can send as much without the arithmetic of a GPU."""

import math
from collections.abc import Iterable, Sequence
from typing import Final

from benchmarks.by_the_clock.script.methods import Method

LEAST_COMPRESSION: Final = 2
"""PowerSGD sends a tensor whole unless it shrinks by more than this factor. That is PyTorch's default."""


def count_words(method: Method, shapes: Iterable[Sequence[int]]) -> int:
    """Return the words of four bytes that a peer all-reduces to average tensors of these shapes once."""
    if method.kind == "powersgd":
        return sum(_count_factors(shape, method.rank) for shape in shapes)
    # On a GPU, torchft's should_quantize sends eight bits. It needs Triton, so the real fine-tune runs without it.
    values_in_word = {"fp16": 2, "diloco": 4}.get(method.kind, 1)
    return math.ceil(sum(map(math.prod, shapes)) / values_in_word)


def _count_factors(shape: Sequence[int], rank: int) -> int:
    rows = shape[0]
    columns = math.prod(shape[1:])
    factors = (rows + columns) * min(rows, columns, rank)
    return factors if LEAST_COMPRESSION * factors < rows * columns else rows * columns
