"""The batches of a shared job's steps, from a PyTorch ``DataLoader``.

The first node that reaches an epoch draws its order from the script's sampler, and publishes it. So this works with
any sampler, seeded or not, and a node alone reads its data as it would without a run.

Special cases (Data):

* If packing gives a machine up to 10 % more or fewer batches, it uses the first machine's number of steps, but its
  schedule keeps its own length. If a later epoch has fewer batches, the empty steps are passed over.
"""

import copy
import itertools
import logging
import sys
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence, Sized
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from typing import Any, Final, TypeVar, cast

import torch.distributed as dist
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler, IterableDataset, RandomSampler

from gradientmail_core.adapters.data.batch_cutter import BatchCutter
from gradientmail_core.adapters.data.batch_source import BatchSource, JobSteps, Ranks, StepBatches
from gradientmail_core.adapters.data.dealt_stream import DealtStream, TurnLoader, find_undivided_dataset
from gradientmail_core.adapters.data.epoch_order import (
    EpochOrder,
    NodeOrders,
    decode_orders,
    encode_orders,
)
from gradientmail_core.adapters.data.same_samples import check_samples
from gradientmail_core.adapters.data.sharded_source import ShardedSource
from gradientmail_core.adapters.data.shared_queue_dataset import SharedQueueDataset
from gradientmail_core.adapters.data.step_cutting import cut_step
from gradientmail_core.adapters.data.stream_length import ReadEpoch, read_whole
from gradientmail_core.adapters.data.stream_source import StreamSource
from gradientmail_core.adapters.data.torch_loader_copies import (
    resize_batches,
    rewrap,
    set_epoch,
    unwrap,
    with_batches,
    with_sampler,
)
from gradientmail_core.adapters.data.torch_worker_calls import call_in_worker
from gradientmail_core.adapters.torch.distributed import find_node_group
from gradientmail_core.adapters.torch.parameter_names import is_a
from gradientmail_core.errors import ConfigurationError, RunMismatch
from gradientmail_core.protocol.job_records import Job
from gradientmail_core.protocol.step_shape import StepShape, make_step_mismatch
from gradientmail_core.utils.arithmetic import ceil_div

T = TypeVar("T")

logger = logging.getLogger("gradientmail")

NO_BATCH: Final = object()
"""Stands for a missing batch. None can't, because a ``collate_fn`` may return that."""
_ORDERS_KEPT: Final = 2
"""Epochs whose orders stay in memory. Around the end of an epoch, a node may get steps of both."""
PACKING_SPREAD: Final = 0.1
"""Random packings of the same samples differ by a few percent in length. Another batch size differs by more."""


class _TorchRanks(Ranks):
    """The processes of a node that uses ``torch.distributed``."""

    def __init__(self) -> None:
        self.rank = dist.get_rank()
        self.size = dist.get_world_size()

    def gather(self, value: T) -> list[T]:
        """Return the ``value`` of each process of the node, ordered by rank. All processes must call this."""
        values = [value] * self.size
        # With NCCL, the default group would use the current GPU, which a script needn't have set.
        dist.all_gather_object(values, value, group=find_node_group())
        return values


def find_ranks(processes: int) -> Ranks:
    """Return this process's rank and the collective operations for a node with this number of ``processes``.

    Without an initialized ``torch.distributed``, the node counts as a single process.
    """
    return _TorchRanks() if processes > 1 and dist.is_initialized() else Ranks()


def count_dataset(loader: object) -> int:
    """Return the length of the dataset that ``loader`` reads by index; 0 for a stream or without a length."""
    indexed = find_indexed(loader)
    return len(indexed.dataset) if indexed is not None and isinstance(indexed.dataset, Sized) else 0


