"""Loaders whose batch size follows the node's share of ``global_batch_size``.

That share changes when nodes come and go, even within an epoch. But trainers need to know the number of batches in an
epoch before it starts. So :class:`ElasticBatchSampler` keeps that number constant. If an epoch ends in the middle of
the data, the next one continues there, so no sample is skipped or repeated. The nodes then read one common order, and
each takes its own samples from it (:class:`CommonOrder`).

Special cases (Separate steps):

* Set ``global_batch_size`` to your batch size times accumulation times processes, and give all nodes the same data and
  seed. Samples are repeated or missed while nodes come and go, or if ``max_batch_size`` is too small. mlx-lm needs the
  same accumulation on all nodes.
* With streams, batch samplers, several loaders or your own loop, each node reads by itself. Batch samplers and several
  loaders keep their batch size.
"""

import base64
import itertools
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sized
from dataclasses import dataclass
from typing import TypeAlias, TypeVar, cast

import torch
from torch.utils.data import BatchSampler, DataLoader, IterableDataset

from gradientmail_core.adapters.data.torch_loader_copies import with_batches, with_parts
from gradientmail_core.algorithms.global_batch import BatchPart
from gradientmail_core.errors import ConfigurationError

T = TypeVar("T")
BatchSizeFn: TypeAlias = Callable[[], int]
"""Returns the size of the next batch of a process. It is called once for each batch."""


@dataclass(frozen=True, slots=True)
class _Pass:
    """The start of one pass over the data.

    Attributes:
        number: The number of the pass, from 0.
        start: How many indices were drawn before it.
        order: The state of the sampler's generator at its start, in base64; None without a generator.
    """

    number: int
    start: int
    order: str | None


@dataclass(frozen=True, slots=True)
class CommonOrder:
    """Tells a node which samples to take from an order that all nodes read.

    Attributes:
        part: Returns the node's part of the global batch, or None while that isn't known.
        accumulated: Returns the number of batches in a step.
        largest: The largest batch size for one process; None for no limit.
    """

    part: Callable[[], BatchPart | None]
    accumulated: Callable[[], int]
    largest: int | None = None


