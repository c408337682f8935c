"""A compact form of the sample indices of an epoch's batches: four bytes a sample, in memory and stored."""

import json
from array import array
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from gradientmail_core.adapters.data.batch_source import Json
from gradientmail_core.errors import ConfigurationError
from gradientmail_core.protocol.step_shape import MAX_STEP_BATCHES

_WORD: Final = np.dtype("<u4")
_LIST, _NUMBER, _JSON = range(3)
"""The kinds of batches: a list of indices, one index, or JSON with anything else, such as lists of lists."""
_KINDS: Final = 4
"""The two lowest bits of a mark hold one of these kinds."""
_HEADER_WORDS: Final = 3
"""The stored form begins with the accumulation, the batches and the number of arrays. The arrays' sizes follow."""


@dataclass(frozen=True, slots=True)
class EpochOrder:
    """The batches of indices that one process's sampler has yielded in an epoch, packed into two arrays.

    Attributes:
        marks: For each batch, four times the position at which its words end, plus its kind.
        words: The contents of all batches, one after the other.
    """

    marks: NDArray[np.uint32]
    words: NDArray[np.uint32]

    @classmethod
    def of(cls, batches: Iterable[object]) -> "EpochOrder":
        """Return the order that holds ``batches``, which are the items that a sampler or batch sampler yields."""
        marks = array("I")
        words = array("I")
        for batch in batches:
            if type(batch) is not list and hasattr(batch, "tolist"):
                batch = batch.tolist()
            try:
                kind = _NUMBER if type(batch) is int else _LIST
                words.fromlist([batch] if kind == _NUMBER else batch)  # type: ignore[arg-type, list-item]  # it checks the types
            except (TypeError, OverflowError):
                kind = _JSON
                text = json.dumps(to_json(batch), separators=(",", ":")).encode()
                padding = b" " * (-len(text) % _WORD.itemsize)
                words.frombytes(text + padding)
            marks.append(_KINDS * len(words) + kind)
        return cls(np.frombuffer(marks, np.uint32), np.frombuffer(words, np.uint32))

    @classmethod
    def of_indices(cls, indices: Iterable[int], count: int, size: int) -> "EpochOrder":
        """Return the order with the first ``count`` of ``indices``, in batches of ``size``.

        The last batch may be shorter. This is quicker than :meth:`of`.
        """
        ends = np.minimum(np.arange(size, count + size, size), count)
        return cls((_KINDS * ends + _LIST).astype(np.uint32), np.fromiter(indices, np.uint32, count))

    def __len__(self) -> int:
        """Return the number of batches."""
        return len(self.marks)

    def get(self, place: int) -> object:
        """Return batch number ``place`` as the sampler gave it: usually a list of indices, or one index."""
        end, kind = divmod(int(self.marks[place]), _KINDS)
        start = int(self.marks[place - 1]) // _KINDS if place else 0
        words = self.words[start:end]
        if kind == _JSON:
            return json.loads(words.tobytes(), object_hook=lambda fields: tuple(fields["tuple"]))
        return words.item() if kind == _NUMBER else words.tolist()


class NodeOrders(NamedTuple):
    """The order of an epoch's samples, as one node has drawn it for all its processes.

    Attributes:
        accumulate: The number of batches that each order has for one step.
        batches: The number of batches that were planned for the epoch. A sampler may have yielded more or fewer.
        orders: One for each process that reads, or a single one with the batches of all.
    """

    accumulate: int
    batches: int
    orders: list[EpochOrder]


def encode_orders(accumulate: int, batches: int, orders: Sequence[EpochOrder]) -> bytes:
    """Serialize the sample orders of a node's processes for the store.

    Args:
        accumulate: The number of batches in a step.
        batches: The number of batches in the epoch.
    """
    arrays = [part for order in orders for part in (order.marks, order.words)]
    header = np.array([accumulate, min(batches, 2**32 - 1), len(arrays), *map(len, arrays)], _WORD)
    return b"".join(part.astype(_WORD, copy=False).data for part in (header, *arrays))


def decode_orders(body: bytes) -> NodeOrders:
    """Parse the result of :func:`encode_orders`. Raises :class:`ValueError` for other bytes."""
    words = np.frombuffer(body, _WORD)
    accumulate, batches, num_arrays = words[:_HEADER_WORDS].tolist()
    sizes = words[_HEADER_WORDS : _HEADER_WORDS + num_arrays]
    contents = words[_HEADER_WORDS + num_arrays :]

    has_valid_header = 0 < accumulate <= MAX_STEP_BATCHES and batches and num_arrays
    has_valid_sizes = len(sizes) == num_arrays and sizes[::2].all() and sizes.sum() == len(contents)
    if not (has_valid_header and has_valid_sizes):
        raise ValueError("its sizes don't fit")

    arrays = np.split(contents, sizes.cumsum()[:-1].tolist())
    orders = [EpochOrder(*pair) for pair in zip(arrays[::2], arrays[1::2], strict=True)]
    return NodeOrders(accumulate, batches, orders)


def to_json(index: object) -> Json:
    """Convert an index of a sampler, or nested sequences of indices, to JSON values.

    A tuple becomes ``{"tuple": [...]}``, because datasets tell a list of samples from one sample by the type.

    Raises:
        ConfigurationError: An index is neither a number, a text nor a sequence of these.
    """
    index = index.tolist() if hasattr(index, "tolist") else index
    if isinstance(index, list | tuple | range):
        items = [item if type(item) is int else to_json(item) for item in index]
        return {"tuple": items} if isinstance(index, tuple) else items
    if isinstance(index, int | float | str):
        return index
    raise ConfigurationError(
        f"The sampler yields a {type(index).__name__}, which can't be sent to the other nodes.",
        "Use numbers, texts or tuples of them as indices, or pass split_work=False.",
    )
