"""Finds a loop that adds up its own losses, and divides them by the batches or samples of all machines."""

import math
import re
from bisect import bisect_right
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from decimal import Decimal
from typing import Final

from gradientmail_core.tools.compare.record import Record, Runs
from gradientmail_core.tools.compare.row import Row

NUMBER: Final = re.compile(r"\d+(?:\.\d+)?(?:e[-+]\d+)?")
TOLERANCE: Final = 0.01
"""The relative error of a printed number, by rounding. Times grow with the batches too, but not this exactly."""
LEAST_BATCHES: Final = 4
"""A line that comes more often shows single losses."""
PARTIAL_SHARE: Final = 0.75
"""With this share of the stock run's batches or less, a sum can't be taken for a mean."""


@dataclass(frozen=True, slots=True)
class Printed:
    """A number in a machine's output, with the losses that it has trained since it last printed such a line.

    Attributes:
        batches: The number of those losses.
        sums: Their plain sum, and their sum weighted by each batch's samples.
    """

    machine: str
    text: str
    line: str
    batches: int
    sums: tuple[float, float]


def find_partial_sum(runs: Runs) -> Row | None:
    """Detect a printed number that is one fixed multiple of a loop's own summed losses, however few batches it had.

    Returns:
        A row that differs, or None if there is no such number.
    """
    if not runs.stock.find("loop"):
        return None
    shared = [_list_printed(record) for record in runs.shared]
    for place, expected in _list_printed(runs.stock).items():
        batches = max(number.batches for number in expected)
        seen = [number for printed in shared for number in printed.get(place, ())]
        partial = [number for number in seen if number.batches <= PARTIAL_SHARE * batches]
        if batches >= LEAST_BATCHES and len(seen) > 1 and partial and _is_sum([*expected, *seen]):
            example = partial[0]
            return Row("printed means", "of all batches", "too low").reject(
                f"'{example.machine}' prints \"{example.line}\". That {example.text} is a sum over its own "
                f"{example.batches} batches, but the stock run's is over {batches}.",
                "Put the forward and backward pass under `if loader.is_mine:`, and add up the loss outside of that.",
            )
    return None


def _is_sum(numbers: Sequence[Printed]) -> bool:
    """Return whether all numbers are the same multiple of their plain sums, or of their weighted ones."""
    for sums in zip(*(number.sums for number in numbers), strict=True):
        if all(0 < abs(total) < math.inf for total in sums):
            factors = [float(number.text) / abs(total) for number, total in zip(numbers, sums, strict=True)]
            if max(factors) <= (1 + 2 * TOLERANCE) * min(factors):
                return True
    return False


def _list_printed(record: Record) -> dict[tuple[str, int], list[Printed]]:
    """Return the precise numbers that a machine has printed after training, by their line's words and their place."""
    offsets = []
    losses = []
    samples = 1
    for event in record.events:
        if event.kind == "batch" and not event.rank:
            samples = len(event.samples)
        elif event.kind == "loss" and not event.rank:
            offsets.append(event.printed_bytes)
            losses.append((event.loss, event.loss * samples))

    printed = defaultdict(list)
    counted: dict[str, int] = {}
    for match in re.finditer(rb"[^\r\n]+", record.whole_output):
        line = " ".join(match[0].decode(errors="replace").split())
        words = NUMBER.sub("#", line)
        count = bisect_right(offsets, match.end())
        own = losses[counted.get(words, 0) : count]
        counted[words] = count
        sums = (sum(plain for plain, _ in own), sum(weighted for _, weighted in own))
        for place, text in enumerate(NUMBER.findall(line)):
            if own and _is_precise(text):
                printed[words, place].append(Printed(record.name, text, line, len(own), sums))
    return printed


def _is_precise(text: str) -> bool:
    """Return whether a number has a fraction, and so many digits that its rounding is within ``TOLERANCE``."""
    if "." not in text:
        return False
    digits = int("".join(map(str, Decimal(text).as_tuple().digits)))
    return digits * TOLERANCE >= 0.5
