"""The batches of a shared job's steps, from a PyTorch ``DataLoader``.

The first node that reaches an epoch draws its order from the script's sampler, and publishes it. So this works with
any sampler, seeded or not, and a node alone reads its data as it would without a run.
"""

import itertools
import logging
from collections.abc import Iterable, Iterator, Sized
from typing import Final, cast

import torch.distributed as dist
from torch.utils.data import DataLoader, IterableDataset

from gradientmail_core.adapters.data_loading.shared_queue_dataset import SharedQueueDataset
from gradientmail_core.adapters.data_loading.split_work_lists_and_streams import (
    BatchSource,
    JobSteps,
    Json,
    Ranks,
    StepBatches,
    StreamSource,
    find_batches,
)
from gradientmail_core.adapters.data_loading.torch_loader_copies import with_batches, with_sampler
from gradientmail_core.adapters.torch_parameter_names import is_a
from gradientmail_core.errors import ConfigurationError, RunMismatch

logger = logging.getLogger("gradientmail")

_ORDERS_KEPT: Final = 2
"""Around the end of an epoch, a node may get steps of both."""


def find_ranks(processes: int) -> Ranks:
    """Return this process's place in a node of so many processes."""
    if processes == 1:
        return Ranks()

    def gather(value: Json) -> list[Json]:
        values: list[Json] = [None] * dist.get_world_size()
        dist.all_gather_object(values, value)
        return values

    return Ranks(dist.get_rank(), gather)


def count_dataset(loader: object) -> int:
    """Return the number of samples that the nodes share through ``loader``; 0 for a stream."""
    indexed = _find_indexed(loader)
    return len(indexed.dataset) if indexed is not None and isinstance(indexed.dataset, Sized) else 0


def open_loader(
    loader: Iterable[object],
    *,
    batches: int | None,
    accumulate: int,
    steps: int,
    ranks: Ranks,
    reads_ahead: bool = True,
) -> BatchSource:
    """Return the source for a job of ``steps`` steps, each of ``accumulate`` batches.

    An epoch has so many ``batches``, or None if that is unknown. ``reads_ahead`` says whether the script's own loop
    asks for one more, which changes the state of a sampler's generator.
    """
    if isinstance(getattr(loader, "dataset", None), SharedQueueDataset):
        raise ConfigurationError(
            "A SharedQueueDataset and split_work both divide the data among the nodes.",
            "With split_work, use the dataset itself.",
        )
    if batches is not None and _find_indexed(loader) is not None:
        return LoaderSource(loader, batches, accumulate, steps, ranks, reads_ahead=reads_ahead)

    def open_pass(number: int) -> Iterator[object]:
        _set_epoch(loader, number)
        return itertools.islice(loader, batches)

    return StreamSource(open_pass, accumulate, ranks)