def describe_loader(loader: object, batches: int, accumulate: int, processes: int, copies: int = 1) -> StepShape:
    """Return the shape of an optimizer step with ``loader``: its processes, batch size and accumulation.

    The batch size is 0 unless the loader uses PyTorch's own ``BatchSampler``.

    Args:
        batches: The number of batches in an epoch; 0 if it is unknown.
        accumulate: The number of batches in a step.
        processes: The number of processes in the node.
        copies: How many of these processes read the same data, with tensor parallelism.
    """
    outer = getattr(unwrap(loader), "batch_sampler", None)
    sampler = _unwrap_batch_sampler(outer)
    size = sampler.batch_size if type(sampler) is BatchSampler else 0
    # With Accelerate's split_batches, all processes share one batch.
    is_split = any(getattr(wrapper, "split_batches", False) for wrapper in (loader, outer))
    readers = processes // copies
    if getattr(getattr(loader, "dataset", None), "split_batches", False):
        is_split = True
        size = size * readers
    is_whole = find_undivided_dataset(loader, processes) is not None
    return StepShape(1 if is_split else readers, int(size), accumulate, batches, copies, is_whole=is_whole)


def refuse_queue(loader: object) -> None:
    """Raise :class:`ConfigurationError` if ``loader`` reads a ``SharedQueueDataset``, which a shared job can't use."""
    if isinstance(getattr(loader, "dataset", None), SharedQueueDataset):
        raise ConfigurationError(
            "A SharedQueueDataset and split_work both divide the data among the nodes.",
            "Use the dataset itself, or pass split_work=False.",
        )


def check_dataset(loader: "DataLoader[object]", job: JobSteps, ranks: Ranks, prefix: str = "") -> None:
    """Compare some samples of the loader's dataset with the first node's. All processes must call this.

    The samples are read in a worker process if the loader has workers. A dataset without a length isn't checked.

    Args:
        prefix: Tells several datasets of a job apart.

    Raises:
        RunMismatch: The dataset has the run's samples at other indices, or only some of them.
    """
    if isinstance(dataset := loader.dataset, Sized):
        run = partial(call_in_worker, loader) if loader.num_workers else None
        check_samples(cast("Sequence[object]", dataset), job, ranks, run, prefix)


def open_loader(
    loader: Iterable[object],
    *,
    batches: int | None,
    accumulate: int,
    steps: int,
    ranks: Ranks,
    reads_ahead: bool = True,
    shapes: tuple[StepShape, StepShape] | None = None,
    read_epoch: ReadEpoch | None = None,
    cutter: BatchCutter | None = None,
) -> BatchSource:
    """Return the source that supplies a shared job's batches from ``loader``.

    A loader that reads by index and has a known length loads only this node's samples. Any other is read as a stream.

    Args:
        batches: The number of batches in an epoch; None if it is unknown.
        accumulate: The number of batches in a step.
        steps: The number of steps in the job.
        reads_ahead: Whether the script's own loop asks for one batch more than it trains, which changes the state of a
            sampler's generator.
        shapes: This machine's step shape, and the one that it proposes. None derives both from the loader.
        read_epoch: If given, it reads each epoch of a stream, and checks its length.
        cutter: Cuts each batch into pieces for a small card. The source then yields these in place of the batches.
    """
    refuse_queue(loader)
    if shapes is None:
        # A plain loop may rely on its loader to move the batches to their device, so its stream isn't dealt out.
        own = replace(describe_loader(loader, batches or 0, accumulate, ranks.size), is_whole=False)
        proposed = own
    else:
        own, proposed = shapes

    def deal(first: StepShape) -> BatchSource | None:
        """Return a source that reads the stream in the steps of the job's ``first`` machine; None if none can."""
        has_one_reader = ranks.size == 1 or is_a(loader, "DataLoaderDispatcher")
        loader_shape = describe_loader(loader, 0, accumulate, ranks.size)
        can_deal = own.is_whole and first.is_whole and own.size == first.size
        if not can_deal:
            fits = has_one_reader and (loader_shape.batch, loader_shape.size) == (first.batch, first.size)
            return stream if fits and shapes is None and isinstance(stream, ShardedSource) else None
        is_batched = cast("DataLoader[object]", unwrap(loader)).batch_sampler is not None
        stream_cutter = cutter if is_batched else None
        is_cut = stream_cutter is not None and stream_cutter.halvings > 0
        if has_one_reader and loader_shape == first and loader_shape.processes == ranks.size and not is_cut:
            if stream_cutter is not None:
                stream_cutter.note_size(own.batch)
            return stream  # it makes the job's steps as it is
        if not is_batched and own.batches != first.batches:
            return None  # the dataset makes the batches, so they can't be cut
        turns = _open_stream(
            TurnLoader(loader, first, ranks), first.epoch_batches or None, first.accumulate, steps, ranks, read_epoch
        )
        return DealtStream(turns, loader, own, first, ranks, stream_cutter)

    source: BatchSource
    if batches is not None and find_indexed(loader) is not None:
        shape = replace(own, epoch_batches=batches)
        source = LoaderSource(loader, shape, steps, ranks, reads_ahead=reads_ahead, cutter=cutter)
    else:
        stream = _open_stream(loader, batches, accumulate, steps, ranks, read_epoch)
        stream.deal = deal
        source = stream
    source.shapes = own, proposed
    return source


