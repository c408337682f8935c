"""Which samples of a global batch each node trains on.

All nodes read one order of the data. Its places are dealt to the nodes like cards, to each as many as it has samples in
the global batch. So no two nodes train on the same sample, however far one is ahead of the other.
"""

import functools
from collections.abc import Mapping
from dataclasses import dataclass
from fractions import Fraction
from typing import NamedTuple


class BatchPart(NamedTuple):
    """A node's part of the global batch: the ``sizes`` of all parts, and the ``number`` of its own."""

    sizes: tuple[int, ...]
    number: int

    @property
    def size(self) -> int:
        """The node's samples in each step."""
        return self.sizes[self.number]

    @property
    def is_whole(self) -> bool:
        """Whether the node trains alone."""
        return len(self.sizes) == 1

    def owns(self, place: int, pass_number: int) -> bool:
        """Whether the node trains on the sample at ``place`` in a pass over the data.

        The deal moves on with each pass, so that a node also gets other samples if the data isn't shuffled.
        """
        owners = _deal(self.sizes)
        return owners[(place + pass_number) % len(owners)] == self.number

    def size_of_batch(self, batch: int, pieces: int) -> int:
        """Return the size of the batch with this number, if the part of each step is cut into so many ``pieces``.

        The sizes take turns if they don't come out even: a node that always rounded up would run ahead in the data.
        """
        if self.is_whole:
            return -(-self.size // pieces)
        return max((batch + 1) * self.size // pieces - batch * self.size // pieces, 1)


@functools.lru_cache(maxsize=8)
def _deal(sizes: tuple[int, ...]) -> tuple[int, ...]:
    """Return the owner of each place in a global batch. The places of each owner are evenly spread."""
    turns = ((Fraction(2 * turn + 1, size), owner) for owner, size in enumerate(sizes) for turn in range(size))
    return tuple(owner for _, owner in sorted(turns))


@dataclass(frozen=True, slots=True)
class Division:
    """The samples of each node, from a step of the run on."""

    first_step: int
    shares: Mapping[str, int]

    def part_of(self, node: str) -> BatchPart:
        """Return the part of ``node``."""
        nodes = sorted(self.shares)
        return BatchPart(tuple(self.shares[name] for name in nodes), nodes.index(node))


def advance_divisions(divisions: tuple[Division, ...], newest: Division, step: int) -> tuple[Division, ...]:
    """Return the division that holds at a node's ``step``, followed by those that it has not reached yet.

    A node that is behind keeps the old division up to the step of the change, because the others have trained their old
    parts of those steps.
    """
    if not divisions or divisions[-1].shares != newest.shares:
        divisions = (*divisions, newest)
    reached = max((number for number, division in enumerate(divisions) if division.first_step <= step), default=0)
    return divisions[reached:]
