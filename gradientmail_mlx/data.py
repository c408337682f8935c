"""How a node reads its data: the size of its batches, their order, and how much they count.

mlx-lm gets its batches from a function ``iterate_batches``, with a fixed size. To change the size, the function is
called again, which also works for a user's own. mlx-lm shuffles with NumPy's global generator, which has the same seed
on every node. So it gets another seed on each node but the first. Nodes that divide a global batch all read its
batches in one order instead, whatever their seed, and each takes its own rows.
"""

import itertools
from collections.abc import Callable, Iterator, Sized
from typing import Protocol, TypeAlias

import mlx.core as mx
import numpy as np

from gradientmail_core.plugin import BatchPart, ceil_div

Batch: TypeAlias = tuple[mx.array, ...]
"""The token ids, of shape (rows, length). mlx-lm adds the first and last trained position of each row, (rows, 2)."""

TokenCounter: TypeAlias = Callable[[Batch], int]
"""Returns the size of a batch, in tokens or samples."""


class IterateBatches(Protocol):
    """The function from which mlx-lm gets its batches. It passes all arguments by keyword."""

    def __call__(
        self,
        *,
        dataset: Sized,
        batch_size: int,
        max_seq_length: int,
        loop: bool = False,
        comm_group: mx.distributed.Group | None = None,
    ) -> Iterator[Batch]:
        """Return this process's part of batches that have ``batch_size`` rows in all; endless with ``loop``."""
        ...


def count_tokens(batch: Batch) -> int:
    """Return the number of tokens in ``batch`` without padding; with padding if the batch has no positions."""
    if len(batch) > 1 and batch[1].ndim == 2 and batch[1].shape[1] == 2:
        return int(np.asarray(batch[1])[:, 1].sum())
    return int(batch[0].size)


def name_unit(count: TokenCounter) -> str:
    """Return "tokens" if ``count`` is the default counter, and "" for a script's own, whose unit is unknown."""
    return "tokens" if count is count_tokens else ""


def rows_per_iteration(share: int, accumulation: int, ranks: int, limit: int) -> int:
    """Return the batch size of one iteration, so that a step of ``accumulation`` iterations has about ``share`` rows.

    This is a multiple of ``ranks``, rounded up but not above ``limit``, and at least one row for each rank.
    """
    rows = ceil_div(share, accumulation)
    rows_per_rank = ceil_div(rows, ranks)
    return max(min(rows_per_rank, limit // ranks), 1) * ranks


def take_own_rows(batch: Batch, part: BatchPart, pass_number: int, rank: int, ranks: int) -> Batch:
    """Return this process's rows of a ``batch`` that all nodes read. If there are too few, some are used twice.

    Args:
        batch: The batch of all nodes together.
        part: Says which of its rows are this node's.
        pass_number: The number of the pass over the data, which changes these rows.
        rank: The index of this process in its node.
        ranks: The number of processes in the node.
    """
    count = batch[0].shape[0]
    node_rows = [row for row in range(count) if part.owns(row, pass_number)] or [part.number % count]
    rows = mx.array(node_rows[rank::ranks] or [node_rows[rank % len(node_rows)]])
    return tuple(array[rows] for array in batch)


def read_common_order(read_pass: Callable[[], Iterator[Batch]], first_pass: int, skipped: int) -> Iterator[Batch]:
    """Yield endless batches in an order that is the same on all nodes.

    The order of a pass depends only on its number: the nodes may have different seeds or none, and may start anywhere.

    Args:
        read_pass: Returns the batches of one pass over the data, shuffled with NumPy's global generator.
        first_pass: The number of the pass to start in.
        skipped: How many batches of that pass to leave out.
    """
    for number in itertools.count(first_pass):
        state = np.random.get_state()
        np.random.seed(number)
        try:
            batches = read_pass()
            first = next(batches)  # mlx-lm shuffles now
        finally:
            np.random.set_state(state)
        yield from itertools.islice(itertools.chain([first], batches), skipped if number == first_pass else 0, None)


def change_order(choose_seed: Callable[[int], int]) -> None:
    """Give this node its own order of the data, by seeding NumPy's global generator, with which mlx-lm shuffles.

    A seed is drawn from that generator, so it depends on the one that the program has set. ``choose_seed`` turns it
    into this node's seed. If that is the same, the generator is left as it was.
    """
    state = np.random.get_state()
    script_seed = int(np.random.randint(2**31 - 1))
    seed = choose_seed(script_seed)
    if seed == script_seed:
        np.random.set_state(state)
    else:
        np.random.seed(seed)
