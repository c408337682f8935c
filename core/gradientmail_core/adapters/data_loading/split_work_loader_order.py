"""The batches of a shared job's steps, from a PyTorch ``DataLoader``.

The first node that reaches an epoch draws its order from the script's sampler, and publishes it. So this works with
any sampler, seeded or not, and a node alone reads its data as it would without a run.
"""

import itertools
import logging
import sys
from collections import deque
from collections.abc import Iterable, Iterator, Sequence, Sized
from dataclasses import replace
from functools import partial
from typing import Final, TypeVar, cast

import torch.distributed as dist
from torch.utils.data import BatchSampler, DataLoader, IterableDataset, RandomSampler

from gradientmail_core.adapters.data_loading.batch_source import BatchSource, JobSteps, Ranks, StepBatches, find_batches
from gradientmail_core.adapters.data_loading.epoch_order import (
    EpochOrder,
    decode_orders,
    encode_orders,
)
from gradientmail_core.adapters.data_loading.same_samples import check_samples
from gradientmail_core.adapters.data_loading.sharded_source import ShardedSource
from gradientmail_core.adapters.data_loading.shared_queue_dataset import SharedQueueDataset
from gradientmail_core.adapters.data_loading.split_work_lists_and_streams import StreamSource
from gradientmail_core.adapters.data_loading.torch_loader_copies import (
    rewrap,
    set_epoch,
    unwrap,
    with_batches,
    with_sampler,
)
from gradientmail_core.adapters.data_loading.torch_worker_calls import call_in_worker
from gradientmail_core.adapters.torch_distributed import find_node_group
from gradientmail_core.adapters.torch_parameter_names import is_a
from gradientmail_core.errors import ConfigurationError, GradientMailError, RunMismatch
from gradientmail_core.protocol.job_records import Job

T = TypeVar("T")
_Orders = tuple[int, int, list[EpochOrder]]
"""A node's batches in a step and in the epoch, and the order of each of its processes."""

logger = logging.getLogger("gradientmail")

_ORDERS_KEPT: Final = 2
"""Around the end of an epoch, a node may get steps of both."""
PACKING_SPREAD: Final = 0.1
"""Random packings of the same samples differ by a few percent in length. Another batch size differs by more."""


class _TorchRanks(Ranks):
    def __init__(self) -> None:
        self.rank, self.size = dist.get_rank(), dist.get_world_size()

    def gather(self, value: T) -> list[T]:
        values = [value] * self.size
        # With NCCL, the default group would use the current GPU, which a script needn't have set.
        dist.all_gather_object(values, value, group=find_node_group())
        return values


def find_ranks(processes: int) -> Ranks:
    """Return this process's place in a node of so many processes."""
    return _TorchRanks() if processes > 1 and dist.is_initialized() else Ranks()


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
    if _has_shards(loader) and (batches is None or steps * accumulate <= batches):
        return ShardedSource(loader, accumulate, ranks)

    def open_pass(number: int) -> Iterator[object]:
        set_epoch(loader, number)
        return itertools.islice(loader, batches)

    dataset = getattr(loader, "dataset", None) if isinstance(unwrap(loader), DataLoader) else None
    is_indexed = isinstance(dataset, Sized) and not isinstance(dataset, IterableDataset)
    return StreamSource(open_pass, accumulate, ranks, dataset=cast("Sequence[object]", dataset) if is_indexed else ())