class LoaderSource:
    """Reads the steps of this node with a copy of the loader, so that its workers prefetch as usual."""

    def __init__(
        self, loader: Iterable[object], batches: int, accumulate: int, steps: int, ranks: Ranks, *, reads_ahead: bool
    ) -> None:
        self._stock = cast("DataLoader[object]", _find_indexed(loader))
        self._batches, self._accumulate, self._steps, self._ranks = batches, accumulate, steps, ranks
        self._epoch_steps = -(-batches // accumulate)
        self._reads_ahead = reads_ahead or self._stock.num_workers > 0
        self._indices = _Indices(batches)
        self._loader = _with_indices(loader, self._stock, self._indices)
        self._iterator: Iterator[object] = iter(())
        self._processes = 1
        self._orders: dict[int, tuple[int, list[list[Json]], bool]] = {}

    def read(self, step: int, job: JobSteps) -> StepBatches:
        count = len(find_batches(step, self._batches, self._accumulate))
        return StepBatches(count, (self._read_batch(step, job) for _ in range(count)))

    def close(self) -> None:
        self._iterator = iter(())
        vars(_unwrap(self._loader))["_iterator"] = None  # it holds persistent workers

    def _read_batch(self, step: int, job: JobSteps) -> object:
        try:
            return next(self._iterator)
        except StopIteration:  # another epoch begins, or there was no further step when the loader asked
            epoch = step // self._epoch_steps
            if hasattr(self._loader, "set_epoch"):
                self._loader.set_epoch(epoch)
            self._indices.items = self._list_indices(epoch, job)
            self._iterator = iter(self._loader)
            return next(self._iterator)

    def _list_indices(self, epoch: int, job: JobSteps) -> Iterator[object]:
        for step in itertools.takewhile(lambda step: step // self._epoch_steps == epoch, job.upcoming()):
            if epoch not in self._orders:
                self._orders = dict(list(self._orders.items())[1 - _ORDERS_KEPT :])
                self._orders[epoch] = self._agree_on_order(epoch, job)
            yield from map(_restore_tuples, self._select(step, *self._orders[epoch]))

    def _agree_on_order(self, epoch: int, job: JobSteps) -> tuple[int, list[list[Json]], bool]:
        """Return the first node's batches in a step, its batches by process, and whether this node has as many."""
        own = self._ranks.gather(self._draw_order(epoch))
        match job.agree(f"epoch-{epoch}", [self._accumulate, own]):
            case [int(accumulate), [_, *_] as orders] if accumulate > 0 and all(type(one) is list for one in orders):
                self._processes = len(own)
                is_alike = (accumulate, len(orders)) == (self._accumulate, len(own))
                return accumulate, cast("list[list[Json]]", orders), is_alike
            case _:
                raise RunMismatch(
                    f"The run's order of the data for epoch {epoch} can't be read.",
                    "Start the same script on every machine. For a new run, use another mailbox.",
                )

    def _draw_order(self, epoch: int) -> list[Json]:
        stock = self._stock
        sampler = stock.sampler if stock.batch_sampler is None else stock.batch_sampler
        _set_epoch(sampler, epoch)
        needed = min(self._batches, (self._steps - epoch * self._epoch_steps) * self._accumulate)
        order = [_to_json(item) for item in itertools.islice(sampler, needed + self._reads_ahead)]
        if len(order) < needed:
            logger.warning(
                "GradientMail: the sampler promises %d batches, but has %d in epoch %d. Its first ones are repeated.",
                self._batches,
                len(order),
                epoch,
            )
        return list(itertools.islice(itertools.cycle(order), needed))

    def _select(self, step: int, accumulate: int, orders: list[list[Json]], is_alike: bool) -> list[Json]:
        """Return this process's batches of a step. If the first node has other batch sizes, they are cut again."""
        first = step % self._epoch_steps * accumulate
        parts = [order[first : first + accumulate] for order in orders]
        if is_alike:
            return parts[self._ranks.rank]
        if self._stock.batch_sampler is None:
            raise RunMismatch(
                "This machine has other numbers of processes or accumulated batches than the first one, and its "
                "dataset creates the batches itself.",
                "Use the same numbers on every machine.",
            )
        samples = [sample for part in parts for batch in part for sample in cast("list[Json]", batch)]
        count = len(find_batches(step, self._batches, self._accumulate))
        pieces = count * self._processes
        samples = list(itertools.islice(itertools.cycle(samples), max(len(samples), pieces)))  # no batch may be empty
        own = range(self._ranks.rank * count, (self._ranks.rank + 1) * count)
        return [samples[piece * len(samples) // pieces : (piece + 1) * len(samples) // pieces] for piece in own]


class _Indices:
    """A sampler that yields ``items``."""

    def __init__(self, length: int) -> None:
        self.items: Iterator[object] = iter(())
        self._length = length

    def __iter__(self) -> Iterator[object]:
        return self.items

    def __len__(self) -> int:
        return self._length


def _unwrap(loader: object) -> object:
    """Return the PyTorch loader inside Accelerate's or Fabric's."""
    return vars(loader)[name] if (name := _find_wrapped_name(loader)) else loader


def _find_wrapped_name(loader: object) -> str | None:
    return next((name for name in ("base_dataloader", "_dataloader") if name in getattr(loader, "__dict__", ())), None)


def _find_indexed(loader: object) -> "DataLoader[object] | None":
    """Return the PyTorch loader if each process reads its dataset by index."""
    stock = _unwrap(loader)
    is_indexed = isinstance(stock, DataLoader) and not isinstance(stock.dataset, IterableDataset)
    return cast("DataLoader[object]", stock) if is_indexed and not is_a(loader, "DataLoaderDispatcher") else None


def _with_indices(loader: Iterable[object], stock: "DataLoader[object]", indices: _Indices) -> Iterable[object]:
    """Return a copy of ``loader`` that reads the batches with these ``indices``."""
    copy = with_sampler(stock, indices) if stock.batch_sampler is None else with_batches(stock, indices)
    vars(copy)["in_order"] = True  # otherwise a batch could count for another step
    name = _find_wrapped_name(loader)
    if name is None:
        return copy
    wrapper = object.__new__(type(loader))  # Accelerate's loaders pretend to have another class
    vars(wrapper).update(vars(loader) | {name: copy})
    return wrapper


def _set_epoch(part: object, epoch: int) -> None:
    """Tell a loader or a sampler, and the samplers inside it, which epoch begins."""
    if callable(set_epoch := getattr(part, "set_epoch", None)):
        set_epoch(epoch)
    for name in ("batch_sampler", "sampler"):
        if (inner := getattr(part, name, None)) is not None and inner is not part:
            _set_epoch(inner, epoch)


def _to_json(index: object) -> Json:
    index = index.tolist() if hasattr(index, "tolist") else index
    if isinstance(index, list | tuple | range):
        return [item if type(item) is int else _to_json(item) for item in index]
    if isinstance(index, int | float | str):
        return index
    raise ConfigurationError(
        f"The sampler yields a {type(index).__name__}, which can't be sent to the other nodes.",
        "With split_work, use numbers, texts or tuples of them as indices.",
    )


def _restore_tuples(batch: Json, *, is_index: bool = False) -> object:
    """Return a batch of indices from JSON, which has turned tuples into lists."""
    if not isinstance(batch, list):
        return batch
    items = [_restore_tuples(item, is_index=True) for item in batch]
    return tuple(items) if is_index else items
