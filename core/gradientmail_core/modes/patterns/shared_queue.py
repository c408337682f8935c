"""A queue of units that all nodes of a run share. Faster nodes process more of them.

    for sample in session.shared_queue(units=1000, load=read_shard):
        train(sample)
        session.step()

A background thread claims units in blocks and loads them ahead. A unit counts as finished when the loop asks for the
next one. If the loop is left early, other nodes continue with the remaining units. The loop ends when all units are
finished on all nodes.
"""

import queue
import threading
from collections.abc import Callable, Coroutine, Iterator, Mapping
from concurrent.futures import Future, wait
from contextlib import AbstractContextManager
from dataclasses import dataclass, replace
from typing import Any, Generic, Protocol, TypeAlias, TypeVar

from gradientmail_core.errors import ConfigurationError
from gradientmail_core.modes.patterns.unit_claims import ClaimedBlock, UnitClaims

V = TypeVar("V")
T = TypeVar("T")

STOP_CHECK_SECONDS = 0.1
"""How often the loading thread checks for a stop while it waits for room in the queue."""
PAUSE_AFTER_SECONDS = 1.0
"""After the training loop has waited this long for a unit, merges stop waiting for this node."""
RELEASE_TIMEOUT_SECONDS = 30.0


class EventLoop(Protocol):
    """Runs coroutines on the node's event loop, which sends the requests to the store, from another thread."""

    def run(self, work: Coroutine[Any, None, T]) -> T:
        """Run ``work`` and return its result."""
        ...

    def spawn(self, work: Coroutine[Any, None, T]) -> "Future[T]":
        """Start ``work`` without waiting for it."""
        ...


@dataclass(frozen=True, slots=True)
class LoadedUnit(Generic[V]):
    """A claimed unit and what ``load`` returned for it."""

    block: ClaimedBlock
    unit: int
    value: V


@dataclass(frozen=True, slots=True)
class _End:
    """The last item from the loading thread. ``failure`` is the exception that has ended it, if any."""

    failure: BaseException | None = None


_Item: TypeAlias = LoadedUnit[V] | _End


