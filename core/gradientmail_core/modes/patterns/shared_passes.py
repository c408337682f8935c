"""Distributes units among the nodes pass after pass, for data loaders, which hold several batches at once.

Each pass is a shared queue. A data loader must return the next batch before the last one was trained on. If it waited
for units that other nodes hold, two nodes could wait for each other. So a pass ends for a node when no unit is left to
claim.

Units that a crashed node held are claimed by others when it counts as gone, at the latest in their next pass. Those of
the very last pass can be lost, and so can units that it had trained but not merged. Passes are numbered; a late node
starts with the newest one.
"""

from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import TypeAlias

from gradientmail_core.errors import ConfigurationError
from gradientmail_core.modes.patterns.node_context import NodeContext
from gradientmail_core.modes.patterns.shared_queue import LoadedUnit, SharedQueue
from gradientmail_core.modes.patterns.unit_claims import UnitClaims

PassesState: TypeAlias = dict[str, dict[str, int]]
"""Number of finished units in each block that this node holds, by pass."""


@dataclass(frozen=True, slots=True)
class PassUnit:
    """One unit of work, such as a sample: its ``index`` within pass ``pass_number`` over the data."""

    pass_number: int
    index: int


@dataclass(frozen=True, slots=True)
class _HeldUnit:
    """A unit that this node has drawn, with the ``queue`` and the ``taken`` item through which it is marked trained."""

    queue: SharedQueue[int]
    taken: LoadedUnit[int]
    unit: PassUnit


def make_queue_name(name: str, number: int) -> str:
    """Return the name of the shared queue for pass ``number`` over the data called ``name``."""
    return f"{name}-{number:06d}"


async def find_current_pass(context: NodeContext, name: str, units: int, block: int) -> int:
    """Return the pass over the data with which a joining node begins: the newest, or the next if that is finished.

    Args:
        name: The name that the queues of all passes share.
        units: The number of units in a pass.
        block: The number of units that a node claims at once.
    """
    number = await _find_newest_started(context, name)
    if number < 0:
        return 0
    claims = UnitClaims(context, make_queue_name(name, number), units, block)
    await claims.refresh()
    return number + 1 if claims.is_finished else number


async def _find_newest_started(context: NodeContext, name: str) -> int:
    """Return the number of the newest pass over the data that any node has started; -1 if there is none.

    It is a binary search, so it takes only a few listings.
    """

    async def has_started(number: int) -> bool:
        return bool([entry async for entry in context.mailbox.list(f"units/{make_queue_name(name, number)}/")])

    # At least `low` passes have started, and fewer than `high`.
    high = 1
    while await has_started(high - 1):
        high *= 2
    low = high // 2
    while high - low > 1:
        middle = (low + high) // 2
        if await has_started(middle - 1):
            low = middle
        else:
            high = middle
    return low - 1


class SharedPasses:
    """Hands out batches of units, such as samples, from a queue that the nodes share for each pass over the data.

    A data loader's sampler calls :meth:`start_pass` for each epoch and :meth:`draw` for each batch, and the trainer
    calls :meth:`mark_trained` after each batch, all on the training thread. Units that remain of earlier passes come
    first.

    Args:
        units: The number of units in a pass.
        open_queue: Opens the queue of a pass, given its number.
        first: The number of the pass to begin with.
    """

    def __init__(self, units: int, open_queue: Callable[[int], SharedQueue[int]], first: int) -> None:
        if units < 1:
            raise ConfigurationError("The shared queue has no units.", "Use a dataset with at least one sample.")
        self._open_queue = open_queue
        self.pass_number = first
        self._unfinished_passes = [first - 1] if first else []
        self._remaining_queues: deque[tuple[int, SharedQueue[int]]] = deque()
        self._opened_queues: dict[int, SharedQueue[int]] = {}
        self._is_started = False
        self._is_exhausted = False
        self._units_to_redraw: deque[_HeldUnit] = deque()
        self._untrained_batches: deque[list[_HeldUnit]] = deque()
        self._saved_state: Mapping[str, Mapping[str, int]] = {}

    def start_pass(self, at_least: int = 0) -> None:
        """Continue the current pass, or start the next if it has ended, but no earlier one than ``at_least``.

        Units that were drawn but not trained on are drawn again first.
        """
        self._units_to_redraw.extendleft(reversed([held for batch in self._untrained_batches for held in batch]))
        self._untrained_batches.clear()
        next_pass = self.pass_number + 1 if self._is_exhausted else self.pass_number
        number = max(next_pass, at_least)
        if self._is_started and number == self.pass_number:
            return

        if self._is_started:
            self._unfinished_passes.append(self.pass_number)
        self._is_started = True
        self._is_exhausted = False
        self.pass_number = number
        self._remaining_queues = deque(
            (opened, self._open_pass(opened)) for opened in [*self._unfinished_passes, number]
        )

    def draw(self, count: int) -> list[PassUnit]:
        """Return the next ``count`` units as one batch, or fewer at the end of the pass. May wait for the store."""
        batch: list[_HeldUnit] = []
        while len(batch) < count and (held := self._take_next()) is not None:
            batch.append(held)
        if batch:
            self._untrained_batches.append(batch)
        return [held.unit for held in batch]

    def mark_trained(self) -> None:
        """Mark the oldest batch of drawn units as trained."""
        if self._untrained_batches:
            for held in self._untrained_batches.popleft():
                held.queue.mark_trained(held.taken)

    def discard_last(self) -> None:
        """Skip the newest batch on all nodes: it counts as trained together with the batch before."""
        discarded = self._untrained_batches.pop() if self._untrained_batches else []
        if self._untrained_batches:
            self._untrained_batches[-1].extend(discarded)
        else:
            for held in discarded:
                held.queue.mark_trained(held.taken)

    def state_dict(self) -> PassesState:
        """Return the number of finished units in each block that this node holds, by pass, for a checkpoint."""
        states = {str(number): queue.state_dict() for number, queue in self._opened_queues.items()}
        return {number: state for number, state in states.items() if state}

    def load_state_dict(self, state: Mapping[str, Mapping[str, int]]) -> None:
        """Continue the blocks that this node held at a checkpoint. Call it before :meth:`start_pass`."""
        self._saved_state = dict(state)

    def _open_pass(self, number: int) -> SharedQueue[int]:
        """Open and return the queue of pass ``number``, with the progress from a checkpoint if one was loaded."""
        queue = self._open_queue(number)
        queue.load_state_dict(self._saved_state.get(str(number), {}))
        self._opened_queues[number] = queue
        return queue

    def _take_next(self) -> _HeldUnit | None:
        """Return the next unit: one to draw again, or else one from the oldest pass that has any left to claim.

        Without any, this marks the current pass as ended for this node, and returns None.
        """
        if self._units_to_redraw:
            return self._units_to_redraw.popleft()
        while self._remaining_queues:
            number, queue = self._remaining_queues[0]
            taken = queue.take()
            if taken is not None:
                return _HeldUnit(queue, taken, PassUnit(number, taken.value))
            self._remaining_queues.popleft()
            if number in self._unfinished_passes and queue.is_finished:
                self._unfinished_passes.remove(number)
        self._is_exhausted = True
        return None
