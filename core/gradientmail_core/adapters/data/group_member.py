"""Reads one of several ``DataLoader`` objects that a trainer uses side by side in a shared job.

The first node that reaches a pass over the loader draws its order, and publishes it for the others.
"""

from collections import deque
from collections.abc import Iterator

from torch.utils.data import DataLoader

from gradientmail_core.adapters.data.batch_source import JobSteps, Ranks, find_batches
from gradientmail_core.adapters.data.epoch_order import EpochOrder, decode_orders, encode_orders
from gradientmail_core.adapters.data.loader_source import NO_BATCH, GivenIndices, draw_order, refusing_damaged_order
from gradientmail_core.adapters.data.torch_loader_copies import set_epoch
from gradientmail_core.errors import ConfigurationError
from gradientmail_core.protocol.step_shape import StepShape
from gradientmail_core.utils.arithmetic import ceil_div


class GroupMember:
    """Reads this node's batches from one loader of a group, in the order that all nodes have agreed on.

    A batch is identified by its step and its *place*: its position in the group's epoch. A loader that is shorter than
    that epoch makes several *laps* in it.

    Args:
        number: The position of ``loader`` in the group.
        steps: The number of steps in the whole job.

    Attributes:
        length: The number of batches in a lap.
        depth: The number of steps that the loader's workers prefetch.
    """

    def __init__(self, loader: "DataLoader[object]", number: int, shape: StepShape, steps: int, ranks: Ranks) -> None:
        self._original = loader
        self._number = number
        self._shape = shape
        self._job_steps = steps
        self._ranks = ranks
        self.length = len(loader)
        self.depth = ceil_div(loader.num_workers * (loader.prefetch_factor or 0), shape.accumulate)
        self._indices = GivenIndices(self.length)
        self._copy = self._indices.copy_loader(loader)
        self._iterator: Iterator[object] = iter(())
        self._requested: deque[tuple[int, int]] = deque()
        """The step and the place of each batch that the loader has asked for and not yet delivered."""
        self._orders: dict[tuple[int, int], list[EpochOrder]] = {}
        """The order of each process, by epoch and lap."""
        self._earlier_orders: dict[tuple[int, int], list[EpochOrder]] = {}

    def continue_after(self, earlier: "GroupMember") -> None:
        """Take over the sample orders that the same loader had in the job's ``earlier`` stage."""
        self._earlier_orders = earlier._earlier_orders | earlier._orders

    def start(self, step: int, place: int, job: JobSteps) -> None:
        """Restart the loader at the batch of ``step`` that has position ``place`` in the group's epoch."""
        if job.has_jumped and job.compares_data:
            self._copy.generator = None  # it would give the workers of all nodes the same seeds
        self._requested.clear()
        self._indices.items = self._list_indices(step, place, job)
        self._iterator = iter(self._copy)

    def read(self, step: int, place: int, job: JobSteps) -> object:
        """Return the batch of ``step`` that has position ``place`` in the epoch. Restarts the loader if necessary."""
        if not self._requested or (step, place) in self._requested:
            # Prefetched batches before the wanted one are dropped: another node has taken their steps.
            while (batch := next(self._iterator, NO_BATCH)) is not NO_BATCH:
                if self._requested.popleft() == (step, place):
                    return batch
                if (step, place) not in self._requested:
                    break

        self.start(step, place, job)
        batch = next(self._iterator)
        self._requested.popleft()
        return batch

    def close(self) -> None:
        """Release the loader's workers, and drop its prefetched batches."""
        self._iterator = iter(())
        self._requested.clear()
        vars(self._copy)["_iterator"] = None  # it holds persistent workers

    def _list_indices(self, first_step: int, first_place: int, job: JobSteps) -> Iterator[object]:
        """Yield the sample indices of this node's upcoming batches, from the given one to the end of its lap.

        The loader reads this as its sampler. Each batch is noted in ``_requested``.
        """
        shape = self._shape
        epoch = first_step // shape.epoch_steps
        lap = first_place // self.length
        orders = self._load_orders(epoch, lap, job)
        for step in job.upcoming():
            for place in find_batches(step, shape.epoch_batches, shape.accumulate):
                if step == first_step and place < first_place:
                    continue
                if (step // shape.epoch_steps, place // self.length) != (epoch, lap):
                    return
                with refusing_damaged_order(epoch):
                    indices = orders[self._ranks.rank].get(place % self.length)
                self._requested.append((step, place))
                yield indices

    def _load_orders(self, epoch: int, lap: int, job: JobSteps) -> list[EpochOrder]:
        """Return each process's sample order for pass number ``lap`` over the loader within ``epoch``.

        The first call draws an order and proposes it. The proposal of the first node counts, and is cached.
        """
        if (epoch, lap) not in self._orders:
            shape = self._shape
            earlier_batches = lap * self.length
            batches_until_job_ends = (self._job_steps - epoch * shape.epoch_steps) * shape.accumulate
            remaining_batches = min(shape.epoch_batches, batches_until_job_ends) - earlier_batches
            name = f"loader-{self._number}-epoch-{epoch}-pass-{lap}"
            if remaining_batches < min(self.length, shape.epoch_batches - earlier_batches):
                # A job that ends within a lap stores only a part of it, which is too short if the job is continued.
                name += f"-until-{self._job_steps}"

            own_orders = self._earlier_orders.pop((epoch, lap), None) or self._draw_orders(epoch, remaining_batches)
            proposal = encode_orders(1, min(remaining_batches, self.length), own_orders)
            agreed = self._ranks.gather(job.agree_on_bytes(name, proposal))[0]
            self._orders = {key: orders for key, orders in self._orders.items() if abs(key[0] - epoch) <= 1}
            with refusing_damaged_order(epoch):
                self._orders[epoch, lap] = decode_orders(agreed).orders
        return self._orders[epoch, lap]

    def _draw_orders(self, epoch: int, remaining_batches: int) -> list[EpochOrder]:
        """Draw one pass from the script's sampler in each process, and return the orders of all processes.

        Args:
            remaining_batches: How many batches the epoch needs from the start of this pass on.

        Raises:
            ConfigurationError: A sampler yields another number of batches than its length says.
        """
        loader = self._original
        needed = min(remaining_batches, self.length)
        sampler = loader.sampler if loader.batch_sampler is None else loader.batch_sampler
        set_epoch(sampler, epoch)
        # Asking a sampler for one more changes its generator, so do that only where the script does.
        reads_ahead = remaining_batches > needed or loader.num_workers > 0
        orders = self._ranks.gather(draw_order(sampler, needed + 1 if reads_ahead else needed))
        if any(min(len(order), remaining_batches) != needed for order in orders):
            raise ConfigurationError(
                f"Train loader {self._number} has a length of {self.length:,}, but its sampler has another number of "
                f"batches in epoch {epoch}.",
                "Use samplers with as many batches as their length says, or pass split_work=False.",
            )
        return orders