class SharedQueue(Generic[V]):
    """Iterates over this node's share of numbered units of work, such as files, which all nodes claim from one queue.

    ``Session.shared_queue`` creates it. A background thread claims and loads the units, and the training thread
    iterates. Iterate over it once. A loop that holds several units at a time calls :meth:`take` and
    :meth:`mark_trained` instead.

    Args:
        claims: Claims the blocks.
        loop: Sends the requests.
        load: Loads a unit by its number, on a background thread.
        ahead: How many units to load in advance.
        pause: A context manager that is active while the training loop waits for a unit, so that merges don't wait for
            this node.
        wait: Whether to wait for units that other nodes hold, in case they are released. Otherwise, the queue ends when
            no unit is left to claim.
    """

    def __init__(
        self,
        claims: UnitClaims,
        loop: EventLoop,
        load: Callable[[int], V],
        *,
        ahead: int,
        pause: Callable[[], AbstractContextManager[None]],
        wait: bool = True,
    ) -> None:
        if ahead < 1:
            raise ConfigurationError(f"ahead is {ahead}.", "Load at least 1 unit ahead.")
        self._claims = claims
        self._loop = loop
        self._load = load
        self._pause_node = pause
        self._wait = wait
        self._is_started = False
        self._is_exhausted = False
        self._ready: queue.Queue[_Item[V]] = queue.Queue(ahead)
        self._stopping = threading.Event()
        self._lock = threading.Lock()
        self._blocks: dict[int, ClaimedBlock] = {}
        self._finishing: list[Future[None]] = []

    def __iter__(self) -> Iterator[V]:
        """Yield each loaded unit, and mark it as finished when the next is asked for. Release the rest at the end."""
        try:
            while (taken := self.take()) is not None:
                yield taken.value
                self.mark_trained(taken)
        finally:
            self.release()

    def take(self) -> LoadedUnit[V] | None:
        """Return the next unit once it is loaded; None at the end. Raises the errors of ``load`` and of the store."""
        if not self._is_started:
            self._is_started = True
            threading.Thread(target=self._load_ahead, name="gradientmail-units", daemon=True).start()
        if self._is_exhausted:
            return None
        item = self._wait_for_item()
        if isinstance(item, _End):
            self._is_exhausted = True
            if item.failure is not None:
                raise item.failure
            return None
        return item

    @property
    def is_finished(self) -> bool:
        """Whether all units are known to be finished."""
        return self._claims.is_finished

    def state_dict(self) -> dict[str, int]:
        """Return the number of finished units in each block that this node holds, for a checkpoint."""
        with self._lock:
            return {str(index): block.done for index, block in self._blocks.items()}

    def load_state_dict(self, state: Mapping[str, int]) -> None:
        """Continue the blocks that this node held at a checkpoint. Call it before iterating."""
        self._claims.restore_progress({int(index): int(done) for index, done in state.items()})

    def release(self, seconds: float = RELEASE_TIMEOUT_SECONDS) -> None:
        """Stop loading and release unfinished blocks. Does nothing if it was called before, or after :meth:`stop`.

        If that takes longer than ``seconds``, it continues in the background.
        """
        with self._lock:
            blocks = [] if self._stopping.is_set() else list(self._blocks.values())
            self._blocks = {}
            finishing = [] if self._stopping.is_set() else self._finishing
            self._finishing = []
            self._stopping.set()
        releasing = [*finishing, *(self._loop.spawn(self._claims.release(block)) for block in blocks)]
        for future in wait(releasing, seconds).done:
            future.result()

    def stop(self) -> None:
        """Stop loading without writing anything. Other nodes can claim the units when this node counts as gone."""
        self._stopping.set()

    def _wait_for_item(self) -> _Item[V]:
        """Wait for the loading thread's next item. After a second, pause the node, so that merges don't wait for it."""
        try:
            return self._ready.get(timeout=PAUSE_AFTER_SECONDS)
        except queue.Empty:
            with self._pause_node():
                return self._ready.get()

    def mark_trained(self, taken: LoadedUnit[V]) -> None:
        """Mark ``taken`` as finished. The units of a block must be finished in order.

        After a block's last unit, the block is recorded as finished in the store, in the background.
        """
        with self._lock:
            if self._stopping.is_set():
                return
            index = taken.block.index
            unit = taken.unit
            current = replace(self._blocks[index], done=unit + 1 - taken.block.first)
            self._blocks[index] = current
            is_finished = unit + 1 == current.last
            if is_finished:
                del self._blocks[index]
        if is_finished:
            self._finishing = [future for future in self._finishing if not future.done()]
            self._finishing.append(self._loop.spawn(self._claims.finish(current)))

    def _load_ahead(self) -> None:
        """Claim and load block after block until none is left or the queue is stopped. The loading thread runs this.

        The end, or an exception, reaches the training thread as an ``_End`` item.
        """
        try:
            while not self._stopping.is_set() and (block := self._claim_block()) is not None:
                if not self._hold_block(block) or not self._load_block(block):
                    return
            self._enqueue(_End())
        except BaseException as failure:
            self._enqueue(_End(failure))

    def _claim_block(self) -> ClaimedBlock | None:
        """Claim the next block of units in the store, and return it; None if this node gets no more."""
        return self._loop.run(self._claims.claim(wait=self._wait))

    def _hold_block(self, block: ClaimedBlock) -> bool:
        """Add a block to those this node holds. If the queue was released meanwhile, release it and return False."""
        with self._lock:
            was_released = self._stopping.is_set()
            if not was_released:
                self._blocks[block.index] = block
        if was_released:
            self._loop.run(self._claims.release(block))
        return not was_released

    def _load_block(self, block: ClaimedBlock) -> bool:
        """Load a block's remaining units, and queue them for the training loop. Return False after a stop."""
        return all(self._enqueue(LoadedUnit(block, unit, self._load(unit))) for unit in block.units)

    def _enqueue(self, item: _Item[V]) -> bool:
        """Pass ``item`` to the training loop, waiting for room. Return False if the queue is stopped before that."""
        while not self._stopping.is_set():
            try:
                self._ready.put(item, timeout=STOP_CHECK_SECONDS)
                return True
            except queue.Full:
                continue
        return False
