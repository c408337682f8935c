"""Shared queues, barriers and ranks for a training loop. Their requests are made on the engine thread.

While the training thread waits here, the session is paused, so that no round waits for this node.
"""

import time
from collections.abc import Callable, Coroutine
from concurrent.futures import wait
from contextlib import AbstractContextManager
from typing import Any, TypeVar
from zlib import crc32

from gradientmail_core.errors import RankLost
from gradientmail_core.membership.run import Host
from gradientmail_core.modes.patterns.barrier import wait_at_barrier
from gradientmail_core.modes.patterns.node_context import NodeContext
from gradientmail_core.modes.patterns.ranks import MAX_RANKS, Ranks
from gradientmail_core.modes.patterns.shared_passes import SharedPasses, find_current_pass, make_queue_name
from gradientmail_core.modes.patterns.shared_queue import SharedQueue
from gradientmail_core.modes.patterns.unit_claims import UnitClaims
from gradientmail_core.node.node_base import NodeBase
from gradientmail_core.protocol.pattern_records import RankKey
from gradientmail_core.session.runtime.background_thread import BackgroundLoop
from gradientmail_core.utils.limits import check_limit

T = TypeVar("T")
V = TypeVar("V")

STEPS_PER_ORDER = 1000
"""A node that joins this many steps later gets another data order, so it doesn't repeat what others have trained."""


def load_unit_number(unit: int) -> int:
    """Return ``unit`` unchanged. This is the default ``load`` function of a shared queue, which then yields numbers."""
    return unit