class ElasticBatchSampler:
    """A batch sampler whose batch size can change at any time.

    Call :meth:`mark_trained` after each batch. Batches that workers prefetched but that were not trained on are
    returned again by the next iteration. A batch may contain the end of one pass over the data and the start of the
    next. Iterating raises :class:`ConfigurationError` if the sampler yields nothing.

    Args:
        sampler: Yields the indices of one pass. Its ``set_epoch``, if it has one, is called before each pass.
        share: Returns the size of the next batch.
        batches: The number of batches in an epoch; None for an endless one.
        rank: The number of this process in the node.
        world: The number of processes in the node. Each gets its part of every batch. Not needed if the sampler already
            divides the data, as ``DistributedSampler`` does.
        one_pass: An epoch is one pass over the data, whatever its number of batches. Can't be used with several
            processes.
        drop_last: With ``one_pass``, skip the last batch if it is smaller than the others.
    """

    def __init__(
        self,
        sampler: Iterable[int],
        share: BatchSizeFn,
        *,
        batches: int | None = None,
        rank: int = 0,
        world: int = 1,
        one_pass: bool = False,
        drop_last: bool = False,
    ) -> None:
        self.sampler = sampler
        self._common: CommonOrder | None = None
        self.drop_last = drop_last and one_pass
        self._one_pass = one_pass
        self._batch_size_fn = share
        self._batches = batches
        self._rank = rank
        self._world = world
        self._iteration = 0
        """Identifies the newest iterator. Older ones end when they see another number here."""
        self._reset(0)

    def _reset(self, number: int) -> None:
        """Forget the position in the data. The next index comes from the start of pass ``number``."""
        self._items: Iterator[int] = iter(())
        self._passes: list[_Pass] = []
        """The passes from the one that is being trained to the one that is being drawn."""
        self._next_pass = number
        self._drawn_count = 0
        self._trained_count = 0
        self._items_to_repeat: deque[int] = deque()
        self._untrained_batches: deque[list[int]] = deque()
        """The indices that each yielded batch has used up, including those of other processes and nodes."""

    @property
    def batch_size(self) -> int:
        """The size of the next batch."""
        return max(1, self._batch_size_fn())

    def __len__(self) -> int:
        """Return the number of batches in an epoch. Raises :class:`TypeError` if that isn't fixed."""
        if self._batches is None:
            raise TypeError("The number of batches is not known in advance.")
        return self._batches

    def __iter__(self) -> Iterator[list[int]]:
        """Return the batches of an epoch, starting after the last one that was trained on."""
        self._items_to_repeat.extendleft(reversed([index for block in self._untrained_batches for index in block]))
        self._untrained_batches.clear()
        self._iteration += 1
        return self._iterate_pass(self._iteration) if self._one_pass else self._iterate(self._iteration)

    def restart(self) -> None:
        """Start again at the beginning of the data, after its order was changed. Existing iterators end."""
        self._iteration += 1
        self._reset(0)

    def share_order(self, sampler: Iterable[int], common: CommonOrder, replica: tuple[int, int]) -> None:
        """Start again with a ``sampler`` that all nodes read, and take only this node's samples from it.

        Args:
            replica: The new ``rank`` and ``world``: this process's number, and the number of processes.
        """
        self.sampler = sampler
        self._common = common
        self._rank, self._world = replica
        self.restart()

    def seek(self, samples: int) -> None:
        """Skip the first ``samples`` samples, over all passes. Call it when the sampler has just got its seed."""
        number, position = divmod(samples, max(len(cast(Sized, self.sampler)), 1))
        if not hasattr(self.sampler, "set_epoch") and self._generator_state() is not None:
            for _ in range(number):  # each pass moves the generator on
                deque(self.sampler, maxlen=0)
        self.load_state_dict({"pass": number, "position": position})

    def mark_trained(self, batches: int = 1) -> None:
        """Note that the next ``batches`` have been trained on, in the order in which they were returned."""
        for _ in range(min(batches, len(self._untrained_batches))):
            self._trained_count += len(self._untrained_batches.popleft())
        while len(self._passes) > 1 and self._passes[1].start <= self._trained_count:
            del self._passes[0]

    def state_dict(self) -> dict[str, object]:
        """Return the position after the last batch that was trained on, as plain JSON."""
        if not self._passes:
            return {"pass": self._next_pass, "position": 0, "order": self._generator_state()}
        current = self._passes[0]
        return {"pass": current.number, "position": self._trained_count - current.start, "order": current.order}

    def load_state_dict(self, state: Mapping[str, object]) -> None:
        """Continue from the result of :meth:`state_dict`.

        The order of the data is restored if the sampler has ``set_epoch`` or a generator. Raises
        :class:`ConfigurationError` for an invalid state.
        """
        number = state.get("pass")
        position = state.get("position")
        order = state.get("order")
        if not isinstance(number, int) or not isinstance(position, int) or min(number, position) < 0:
            raise ConfigurationError(
                f"{dict(state)!r} is not a valid position in the data.", "Pass the result of state_dict()."
            )
        generator = getattr(self.sampler, "generator", None)
        if isinstance(order, str) and isinstance(generator, torch.Generator):
            generator.set_state(torch.frombuffer(bytearray(base64.b64decode(order)), dtype=torch.uint8))
        self._reset(number)
        self._iteration += 1
        self._start_pass()
        self._drawn_count = sum(1 for _ in itertools.islice(self._items, position))
        self._trained_count = self._drawn_count

    def _iterate(self, iteration: int) -> Iterator[list[int]]:
        """Yield this process's indices for each batch of an epoch, continuing over the ends of passes.

        It stops early once ``iteration`` is no longer the number of the newest iterator.
        """
        for number in itertools.count() if self._batches is None else range(self._batches):
            if iteration != self._iteration:
                return
            size, part = self._plan_batch(number)
            used_items: list[int] = []
            node_items: list[int] = []
            while len(node_items) < size * self._world:
                used_items.append(self._next_item())
                if part is None or part.owns(*self._locate_last_item()):
                    node_items.append(used_items[-1])
            self._untrained_batches.append(used_items)
            yield node_items[self._rank * size : (self._rank + 1) * size]

    def _plan_batch(self, number: int) -> tuple[int, BatchPart | None]:
        """Return one process's batch size for batch ``number`` of the epoch, and the node's part of the global batch.

        The part is None if the node takes all samples, and needn't skip those of other nodes.
        """
        common = self._common
        part = common.part() if common is not None else None
        if common is None or part is None:
            return self.batch_size, None
        size = part.size_of_batch(number, self._world * common.accumulated())
        size = min(size, common.largest or size)
        return size, (None if part.is_whole else part)

    def _locate_last_item(self) -> tuple[int, int]:
        """Return the position within its pass of the index that was taken last, and the number of that pass."""
        place = self._drawn_count - len(self._items_to_repeat) - 1
        current = next(known for known in reversed(self._passes) if known.start <= place)
        return place - current.start, current.number

    def _iterate_pass(self, iteration: int) -> Iterator[list[int]]:
        """Yield the rest of the current pass in batches; if nothing is left of it, the next pass.

        It stops early once ``iteration`` is no longer the number of the newest iterator.
        """
        size = self.batch_size
        batch = [self._next_item(), *self._take_items(size - 1)]
        while len(batch) == size or (batch and not self.drop_last):
            self._untrained_batches.append(batch)
            yield batch
            if iteration != self._iteration:
                return
            size = self.batch_size
            batch = self._take_items(size)
        if self._untrained_batches:  # dropped items count as trained together with the last batch
            self._untrained_batches[-1] = self._untrained_batches[-1] + batch
        else:
            self._trained_count += len(batch)

    def _take_items(self, count: int) -> list[int]:
        """Return the next ``count`` indices, or fewer at the end of the pass. Those to be repeated come first."""
        repeated = [self._items_to_repeat.popleft() for _ in range(min(count, len(self._items_to_repeat)))]
        new = list(itertools.islice(self._items, count - len(repeated)))
        self._drawn_count += len(new)
        return repeated + new

    def _next_item(self) -> int:
        """Return the next index, starting a new pass if needed. Raises :class:`ConfigurationError` if that is empty."""
        items = self._take_items(1)
        if not items:
            self._start_pass()
            items = self._take_items(1)
        if not items:
            raise ConfigurationError("The sampler yields nothing.", "Use a dataset with at least one sample.")
        return items[0]

    def _start_pass(self) -> None:
        """Begin the next pass over the sampler: set its epoch, and note its generator's state for checkpoints."""
        if hasattr(self.sampler, "set_epoch"):
            self.sampler.set_epoch(self._next_pass)
        self._passes.append(_Pass(self._next_pass, self._drawn_count, self._generator_state()))
        self._next_pass += 1
        self._items = iter(self.sampler)

    def _generator_state(self) -> str | None:
        """Return the state of the sampler's ``torch.Generator`` in base64; None if it has none."""
        generator = getattr(self.sampler, "generator", None)
        if not isinstance(generator, torch.Generator):
            return None
        return base64.b64encode(generator.get_state().numpy().tobytes()).decode()