def _open_stream(
    loader: Iterable[object],
    batches: int | None,
    accumulate: int,
    steps: int,
    ranks: Ranks,
    read_epoch: ReadEpoch | None,
) -> StreamSource:
    """Return the source for a loader that can only be read in order.

    It tries to divide the shards of a ``datasets.IterableDataset`` among the nodes, unless the job has several epochs
    of a fixed length, or must read whole passes. Of any other stream, every node reads everything. The arguments are
    those of :func:`open_loader`.
    """
    # A divided stream has only full batches, so it would fill the last ones of a whole pass with the next.
    if _has_shards(loader) and read_epoch is not read_whole and (batches is None or steps * accumulate <= batches):
        return ShardedSource(loader, accumulate, ranks)

    def open_pass(number: int) -> Iterator[object]:
        set_epoch(loader, number)
        return read_epoch(loader, batches, number) if read_epoch and batches else itertools.islice(loader, batches)

    dataset = getattr(loader, "dataset", None) if isinstance(unwrap(loader), DataLoader) else None
    is_indexed = isinstance(dataset, Sized) and not isinstance(dataset, IterableDataset)
    return StreamSource(open_pass, accumulate, ranks, dataset=cast("Sequence[object]", dataset) if is_indexed else ())


class LoaderSource(BatchSource):
    """Supplies a shared job's batches from a ``DataLoader`` that reads by index. It loads only this node's steps.

    All nodes agree on the order of each epoch. A copy of the script's loader then gets the indices of this node's
    upcoming steps as its sampler, so that its workers prefetch as usual. :func:`open_loader` creates the source.

    Args:
        own: This machine's step shape, with the number of batches in an epoch.
        steps: The number of steps in the job.
        reads_ahead: Whether the script's own loop asks its sampler for one batch more than it trains.
        cutter: Cuts each batch into pieces for a small card.
    """

    loads_in_step = True

    def __init__(
        self,
        loader: Iterable[object],
        own: StepShape,
        steps: int,
        ranks: Ranks,
        *,
        reads_ahead: bool,
        cutter: BatchCutter | None = None,
    ) -> None:
        self._cutter = cutter
        self._own_shape = own
        self._job_shape = replace(own, closes_gaps=False)
        """The step shape of the job's first machine. Until :meth:`follow` tells it, this machine's stands in."""
        self._is_older_job = True
        """Jobs of older releases store no step shape, and never call :meth:`follow`."""
        self._epoch_batches = own.epoch_batches
        self._accumulate = own.accumulate
        self._epoch_steps = ceil_div(own.epoch_batches, own.accumulate)
        self._job_steps = steps

        # With tensor parallelism, several ranks read the same data, and count as one reader.
        self._ranks = ranks
        self._reader_rank = ranks.rank // own.copies
        self._num_readers = ceil_div(ranks.size, own.copies)

        self._original = cast("DataLoader[object]", find_indexed(loader))
        self._reads_ahead = reads_ahead or self._original.num_workers > 0
        self.depth = ceil_div(self._original.num_workers * (self._original.prefetch_factor or 0), own.accumulate)
        self._indices = GivenIndices(own.epoch_batches)
        self._copy = self._indices.copy_loader(self._original)
        self._loader = rewrap(loader, self._copy)
        self._iterator: Iterator[object] = iter(())

        self._requested_steps: deque[int] = deque()
        """The step of each batch that the loader has asked for and not yet delivered."""
        self._piece_sizes: dict[int, list[list[int]]] = {}
        """For each step that the loader has asked for, the samples in each piece of each batch."""
        self._orders: dict[int, NodeOrders] = {}
        """The agreed orders of the latest epochs, by epoch."""
        self._earlier_orders: dict[int, NodeOrders] = {}
        """The orders from the job's previous stage, which this node proposes again."""
        self._epoch_lengths: dict[int, int] = {}
        """The number of steps that each known epoch really has."""
        self._has_warned = False

    def follow(self, first: StepShape, job: JobSteps) -> BatchSource:
        """Adopt the step shape of the job's ``first`` machine, and return this source.

        Raises:
            RunMismatch: The dataset creates the batches itself, and a step has another number of them here.
        """
        if self._original.batch_sampler is None and self._own_shape.batches != first.batches:
            raise make_step_mismatch(self._own_shape, first, "Its dataset creates the batches itself.")
        batch_sampler = _unwrap_batch_sampler(self._original.batch_sampler)
        has_estimated_length = type(batch_sampler) is not BatchSampler and _has_custom_sampler(self._original)
        self._job_shape = replace(first, closes_gaps=first.closes_gaps and has_estimated_length)
        self._is_older_job = False
        return self

    def check(self, described: Job, job: JobSteps) -> Job:
        """Compare the samples with the run's, and return the job, with the first node's length if that is close.

        Raises:
            RunMismatch: The dataset has the run's samples at other indices, or only some of them.
        """
        check_dataset(self._original, job, self._ranks, self.prefix)
        may_differ = _has_custom_sampler(self._original) or not self._is_older_job
        return self._agree_on_length(described, job) if may_differ and described.steps else described

    def call_with_dataset(self, work: Callable[[Sequence[object]], T]) -> T:
        """Return ``work(dataset)`` on all ranks. Rank 0 computes it, in a worker if the loader has workers.

        Without a length of the dataset, each process calls ``work`` with an empty sequence.
        """
        loader = self._original
        if not isinstance(loader.dataset, Sized):
            return work(())
        if loader.num_workers:
            return self._ranks.run_on_rank_zero(lambda: cast(T, call_in_worker(loader, work)))
        return self._ranks.run_on_rank_zero(lambda: work(cast("Sequence[object]", loader.dataset)))

    def continue_after(self, earlier: BatchSource) -> None:
        """Take over the sample orders and epoch lengths of the job's ``earlier`` stage, if that read a loader too."""
        if isinstance(earlier, LoaderSource):
            self._earlier_orders = dict(earlier._orders or earlier._earlier_orders)
            self._epoch_lengths = earlier._epoch_lengths

    def read(self, step: int, job: JobSteps) -> StepBatches:
        """Return this process's batches of ``step``. The first is loaded at once, because that tells their number."""
        first_batch = self._read_batch(step, job)
        if first_batch is NO_BATCH:
            return StepBatches(0, iter(()))
        sizes = self._piece_sizes.pop(step)
        if self._cutter is not None:
            self._cutter.sizes = sizes
        count = sum(map(len, sizes))
        later_batches = (self._read_batch(step, job) for _ in range(count - 1))
        return StepBatches(count, itertools.chain([first_batch], later_batches))

    def close(self) -> None:
        """Release the loader's workers, and drop its prefetched batches."""
        self._iterator = iter(())
        self._requested_steps.clear()
        vars(self._copy)["_iterator"] = None  # it holds persistent workers

    def _agree_on_length(self, own_job: Job, job: JobSteps) -> Job:
        """Adopt the first node's epoch length if packing, padding or ``drop_last`` explain the difference to this one.

        Returns:
            ``own_job`` with the steps of the job and of an epoch that this source uses from now on.
        """
        if _has_custom_sampler(self._original):
            tolerated_steps = max(PACKING_SPREAD * self._epoch_steps, 1)
        else:
            tolerated_steps = 0 if self._own_shape == self._job_shape else 1

        match job.agree(f"length-{own_job.samples}", [own_job.steps, self._epoch_batches, self._accumulate]):
            case [int(steps), int(batches), int(accumulate)] if min(batches, accumulate) > 0:
                epoch_steps = ceil_div(batches, accumulate)
                if abs(epoch_steps - self._epoch_steps) <= tolerated_steps:
                    self._epoch_batches = ceil_div(batches * self._accumulate, accumulate)
                    self._epoch_steps = epoch_steps
                    self._adapt_job_steps(own_job, steps)
        return replace(own_job, steps=self._job_steps, epoch_steps=self._epoch_steps)

    def _adapt_job_steps(self, own_job: Job, first_node_steps: int) -> None:
        """Update the job's total number of steps, after this source has adopted the first node's epoch length."""
        epochs, extra_steps = divmod(own_job.steps, own_job.epoch_steps)
        if self._epoch_steps == own_job.epoch_steps or first_node_steps == own_job.steps:
            return
        scaled_steps = round(own_job.steps * self._epoch_steps / own_job.epoch_steps)
        if abs(first_node_steps - scaled_steps) <= 1:  # both nodes mean the same number of epochs
            self._job_steps = first_node_steps
        elif extra_steps:
            self._job_steps = own_job.steps
        else:
            self._job_steps = epochs * self._epoch_steps

    def _read_batch(self, step: int, job: JobSteps) -> object:
        """Return the next batch of ``step``, or ``NO_BATCH`` if it has none. Restarts the loader if necessary."""
        if not self._requested_steps or step in self._requested_steps:
            # Prefetched batches before the wanted one are dropped: another node has taken their steps.
            while (batch := next(self._iterator, NO_BATCH)) is not NO_BATCH:
                if self._requested_steps.popleft() == step:
                    return batch
                if step not in self._requested_steps:
                    break

        # Restart the loader: another epoch begins, or the node didn't have this step when the loader asked.
        epoch, _ = self._locate_step(step, job)
        if epoch * self._epoch_steps >= self._job_steps:
            return NO_BATCH
        if hasattr(self._loader, "set_epoch"):
            self._loader.set_epoch(epoch)
        if job.has_jumped and job.compares_data:
            self._copy.generator = None  # it would give the workers of all nodes the same seeds
        self._requested_steps.clear()
        self._indices.items = self._list_indices(epoch, job)
        self._iterator = iter(self._loader)

        batch = next(self._iterator, NO_BATCH)
        if batch is not NO_BATCH:
            self._requested_steps.popleft()
        return batch

    def _locate_step(self, step: int, job: JobSteps) -> tuple[int, int]:
        """Return the epoch that a job's ``step`` belongs to, and the step's number within that epoch.

        If the epochs differ in length, this loads their orders to count their steps.
        """
        if not self._job_shape.closes_gaps:
            return divmod(step, self._epoch_steps)
        epoch = 0
        while step and epoch * self._epoch_steps < self._job_steps:
            if epoch not in self._epoch_lengths:
                self._load_orders(epoch, job)
            if step < self._epoch_lengths[epoch]:
                break
            step -= self._epoch_lengths[epoch]
            epoch += 1
        return epoch, step

    def _list_indices(self, epoch: int, job: JobSteps) -> Iterator[object]:
        """Yield this process's sample indices for each batch of the node's upcoming steps, until ``epoch`` ends.

        The loader reads this as its sampler. Each batch is noted in ``_requested_steps`` and ``_piece_sizes``.
        """
        for step in job.upcoming():
            step_epoch, step_in_epoch = self._locate_step(step, job)
            if step_epoch != epoch:
                return
            node_orders = self._load_orders(epoch, job)
            with refusing_damaged_order(epoch):
                is_last = step_in_epoch + 1 == self._epoch_lengths[epoch]
                batches = self._select_batches(step_in_epoch, node_orders, is_last=is_last)
            pieces, sizes = self._take_share(batches)
            if not pieces:
                return
            self._requested_steps += [step] * len(pieces)
            self._piece_sizes[step] = sizes
            yield from pieces

    def _load_orders(self, epoch: int, job: JobSteps) -> NodeOrders:
        """Return the sample orders of ``epoch`` that all nodes use: those of the first node that has reached it.

        The first call for an epoch draws an order and proposes it, caches the result, and notes the epoch's length.
        """
        if epoch in self._orders:
            return self._orders[epoch]
        closes_gaps = self._job_shape.closes_gaps
        if closes_gaps:
            earlier_steps = sum(self._epoch_lengths[earlier] for earlier in range(epoch))
        else:
            earlier_steps = epoch * self._epoch_steps
        remaining_steps = self._job_steps - earlier_steps

        proposal = encode_orders(*(self._earlier_orders.pop(epoch, None) or self._draw_orders(epoch, remaining_steps)))
        self._orders = dict(list(self._orders.items())[1 - _ORDERS_KEPT :])  # makes room for this epoch
        name = f"epoch-{epoch}"
        if remaining_steps < self._epoch_steps:
            # A job that ends within an epoch stores only a part of it, which is too short if the job is continued.
            name += f"-until-{self._job_steps}"
        body = self._ranks.gather(job.agree_on_bytes(name, proposal))[0]
        with refusing_damaged_order(epoch):
            agreed = decode_orders(body)
        self._orders[epoch] = agreed

        length = min(map(len, agreed.orders))
        if closes_gaps and length < agreed.batches:  # the epoch is short, and the next one gets its missing steps
            counts_short_step = self._job_shape.steps_on_rest
            steps = ceil_div(length, agreed.accumulate) if counts_short_step else length // agreed.accumulate
            self._epoch_lengths[epoch] = max(steps, 1)
        else:
            self._epoch_lengths[epoch] = self._epoch_steps
        return agreed

    def _draw_orders(self, epoch: int, steps: int) -> NodeOrders:
        """Draw this node's proposal for the order of ``epoch`` from the script's sampler, for at most ``steps`` steps.

        All processes must call this. It warns once if a custom sampler has more batches than the job's epochs.

        Raises:
            ConfigurationError: The sampler yields nothing.
        """
        loader = self._original
        own = self._own_shape
        first = self._job_shape
        sampler: Any = loader.sampler if loader.batch_sampler is None else loader.batch_sampler
        set_epoch(sampler, epoch)
        accumulate = self._accumulate
        batches = self._epoch_batches

        undivided = None  # a sampler with the batches of all processes
        if own != first and not own.rounds:
            # This machine's own division would pad the epoch or drop samples, where the first one's doesn't.
            undivided = sampler if self._num_readers == 1 else _unshard(sampler)
            if type(undivided) is BatchSampler and own.size == first.size and first.batch:
                sampler = resize_batches(undivided, first.batch)
                accumulate = first.batches
            elif undivided is not None:
                sampler = undivided
                accumulate = accumulate * self._num_readers
            elif type(sampler) is BatchSampler:
                sampler = resize_batches(sampler, own.batch)
            epoch_shape = first if first.epoch_steps == self._epoch_steps else replace(own, epoch_batches=batches)
            batches = epoch_shape.count_batches(accumulate)

        needed = min(batches, steps * accumulate)
        order = draw_order(sampler, needed + 1 if self._reads_ahead else needed)
        if not order:
            raise ConfigurationError(
                f"The sampler has no batch in epoch {epoch}.",
                "Use one that can be read again, and not a generator. Or pass split_work=False.",
            )

        has_more = len(order) >= batches + (1 if own == first else first.processes)
        # PyTorch's samplers keep their length, so the script itself has cut the epoch, as with limit_train_batches.
        is_cut_by_script = not _has_custom_sampler(loader) and self._epoch_batches == own.epoch_batches
        if has_more and not is_cut_by_script and not self._has_warned:
            self._has_warned = True
            logger.warning(
                "GradientMail: The job's epochs have %d batches, but the sampler has more in epoch %d. Its last ones "
                "are left out.",
                batches,
                epoch,
            )
        orders = self._ranks.gather(order)[:: own.copies] if undivided is None else [order]
        return NodeOrders(accumulate, needed, orders)

    def _select_batches(self, step: int, node_orders: NodeOrders, *, is_last: bool) -> list[Any]:
        """Return the sample indices of each batch in one step. Reader ``r`` of ``n`` has the batches ``[r::n]``.

        If the orders were drawn for other numbers of processes or batches, the step's samples are divided again.

        Args:
            step: The step's number within its epoch.
            is_last: Whether it is the last step of that epoch.
        """
        accumulate, epoch_batches, orders = node_orders
        if self._is_older_job and len(orders) == self._ranks.size:
            orders = orders[:: self._own_shape.copies]
        end = epoch_batches if is_last and self._job_shape.closes_gaps else (step + 1) * accumulate
        places = range(step * accumulate, min(end, epoch_batches, max(map(len, orders))))

        rounds = self._own_shape.rounds
        if rounds and (accumulate, len(orders)) != (self._accumulate, self._num_readers):
            # A trainer such as GRPO repeats one batch for a whole round, so only each round's first one is divided.
            repeats = self._accumulate // rounds
            first_batches = ([order.get(place) for order in orders] for place in places[:: accumulate // rounds])
            return [batch for batches in first_batches for batch in self._divide(batches, 1) * repeats]

        batches = [order.get(place) for place in places for order in orders if place < len(order)]
        count = ceil_div(len(batches) * self._accumulate, accumulate * len(orders))  # an epoch's last step may be short
        return self._divide(batches, count)

    def _divide(self, batches: list[Any], count: int) -> list[Any]:
        """Divide ``batches`` of indices again, so that each of the node's processes can take up to ``count``."""
        if len(batches) == count * self._num_readers:
            pieces = batches
        elif not all(type(batch) is list for batch in batches):
            # The dataset makes the batches, so they can't be cut. The last one is repeated instead.
            padding = -len(batches) % self._num_readers
            pieces = batches + batches[-1:] * padding
        elif _has_custom_sampler(self._original) and all(map(_is_single_pack, batches)):
            pieces = [[pack] for pack in cut_step([batch[0] for batch in batches], self._num_readers, count)]
        else:
            pieces = cut_step(batches, self._num_readers, count)
        return pieces

    def _take_share(self, batches: list[Any]) -> tuple[list[Any], list[list[int]]]:
        """Return this process's ``batches`` of a step, cut into pieces if need be, and the pieces' sizes by batch."""
        if self._cutter is None or not all(type(batch) is list for batch in batches):
            own = batches[self._reader_rank :: self._num_readers]
            return own, [[1] for _ in own]
        are_packs = _has_custom_sampler(self._original) and all(map(_is_single_pack, batches))
        indices = [batch[0] for batch in batches] if are_packs else batches
        cut = self._cutter.cut(indices, self._reader_rank, self._num_readers)
        pieces = [[piece] if are_packs else piece for batch in cut for piece in batch]
        return pieces, [[len(piece) for piece in batch] for batch in cut]


def _is_single_pack(batch: list[Any]) -> bool:
    """Return whether a batch consists of one inner list: the indices of samples that are packed into one sequence."""
    return len(batch) == 1 and type(batch[0]) is list


@contextmanager
def refusing_damaged_order(epoch: int) -> Iterator[None]:
    """Turn the errors from parsing or reading a damaged sample order of ``epoch`` into :class:`RunMismatch`."""
    try:
        yield
    except (ValueError, LookupError, TypeError, RecursionError) as error:
        raise RunMismatch(
            f"The run's order of the data for epoch {epoch} can't be read.",
            "Start the same script on every machine. For a new run, use another mailbox.",
        ) from error


def _unwrap_batch_sampler(sampler: Any) -> Any:
    """Return the batch sampler inside Accelerate's ``BatchSamplerShard``, or else ``sampler`` itself.

    The sampler of ms-swift has the same name, and wraps nothing.
    """
    return getattr(sampler, "batch_sampler", sampler) if is_a(sampler, "BatchSamplerShard") else sampler


def _unshard(sampler: Any) -> Any:
    """Return a batch sampler with the batches of all processes, given the ``sampler`` of one process.

    Returns None if the script divides the data with neither Accelerate nor a ``DistributedSampler``.
    """
    if (inner := _unwrap_batch_sampler(sampler)) is not sampler:
        return inner
    indices: Any = sampler.sampler if type(sampler) is BatchSampler else None
    if type(indices) is not DistributedSampler and type(indices).__name__ != "DistributedSamplerWrapper":
        return None
    undivided = copy.copy(indices)
    length = len(cast(Sized, indices.dataset))
    vars(undivided).update(rank=0, num_replicas=1, num_samples=length, total_size=length)
    return BatchSampler(undivided, sampler.batch_size, sampler.drop_last)


class GivenIndices:
    """A sampler or batch sampler that yields from ``items``, an iterator that its owner sets before each use.

    Args:
        length: What ``len()`` reports, whatever ``items`` yields.
    """

    def __init__(self, length: int) -> None:
        self.items: Iterator[object] = iter(())
        self._length = length

    def copy_loader(self, loader: "DataLoader[object]") -> "DataLoader[object]":
        """Return a copy of ``loader`` that takes each batch's indices from this sampler, and keeps their order."""
        copied = (with_sampler if loader.batch_sampler is None else with_batches)(loader, self)
        vars(copied)["in_order"] = True  # otherwise a batch could count for another step
        return copied

    def __iter__(self) -> Iterator[object]:
        return self.items

    def __len__(self) -> int:
        return self._length


def find_indexed(loader: object) -> "DataLoader[object] | None":
    """Return the PyTorch ``DataLoader`` in ``loader`` if each process reads its dataset by index; otherwise None."""
    torch_loader = unwrap(loader)
    is_indexed = isinstance(torch_loader, DataLoader) and not isinstance(torch_loader.dataset, IterableDataset)
    return cast("DataLoader[object]", torch_loader) if is_indexed and not is_a(loader, "DataLoaderDispatcher") else None


def _has_shards(loader: object) -> bool:
    """Return whether ``loader`` is, or wraps, a plain ``DataLoader`` over a plain ``datasets.IterableDataset``.

    Subclasses of either don't count, because they may read the stream in their own way.
    """
    torch_loader = unwrap(loader)
    stream_class = getattr(sys.modules.get("datasets"), "IterableDataset", None)
    return type(torch_loader) is DataLoader and type(torch_loader.dataset) is stream_class


def draw_order(sampler: Iterable[object], batches: int) -> EpochOrder:
    """Iterate over ``sampler``, and return up to ``batches`` of its batches of indices in a compact form."""
    inner = cast(RandomSampler, getattr(sampler, "sampler", None))
    is_plain_shuffle = type(inner) is RandomSampler or type(inner).__name__ == "SeedableRandomSampler"
    if type(sampler) is not BatchSampler or not is_plain_shuffle or len(inner.data_source) >= 2**32:
        return EpochOrder.of(itertools.islice(sampler, batches))

    # The common case is quicker without a list for each batch.
    indices = iter(inner)
    wanted = batches * sampler.batch_size
    order = EpochOrder.of_indices(
        indices, min(wanted, len(sampler) * sampler.batch_size, len(inner)), sampler.batch_size
    )
    # At its end, PyTorch's sampler shuffles everything once more. That only matters for a generator that is used again.
    if inner.generator is not None and wanted > len(inner):
        deque(indices, maxlen=0)
    return order


def _has_custom_sampler(loader: "DataLoader[object]") -> bool:
    """Return whether ``loader`` has a sampler that comes from neither PyTorch nor Accelerate.

    Such a sampler may pack samples, and so decide how many batches there are.
    """
    batch_sampler = getattr(loader.batch_sampler, "batch_sampler", loader.batch_sampler)  # inside Accelerate's
    samplers = batch_sampler, getattr(batch_sampler, "sampler", loader.sampler)
    return any(
        sampler is not None and not type(sampler).__module__.startswith(("torch.", "accelerate."))
        for sampler in samplers
    )