class SessionPatterns:
    """Lets a joined session coordinate with other nodes: shared work queues, barriers, ranks and data orders.

    A *rank* is one of a fixed number of parts of the data, which one node holds at a time. The session calls the
    methods on the training thread, and their requests run on the engine thread's ``loop``.

    Args:
        pause_and_wait: Returns the context in which the training thread waits, so that no round waits for this node.
    """

    def __init__(
        self,
        host: Host,
        node: NodeBase[Any],
        loop: BackgroundLoop,
        pause_and_wait: Callable[[], AbstractContextManager[None]],
    ) -> None:
        self._node = node
        self._loop = loop
        self._pause_and_wait = pause_and_wait
        self._queues: list[SharedQueue[Any]] = []
        self._ranks: Ranks | None = None
        self._rank: RankKey | None = None
        self._lost_rank: RankKey | None = None
        self._order_claim: RankKey | None = None
        self.data_order: int | None = None
        """The order in which this node reads its data, once it was chosen."""
        self._context = NodeContext(
            run=node.run_id,
            node=host.node,
            incarnation=host.incarnation,
            mailbox=node.run_view.host.mailbox,
            clock=host.clock,
            poll_seconds=host.timeouts.heartbeat_interval,
            make_nonce=host.new_nonce,
            is_alive=node.run_view.nodes.may_be_alive,
            emit=host.emit,
            create_guarantee=node.create_guarantee,
        )

    def shared_queue(
        self, units: int, load: Callable[[int], V], *, name: str, block: int, ahead: int
    ) -> SharedQueue[V]:
        """Return a queue of ``units`` numbered pieces of work, each of which goes to only one node of the run.

        Args:
            load: Returns the data of a unit from its number. It runs in the background.
            name: The queue's name in the run.
            block: How many units a node claims at once.
            ahead: How many units are loaded before they are needed.
        """
        units = check_limit("units", units)
        block = check_limit("block", block)
        ahead = check_limit("ahead", ahead)
        return self._create_queue(UnitClaims(self._context, name, units, block), load, ahead)

    def _create_queue(
        self, claims: UnitClaims, load: Callable[[int], V], ahead: int, *, wait: bool = True
    ) -> SharedQueue[V]:
        """Create a queue over ``claims``, and remember it so that its units are given back when the node leaves.

        Args:
            wait: Whether the queue waits for units that other nodes still hold, when no free one is left.
        """
        queue = SharedQueue(claims, self._loop, load, ahead=ahead, pause=self._pause_and_wait, wait=wait)
        self._queues.append(queue)
        return queue

    def shared_passes(self, units: int, *, name: str, block: int) -> SharedPasses:
        """Return ``units`` numbered pieces of work that all nodes share, with a new queue for each pass over them.

        It begins at the pass that the run has reached. A node claims ``block`` units at once.
        """
        units = check_limit("units", units)
        block = check_limit("block", block)
        claims_of_pass: dict[int, UnitClaims] = {}

        def open_pass(number: int) -> SharedQueue[int]:
            # Claims remember since when a node has been silent, so an unfinished pass keeps the ones it has.
            for finished in [old for old, claims in claims_of_pass.items() if claims.is_finished]:
                del claims_of_pass[finished]
            claims = claims_of_pass.setdefault(
                number, UnitClaims(self._context, make_queue_name(name, number), units, block)
            )
            return self._create_queue(claims, load_unit_number, ahead=block, wait=False)

        current_pass = self._run_paused(find_current_pass(self._context, name, units, block))
        return SharedPasses(units, open_pass, current_pass)

    def barrier(self, name: str, count: int, timeout: float | None) -> None:
        """Wait until ``count`` nodes, including this one, are at the barrier ``name``.

        Raises :class:`WaitTimeout` after ``timeout`` seconds, unless that is None.
        """
        count = check_limit("the barrier's count", count)
        timeout = check_limit("the barrier's timeout", timeout)
        self._run_paused(wait_at_barrier(self._context, name, count, timeout))

    def take_rank(self, count: int) -> int:
        """Claim one of ``count`` ranks (parts of the data) and return its number. Waits until a rank is free.

        A background task then keeps checking that this node still holds it.
        """
        is_watched = self._ranks is not None
        self._ranks = self._ranks or Ranks(self._context, check_limit("ranks", count))
        key = self._run_paused(self._ranks.acquire())
        self._rank = key
        self._lost_rank = None
        if not is_watched:
            self._loop.call(lambda: self._node.add_background_task(self._watch_rank()))
        return key.rank

    async def choose_data_order(self, step: int, earlier: int | None) -> int:
        """Claim a number that no other node has, from which this node's shuffling seeds follow. The first node gets 0.

        Later calls return the same number. On a store without conditional writes, it is a hash of the node's name.

        Args:
            step: The run's current step.
            earlier: The number of the process that this node continues, if any. It gets that again if it is still free.
        """
        if self.data_order is not None:
            return self.data_order
        if self._context.create_guarantee == "none":  # then nothing can be claimed
            self.data_order = crc32(self._context.node.encode())
            return self.data_order
        orders = Ranks(self._context, MAX_RANKS, "orders")
        wanted = None if earlier is None else earlier % MAX_RANKS
        claim = await orders.acquire(wanted)
        self._order_claim = claim
        order = claim.rank + MAX_RANKS * (step // STEPS_PER_ORDER)
        if earlier is not None and claim.rank == wanted:
            order = earlier
        self.data_order = order
        return order

    @property
    def rank(self) -> int | None:
        """The rank this node holds, if any."""
        return self._rank.rank if self._rank is not None else None

    def check_rank(self) -> None:
        """Raise :class:`RankLost`, once, if the rank went back to the node that held it before."""
        if self._lost_rank is not None:
            lost = self._lost_rank
            self._lost_rank = None
            raise RankLost(
                f"Rank {lost.rank} went back to the node that held it before, which was only slow.",
                "Take another one with session.take_rank(), or leave.",
            )

    def release(self, seconds: float) -> None:
        """Give back units, rank and order before the node leaves, in at most ``seconds``.

        Claims that aren't released in time expire with the node's lease.
        """
        deadline = time.monotonic() + seconds
        for queue in self._queues:
            queue.release(max(deadline - time.monotonic(), 0.0))
        claims = [claim.path for claim in (self._rank, self._order_claim) if claim is not None]
        releases = [self._loop.spawn(self._context.mailbox.delete(path)) for path in claims]
        for release in wait(releases, max(deadline - time.monotonic(), 0.0)).done:
            release.result()

    def stop(self) -> None:
        """Stop the background loading of all queues, without giving units back. The claims expire with the lease."""
        for queue in self._queues:
            queue.stop()

    def _run_paused(self, work: Coroutine[Any, None, T]) -> T:
        """Run ``work`` on the engine thread and return its result. No round waits for this node meanwhile."""
        with self._pause_and_wait():
            return self._loop.run(work)

    async def _watch_rank(self) -> None:
        """Keep polling whether this node still holds its rank, and record a loss for :meth:`check_rank` to raise."""
        while self._ranks is not None:
            await self._context.clock.sleep(self._context.poll_seconds)
            if self._rank is not None and not await self._ranks.still_holds(self._rank):
                self._lost_rank = self._rank
                self._rank = None