def why_not_resizable(loader: object) -> str | None:
    """Return why the batch size of ``loader`` can't be changed; None if it can."""
    if not isinstance(loader, DataLoader):
        return f"it is a {type(loader).__name__}, not a torch DataLoader"
    if loader.batch_sampler is None:
        return "its dataset creates the batches itself (batch_size=None)"
    if type(loader.batch_sampler) is not BatchSampler:
        batches = getattr(loader.batch_sampler, "stock", loader.batch_sampler)  # inside a ShiftedSampler
        return f"its {type(batches).__name__} decides which samples are in a batch"
    return None


def make_elastic(
    loader: DataLoader[T], share: BatchSizeFn, *, rank: int = 0, world: int = 1, one_pass: bool = False
) -> "tuple[DataLoader[T] | ContinuousLoader, ElasticBatchSampler]":
    """Return a copy of ``loader`` whose batch size follows ``share``, and its batch sampler.

    Call :func:`why_not_resizable` first, and :meth:`ElasticBatchSampler.mark_trained` after each batch. An epoch keeps
    its number of batches. If an ``IterableDataset`` has no length, an epoch is one pass over it. The position in an
    ``IterableDataset`` can't be restored.

    With ``one_pass``, every epoch is one pass over the data, and its number of batches isn't known in advance.
    """
    batches = cast(BatchSampler, loader.batch_sampler)
    if one_pass:
        return _make_one_pass(loader, share)
    if not isinstance(loader.dataset, IterableDataset):
        sampler = ElasticBatchSampler(batches.sampler, share, batches=len(batches), rank=rank, world=world)
        return with_parts(loader, {"batch_sampler": sampler}), sampler
    sampler = ElasticBatchSampler(batches.sampler, share)
    try:
        length = len(loader)
    except TypeError:
        return with_parts(loader, {"batch_sampler": sampler}), sampler
    endless = with_parts(loader, {"batch_sampler": sampler, "dataset": _RepeatedDataset(loader.dataset)})
    endless._IterableDataset_len_called = None
    return ContinuousLoader(endless, length), sampler