class LoaderSource(BatchSource):
    """Reads the steps of this node with a copy of the loader, so that its workers prefetch as usual."""

    def __init__(
        self, loader: Iterable[object], batches: int, accumulate: int, steps: int, ranks: Ranks, *, reads_ahead: bool
    ) -> None:
        self._stock = cast("DataLoader[object]", _find_indexed(loader))
        self._batches, self._accumulate, self._steps, self._ranks = batches, accumulate, steps, ranks
        self._epoch_steps = -(-batches // accumulate)
        self._reads_ahead = reads_ahead or self._stock.num_workers > 0
        self.depth = -(-self._stock.num_workers * (self._stock.prefetch_factor or 0) // accumulate)
        self._indices = _Indices(batches)
        self._copy = (with_sampler if self._stock.batch_sampler is None else with_batches)(self._stock, self._indices)
        vars(self._copy)["in_order"] = True  # otherwise a batch could count for another step
        self._loader = rewrap(loader, self._copy)
        self._iterator: Iterator[object] = iter(())
        self._drawn: deque[int] = deque()
        """The step of each batch that the loader has asked for and not yet delivered."""
        self._orders: dict[int, _Orders] = {}
        self._earlier_orders: dict[int, _Orders] = {}
        self._has_warned = False

    def check(self, described: Job, job: JobSteps) -> Job:
        if isinstance(dataset := self._stock.dataset, Sized):
            run = partial(call_in_worker, self._stock) if self._stock.num_workers else None
            check_samples(cast("Sequence[object]", dataset), job, self._ranks, run)
        return self._agree_on_length(described, job) if _packs(self._stock) and described.steps else described

    def continue_after(self, earlier: BatchSource) -> None:
        if isinstance(earlier, LoaderSource):
            self._earlier_orders = dict(earlier._orders or earlier._earlier_orders)

    def read(self, step: int, job: JobSteps) -> StepBatches:
        count = len(find_batches(step, self._batches, self._accumulate))
        return StepBatches(count, (self._read_batch(step, job) for _ in range(count)))

    def close(self) -> None:
        self._iterator = iter(())
        self._drawn.clear()
        vars(self._copy)["_iterator"] = None  # it holds persistent workers

    def _agree_on_length(self, own: Job, job: JobSteps) -> Job:
        """Take the first node's epochs, if this node's sampler has packed the samples into about as many batches."""

        def is_near(first: int, second: int) -> bool:
            return first > 0 and abs(first - second) <= max(PACKING_SPREAD * second, 1)

        match job.agree(f"length-{own.samples}", [own.steps, self._batches, self._accumulate]):
            case [int(steps), int(batches), self._accumulate] if is_near(batches, self._batches):
                self._batches, self._epoch_steps = batches, -(-batches // self._accumulate)
                epochs, rest = divmod(own.steps, own.epoch_steps)
                if self._epoch_steps != own.epoch_steps and steps != own.steps:
                    scaled = round(own.steps * self._epoch_steps / own.epoch_steps)
                    self._steps = (
                        steps if abs(steps - scaled) <= 1 else own.steps if rest else epochs * self._epoch_steps
                    )
        return replace(own, steps=self._steps, epoch_steps=self._epoch_steps)

    def _read_batch(self, step: int, job: JobSteps) -> object:
        if not self._drawn or step in self._drawn:
            while (batch := next(self._iterator, self)) is not self:
                if self._drawn.popleft() == step:  # another node has taken the steps before it
                    return batch
                if step not in self._drawn:
                    break
        # Another epoch begins, or the node didn't have this step when the loader asked.
        epoch = step // self._epoch_steps
        if hasattr(self._loader, "set_epoch"):
            self._loader.set_epoch(epoch)
        if job.has_jumped and job.compares_data:
            self._copy.generator = None  # it would give the workers of all nodes the same seeds
        self._drawn.clear()
        self._indices.items = self._list_indices(epoch, job)
        self._iterator = iter(self._loader)
        batch = next(self._iterator)
        self._drawn.popleft()
        return batch

    def _list_indices(self, epoch: int, job: JobSteps) -> Iterator[object]:
        for step in itertools.takewhile(lambda step: step // self._epoch_steps == epoch, job.upcoming()):
            own = self._earlier_orders.pop(epoch, None)
            if own is None and epoch not in self._orders:
                own = self._accumulate, self._count_needed(epoch), self._ranks.gather(self._draw_order(epoch))
            try:
                if own is not None:
                    self._orders = dict(list(self._orders.items())[1 - _ORDERS_KEPT :])
                    self._orders[epoch], own = self._agree_on_order(epoch, own, job), None
                batches = self._select(step, *self._orders[epoch])
            except (ValueError, LookupError, TypeError, RecursionError) as error:
                if isinstance(error, GradientMailError):
                    raise
                raise RunMismatch(
                    f"The run's order of the data for epoch {epoch} can't be read.",
                    "Start the same script on every machine. For a new run, use another mailbox.",
                ) from error
            self._drawn += [step] * len(batches)
            yield from batches

    def _agree_on_order(self, epoch: int, own: _Orders, job: JobSteps) -> _Orders:
        """Return the orders of the first node."""
        name = f"epoch-{epoch}"
        # A job that ends within an epoch stores only a part of it, which is too short if the job is continued.
        name += f"-until-{self._steps}" if self._steps < (epoch + 1) * self._epoch_steps else ""
        agreed = job.agree_on_bytes(name, encode_orders(*own))
        return decode_orders(self._ranks.gather(agreed)[0])

    def _count_needed(self, epoch: int) -> int:
        return min(self._batches, (self._steps - epoch * self._epoch_steps) * self._accumulate)

    def _draw_order(self, epoch: int) -> EpochOrder:
        stock, needed = self._stock, self._count_needed(epoch)
        sampler = stock.sampler if stock.batch_sampler is None else stock.batch_sampler
        set_epoch(sampler, epoch)
        order = _draw(sampler, needed + self._reads_ahead)
        if not order:
            raise ConfigurationError(
                f"The sampler has no batch in epoch {epoch}.", "Use one that can be read again, and not a generator."
            )
        if not needed <= len(order) <= self._batches and not self._has_warned:
            self._has_warned = True
            logger.warning(
                "GradientMail: the job's epochs have %d batches, but the sampler has %s in epoch %d. %s",
                self._batches,
                len(order) if len(order) < needed else "more",
                epoch,
                "Its first ones are repeated." if len(order) < needed else "Its last ones are left out.",
            )
        return order

    def _select(self, step: int, accumulate: int, batches: int, orders: list[EpochOrder]) -> list[object]:
        """Return this process's batches of a step. If the first node has other batch sizes, they are cut again."""
        if (accumulate, len(orders)) == (self._accumulate, self._ranks.size):
            return [orders[self._ranks.rank].get(place) for place in find_batches(step, self._batches, accumulate)]
        if self._stock.batch_sampler is None:
            raise RunMismatch(
                "This machine has other numbers of processes or accumulated batches than the first one, and its "
                "dataset creates the batches itself.",
                "Use the same numbers on every machine.",
            )
        places = find_batches(step % self._epoch_steps, batches, accumulate)
        samples = [one for order in orders for place in places for one in cast("list[object]", order.get(place))]
        count = len(find_batches(step, self._batches, self._accumulate))
        pieces = count * self._ranks.size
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


def _find_indexed(loader: object) -> "DataLoader[object] | None":
    """Return the PyTorch loader if each process reads its dataset by index."""
    stock = unwrap(loader)
    is_indexed = isinstance(stock, DataLoader) and not isinstance(stock.dataset, IterableDataset)
    return cast("DataLoader[object]", stock) if is_indexed and not is_a(loader, "DataLoaderDispatcher") else None


def _has_shards(loader: object) -> bool:
    """Return whether this is a stream of ``datasets``. Subclasses may read it in their own way."""
    stock, stream = unwrap(loader), getattr(sys.modules.get("datasets"), "IterableDataset", None)
    return type(stock) is DataLoader and type(stock.dataset) is stream


def _draw(sampler: Iterable[object], batches: int) -> EpochOrder:
    """Return up to so many batches of ``sampler``."""
    inner = cast(RandomSampler, getattr(sampler, "sampler", None))
    is_usual = type(inner) is RandomSampler or type(inner).__name__ == "SeedableRandomSampler"
    if type(sampler) is not BatchSampler or not is_usual or len(inner.data_source) >= 2**32:
        return EpochOrder.of(itertools.islice(sampler, batches))
    indices, wanted = iter(inner), batches * sampler.batch_size
    order = EpochOrder.of_indices(
        indices, min(wanted, len(sampler) * sampler.batch_size, len(inner)), sampler.batch_size
    )
    # At its end, PyTorch's sampler shuffles everything once more. That only matters for a generator that is used again.
    if inner.generator is not None and wanted > len(inner):
        deque(indices, maxlen=0)
    return order


def _packs(loader: "DataLoader[object]") -> bool:
    """Return whether a sampler of the script decides how many batches there are."""
    sampler = getattr(loader.batch_sampler, "batch_sampler", loader.batch_sampler)  # inside Accelerate's
    samplers = sampler, getattr(sampler, "sampler", loader.sampler)
    return any(one is not None and not type(one).__module__.startswith(("torch.", "accelerate.")) for one in samplers)
