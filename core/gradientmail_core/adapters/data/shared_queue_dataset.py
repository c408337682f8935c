"""A dataset whose samples are divided among all nodes of a run.

By default, each node reads the whole dataset in its own random order. With :class:`SharedQueueDataset`, each sample is
trained on by only one node in each pass over the data. Nodes claim blocks of samples through the mailbox, so faster
nodes train on more of them. If a node goes down, others claim its unfinished blocks.

Special cases (Separate steps):

* A queue's block should last a few minutes. A crashed node's finished blocks aren't repeated, even if they weren't
  merged.
* With a queue or ``epoch="samples"``, an epoch's length is unknown. So ``val_check_interval`` and
  ``limit_train_batches`` must be integers or 1.0, and schedules need ``max_steps``.
"""

import zlib
from collections.abc import Callable, Iterator, Sequence
from typing import Final, Protocol, TypeAlias, TypeVar, cast

import numpy as np
from torch.utils.data import BatchSampler, DataLoader, Dataset, RandomSampler, SequentialSampler
from torch.utils.data.distributed import DistributedSampler

from gradientmail_core.adapters.data.torch_elastic_batches import BatchSizeFn
from gradientmail_core.adapters.data.torch_loader_copies import with_batches
from gradientmail_core.errors import ConfigurationError
from gradientmail_core.utils.arithmetic import ceil_div
from gradientmail_core.utils.limits import check_limit

T = TypeVar("T")
T_co = TypeVar("T_co", covariant=True)
DrawFn: TypeAlias = Callable[[int], list[int]]
"""Returns the next samples of a process, up to the given number; none after the end of the pass."""

DEFAULT_BLOCKS: Final = 100
"""The default number of blocks in a pass."""
SMALLEST_BLOCK: Final = 8
"""The smallest default size of a block."""


class MapStyleData(Protocol[T_co]):
    """A dataset with a length and numbered samples, such as a list of files."""

    def __len__(self) -> int: ...

    def __getitem__(self, index: int, /) -> T_co: ...


class SharedQueueDataset(Dataset[T]):
    """Divides the samples of ``dataset`` among the nodes of a run::

        DataLoader(SharedQueueDataset(data), batch_size=32, shuffle=True, num_workers=4)

    * ``dataset``: must have a length and be the same on every node.
    * ``block``: number of samples that a node claims at once; a few minutes of training are a good size. The default is
      a hundredth of the data.
    * ``name``: distinguishes several such datasets in one run.

    All three must be the same on every node. Without a run, this behaves like ``dataset``.
    """

    def __init__(self, dataset: Dataset[T] | MapStyleData[T], *, block: int | None = None, name: str = "data") -> None:
        if not hasattr(dataset, "__len__") or not hasattr(dataset, "__getitem__"):
            raise ConfigurationError(
                f"A {type(dataset).__name__} can't be divided among nodes, because its samples are not numbered.",
                "Use a dataset with a length and an index, such as a list of files.",
            )
        numbered = cast("MapStyleData[T]", dataset)
        if len(numbered) < 1:
            raise ConfigurationError("The dataset is empty.", "Use a dataset with at least one sample.")
        if isinstance(block, int) and block < 1:
            raise ConfigurationError(f"block={block} is too small.", "Use 1 or more.")
        block = None if block is None else check_limit("block", block)
        self.dataset = numbered
        self.name = name
        self.block = block or max(SMALLEST_BLOCK, ceil_div(len(numbered), DEFAULT_BLOCKS))
        self._orders: dict[int, np.ndarray[tuple[int, ...], np.dtype[np.int64]]] = {}

    def __len__(self) -> int:
        return len(self.dataset)

    def __getitem__(self, index: int) -> T:
        return self.dataset[index]

    def __getitems__(self, indices: list[int]) -> list[T]:
        """Return several samples, which some datasets can read faster at once."""
        read_many = getattr(self.dataset, "__getitems__", None)
        return cast("list[T]", read_many(indices)) if read_many else [self.dataset[index] for index in indices]

    def __getstate__(self) -> dict[str, object]:
        """Return the state for pickling, without the cached order of the samples."""
        return {**vars(self), "_orders": {}}

    def order(self, number: int, *, shuffled: bool) -> "np.ndarray[tuple[int, ...], np.dtype[np.int64]]":
        """Return the indices of all samples in the order of pass ``number``. It is the same on every node."""
        if not shuffled:
            return np.arange(len(self))
        if number not in self._orders:
            seed = zlib.crc32(f"{self.name}-{number}".encode())
            # numpy guarantees that the sequence of RandomState never changes between versions.
            self._orders = {number: np.random.RandomState(seed).permutation(len(self))}
        return self._orders[number]


def is_shuffled(loader: DataLoader[T]) -> bool:
    """Return True if ``loader`` shuffles. Raises :class:`ConfigurationError` if it uses a custom sampler."""
    batches = loader.batch_sampler
    sampler: object = getattr(batches, "sampler", None)
    match sampler if type(batches) is BatchSampler else None:
        case RandomSampler(replacement=False):
            return True
        case SequentialSampler():
            return False
        case DistributedSampler(shuffle=shuffled):
            return bool(shuffled)
        case _:
            name = type(sampler or batches or loader.sampler).__name__
            raise ConfigurationError(
                f"The loader of a SharedQueueDataset can't have a {name}, because the queue chooses the samples.",
                "Use only batch_size and shuffle for this DataLoader.",
            )


def with_shared_samples(
    loader: DataLoader[T], draw: DrawFn, begin: Callable[[], bool], share: BatchSizeFn | None
) -> DataLoader[T]:
    """Return a copy of ``loader`` that takes the indices of its batches from a queue that the nodes share.

    Args:
        draw: Returns the indices of the next batch, given its size; none at the end of the pass.
        begin: Starts a pass. It returns False while no run is joined; until then, the loader's own batches are used.
        share: Returns the size of the next batch. With None, that is the loader's batch size.
    """
    return with_batches(loader, _SharedBatchSampler(cast(BatchSampler, loader.batch_sampler), draw, begin, share))


class _SharedBatchSampler:
    """A batch sampler that gets its samples from the shared queue."""

    drop_last = False

    def __init__(
        self, original: BatchSampler, draw: DrawFn, begin: Callable[[], bool], share: BatchSizeFn | None
    ) -> None:
        self.sampler = original.sampler
        self._original_batches = original
        self._draw = draw
        self._begin_pass = begin
        self._batch_size_fn = share or (lambda: original.batch_size)

    @property
    def batch_size(self) -> int:
        """The size of the next batch."""
        return max(1, self._batch_size_fn())

    def __len__(self) -> int:
        """Raise :class:`TypeError`, because the number of batches depends on the other nodes."""
        raise TypeError("The number of batches from a shared queue is not known in advance.")

    def __iter__(self) -> Iterator[list[int]]:
        """Yield the loader's own batches until a run is joined, and then the queue's until the pass ends."""
        batches = iter(self._original_batches)
        while not self._begin_pass():
            batch = next(batches, None)
            if batch is None:
                return
            yield batch
        while batch := self._draw(self.batch_size):
            yield batch


def slice_for_process(drawn: Sequence[int], part: int, parts: int) -> list[int]:
    """Return the slice of the ``drawn`` sample indices for process number ``part`` of ``parts``.

    Each process gets at least one index, if necessary a repeated one, unless ``drawn`` is empty.
    """
    if not drawn:
        return []
    start = part * len(drawn) // parts
    end = (part + 1) * len(drawn) // parts
    return list(drawn[start:end]) or [drawn[part % len(drawn)]]