def _make_one_pass(loader: DataLoader[T], share: BatchSizeFn) -> tuple[DataLoader[T], ElasticBatchSampler]:
    """Return a copy of ``loader`` whose batch size follows ``share``, and its batch sampler.

    Each epoch of the copy is one pass over the data, so the copy has no length.
    """
    batches = cast(BatchSampler, loader.batch_sampler)
    if isinstance(loader.dataset, IterableDataset):
        sampler = ElasticBatchSampler(batches.sampler, share)
        return with_parts(loader, {"batch_sampler": sampler, "dataset": _UnsizedDataset(loader.dataset)}), sampler
    sampler = ElasticBatchSampler(batches.sampler, share, one_pass=True, drop_last=loader.drop_last)
    return with_batches(loader, sampler), sampler


class _UnsizedDataset(IterableDataset[T]):
    """Wraps an ``IterableDataset`` to hide its length, because the number of batches is not known."""

    def __init__(self, dataset: IterableDataset[T]) -> None:
        self._dataset = dataset

    def __iter__(self) -> Iterator[T]:
        return iter(self._dataset)


class _RepeatedDataset(IterableDataset[T]):
    """Repeats a dataset forever, in each worker process."""

    def __init__(self, dataset: IterableDataset[T]) -> None:
        self._dataset = dataset

    def __iter__(self) -> Iterator[T]:
        """Yield the dataset's items again and again. This ends only if a pass over it is empty."""
        while True:
            empty = True
            for item in self._dataset:
                empty = False
                yield item
            if empty:
                return


class ContinuousLoader:
    """A loader whose epochs have ``batches`` batches and continue where the previous epoch ended."""

    def __init__(self, loader: DataLoader[T], batches: int) -> None:
        self._loader = loader
        self._batches = batches
        self._iterator: Iterator[object] | None = None

    def __getattr__(self, name: str) -> object:
        if name.startswith("__"):
            raise AttributeError(name)
        return getattr(self._loader, name)

    def __len__(self) -> int:
        return self._batches

    def __iter__(self) -> Iterator[object]:
        """Return the batches of the next epoch."""
        if self._iterator is None:
            self._iterator = iter(self._loader)
        return itertools.islice(self._iterator, self._batches)
