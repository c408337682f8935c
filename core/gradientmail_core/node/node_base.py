"""The base class of all nodes: heartbeats, background tasks, failures and leaving.

A session and the simulator use a node in this order: :meth:`~NodeBase.find_run`, :meth:`~NodeBase.join`,
:meth:`~NodeBase.wait_for_nodes`, :meth:`~NodeBase.resume_from_checkpoint`, :meth:`~NodeBase.start_training`. At the
end come :meth:`~NodeBase.prepare_to_leave` and :meth:`~NodeBase.leave`, or :meth:`~NodeBase.abort` at any time.
"""

import asyncio
import contextlib
import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Coroutine, Mapping, Sequence
from typing import Generic, Protocol, TypeVar

from gradientmail_core.algorithms.global_batch import BatchPart, Division, advance_divisions
from gradientmail_core.errors import RunMismatch, SessionFailed
from gradientmail_core.events import SessionEnded
from gradientmail_core.mailbox.base import CreateGuarantee
from gradientmail_core.membership.learner_interface import FINISHED, LearnerInterface, Leaving
from gradientmail_core.membership.min_nodes import must_wait, wait_for_nodes
from gradientmail_core.membership.presence import Heartbeats
from gradientmail_core.membership.roles import Role
from gradientmail_core.membership.run import Host
from gradientmail_core.membership.run_lookup import FoundRun, find_run, list_heartbeat_keys
from gradientmail_core.membership.run_view import RunView
from gradientmail_core.membership.same_model import JoiningModel
from gradientmail_core.protocol.keys import HEARTBEATS
from gradientmail_core.protocol.parallel_transfers import run_together
from gradientmail_core.tensors.model import FlatArray, Model
from gradientmail_core.tensors.schema import FragmentLayout, Schema
from gradientmail_core.utils.clock import DeadlineExceeded
from gradientmail_core.utils.polling import PAID

MAX_POISONED = 3
"""The number of results in a row that are not finite, or far too large, after which a node leaves."""


def make_divergence_error(node: str) -> SessionFailed:
    """Return the error for a node that must leave because its updates were repeatedly NaN or far too large."""
    return SessionFailed(
        f"{node} has trained {MAX_POISONED} times in a row to values that can't be merged: "
        "they are not finite, or far too large.",
        "Check its learning rate, data, precision and hardware before it joins again.",
    )


T = TypeVar("T")
L = TypeVar("L", bound=LearnerInterface, covariant=True)

LEASE_RELEASE_SECONDS = 2.0  # one request to a store that works
LEAVE_MARGIN_SECONDS = 10.0
"""Extra time for a node that leaves.

It covers the requests after the last wait, and nodes that started together, which finish within a few seconds of each
other. Waiting longer would feel like a hang.
"""


class EngineLoop(Protocol):
    """Lets the training thread call functions on the engine thread, which runs the node's event loop."""

    def call(self, function: Callable[[], T]) -> T:
        """Call ``function`` on the loop's thread and return its result."""
        ...

    def call_soon(self, function: Callable[[], object]) -> None:
        """Call ``function`` on the loop's thread, without waiting."""
        ...


class NodeBase(ABC, Generic[L]):
    """Base class of a node: one training process that takes part in a run, with DiLoCo or gossip.

    It sends heartbeats, runs background tasks, and defines the steps of joining and leaving. A session or the simulator
    creates it and calls these steps. Its methods run on the engine thread's event loop, unless they name another
    thread.

    A background task that fails ends neither the node nor its other tasks. The first exception is kept in
    :attr:`failure`, and the training thread decides what to do about it.

    Args:
        min_nodes: How many nodes, this one included, :meth:`wait_for_nodes` waits for.
        role: Whether this node trains, aggregates, or both.
        listed_prefix: The prefix of the mailbox that the node lists to see the others. It must contain the heartbeats.
    """

    def __init__(
        self,
        host: Host,
        run_view: RunView,
        *,
        min_nodes: int = 1,
        role: Role = "both",
        listed_prefix: str = HEARTBEATS,
    ) -> None:
        self._host = host
        self.run_view = run_view
        self._heartbeats = Heartbeats(run_view, self._get_local_step, prefix=listed_prefix, role=role)
        self._min_nodes = min_nodes
        self._run_has_commits = False
        self._divisions: tuple[Division, ...] = ()
        self._may_write = True
        """False if the mailbox holds something that this version doesn't understand."""
        self._learner: L | None = None
        self._tasks: list[asyncio.Task[None]] = []
        self._on_failure: Callable[[BaseException], None] = lambda failure: None
        self.is_elected_syncer = False
        """True while this node aggregates for all others and its training must stand still."""
        self.failure: BaseException | None = None

    @property
    def host(self) -> Host:
        """This process's node name, mailbox, clock and event callback."""
        return self._host

    # -- joining -------------------------------------------------------------------------------------------

    async def find_run(self) -> FoundRun | None:
        """Look for an existing run in the mailbox, and send this node's first heartbeat.

        Returns:
            The run, or None if no node has created it yet.

        Raises:
            RunMismatch: The mailbox holds other objects, or a run that this version can't read. No heartbeat is sent
                then.
        """

        async def continue_heartbeats() -> None:
            self._heartbeats.continue_from(await list_heartbeat_keys(self._host))

        try:
            _, found = await run_together(continue_heartbeats(), find_run(self._host))
        except RunMismatch:
            self._may_write = False
            raise
        await self._heartbeats.send()
        return found

    @abstractmethod
    async def join(
        self,
        found: FoundRun | None,
        schema: Schema,
        frozen: str | None,
        layouts: Sequence[FragmentLayout],
        parameters: Sequence[FlatArray],
        model: JoiningModel | None = None,
    ) -> object:
        """Join the run and load its newest merged parameters. If there is no run yet, create it.

        Args:
            found: The result of :meth:`find_run`.
            schema: The names and shapes of the model's trainable tensors.
            frozen: The fingerprint of the model's frozen parameters.
            layouts: How these tensors are divided into fragments, which are merged separately.
            parameters: This node's values of each fragment. A new run starts from them.
            model: The model's description, which is compared with the run's.

        Raises:
            SchemaMismatch: The run trains other tensors.
            RunMismatch: The run has another model or other settings.
            ConfigurationError: This node's model or settings can't be used for the run.
        """

    async def wait_for_nodes(self, patience: float = math.inf, is_needless: Callable[[], bool] = bool) -> None:
        """Wait until ``min_nodes`` nodes are present, then announce in a heartbeat that this node trains.

        The node doesn't wait if the run has already merged something.

        Args:
            patience: The longest wait, in seconds.
            is_needless: Polled during the wait, which ends when it returns True. The default never does.
        """
        if patience and must_wait(self._min_nodes, run_has_commits=self._run_has_commits):
            await wait_for_nodes(self.run_view, self._heartbeats, self._min_nodes, None, patience, is_needless)
        await self._heartbeats.send("t")
        if self.batch_share is not None:
            self._start_task(self._watch_joining_nodes())

    async def wait_for_new_sessions(self, earlier: frozenset[str]) -> None:
        """Before a second training in the same run, wait until ``min_nodes`` nodes have started a new session.

        The wait lasts at most the progress timeout.

        Args:
            earlier: The incarnations (random ids of sessions) of the previous training, which don't count.
        """
        if self._min_nodes > 1:
            await wait_for_nodes(
                self.run_view, self._heartbeats, self._min_nodes, earlier, self._host.timeouts.progress
            )

    async def _watch_joining_nodes(self) -> None:
        """List the heartbeats about once a second or more often, for as long as any node is joining.

        Nodes that start together train on the same samples of a global batch until they see each other.
        """
        started_at = self._host.clock.now()
        while self.run_view.nodes.has_joining_node():
            await self._host.clock.sleep(PAID.pause(self._host.clock.now() - started_at, ceiling=1.0))
            await self._heartbeats.list_nodes()

    def load_state_dict(self, state: Mapping[str, object] | None) -> None:
        """Check a state from :meth:`state_dict` and keep it for :meth:`resume_from_checkpoint`.

        None discards the state kept before. The base class ignores the state.

        Raises:
            ConfigurationError: ``state`` is neither None nor a result of :meth:`state_dict`.
        """

    async def resume_from_checkpoint(self) -> None:
        """Continue from the state given to :meth:`load_state_dict`, if any. The base class does nothing."""

    @abstractmethod
    def start_training(self, model: Model, loop: EngineLoop, wake: Callable[[], None]) -> L:
        """Write the run's parameters into ``model``, start the node's tasks, and return the learner.

        Called on the training thread. ``wake`` is called on any thread when the training thread has something to
        look at: received parameters, a :attr:`failure`, or a change of :attr:`is_elected_syncer`.
        """

    # -- training ------------------------------------------------------------------------------------------

    def pause_training(self) -> None:
        """Announce in a heartbeat that this node pauses its training, so that no merge round waits for it."""
        self._start_task(self._heartbeats.send("e"))

    def resume_training(self) -> None:
        """Announce in a heartbeat that this node trains again after a pause."""
        self._start_task(self._heartbeats.send("t"))

    @abstractmethod
    async def state_dict(self) -> dict[str, object]:
        """Return the node's state for a checkpoint, as plain JSON. The training thread must wait meanwhile."""

    @property
    @abstractmethod
    def run_id(self) -> str:
        """The run's id; empty before :meth:`join`."""

    @property
    @abstractmethod
    def layouts(self) -> tuple[FragmentLayout, ...]:
        """The layout of each fragment (separately merged part) of the run's model; empty before :meth:`join`."""

    @property
    @abstractmethod
    def create_guarantee(self) -> CreateGuarantee:
        """Whether the run's store picks exactly one winner when several nodes create the same object."""

    @property
    @abstractmethod
    def rounds_seen(self) -> int:
        """The number of finished merge rounds that this node knows of, summed over all fragments."""

    @property
    @abstractmethod
    def merged_tokens(self) -> int:
        """The number of training tokens of all nodes that were merged so far, averaged over the fragments."""

    @property
    @abstractmethod
    def batch_share(self) -> int | None:
        """How many samples of each global batch this node trains on; None if ``global_batch_size`` isn't set."""

    def _divide_batch(self, nodes: Collection[str]) -> Mapping[str, int]:
        """Return how many samples of a global batch each node gets; empty if ``global_batch_size`` isn't set."""
        return {}

    def find_batch_part(self) -> BatchPart | None:
        """Return which part of the next global batch this node trains on. Called on the training thread.

        The batch is divided again when nodes come or go. Returns None before training starts, and if
        ``global_batch_size`` isn't set.
        """
        if self._learner is None or self.batch_share is None:
            return None
        nodes = self.run_view.nodes
        node = self._host.node

        # A node that pauses trains its part later.
        paused = set(nodes.live_trainers()).difference(nodes.active_nodes())
        shares = self._divide_batch({node, *nodes.live_learners(), *paused})

        # A node that leaves has trained further than the merges show so far.
        leavers = nodes.leaving_nodes().intersection(self._divisions[-1].shares if self._divisions else ()) - {node}
        last_steps = (heartbeat.step for name, heartbeat in nodes.known.heartbeats.items() if name in leavers)
        newest = Division(max([self.run_view.newest_step, *last_steps]), shares)
        step = max(self.run_view.get_global_step(), self._get_local_step())
        self._divisions = advance_divisions(self._divisions, newest, step)
        return self._divisions[0].part_of(node)

    @property
    def live_learners(self) -> int:
        """The number of nodes that train now, this one included; at least 1."""
        return max(len(self.run_view.nodes.live_learners()), 1)

    @property
    def live_trainers(self) -> int:
        """The number of responding nodes that train now or pause, this one included; at least 1."""
        return max(len({*self.run_view.nodes.live_trainers()} - self.run_view.nodes.silent), 1)

    # -- leaving -------------------------------------------------------------------------------------------

    @property
    def can_others_merge(self) -> bool:
        """Whether other nodes can merge this node's uploaded updates, so that it can leave without waiting."""
        return False

    @property
    def _leaving(self) -> Leaving:
        """How this node leaves the run; a normal finish if nothing else was announced."""
        return self.run_view.leaving or FINISHED

    @property
    def has_published_all(self) -> bool:
        """Whether this node has uploaded all its training to the store. The base class always says no."""
        return False

    @property
    def progress(self) -> int:
        """A counter that grows while leaving makes progress. :meth:`leave_or_abort` waits as long as it does."""
        return self.rounds_seen

    @property
    def dependent_nodes(self) -> tuple[str, ...]:
        """The other nodes that still need this node for their merges, so that it should stay for them.

        These are the nodes that train or finish, if the run lets only this node aggregate. Otherwise there are none.
        """
        return ()

    @abstractmethod
    def prepare_to_leave(self, leaving: Leaving = FINISHED) -> None:
        """Tell the other nodes that this node is leaving. Merge rounds in progress are still completed."""

    @abstractmethod
    async def leave(self, patience: float) -> None:
        """Finish the work that other nodes wait for, then release the lease by announcing that this node left.

        Args:
            patience: The seconds that each of these two phases may take.
        """

    async def leave_or_abort(self, patience: float, timeout: float | None = None) -> None:
        """Leave the run in good order, or abort if the mailbox doesn't answer in time.

        While a node trains, requests are repeated for as long as an outage takes, but a node that leaves must end. The
        last rounds of a large model take long, so the time limit starts again if :attr:`progress` has changed, unless
        the node was preempted or interrupted.

        Args:
            patience: Passed to :meth:`leave`.
            timeout: The time limit in seconds, at least ``LEAVE_MARGIN_SECONDS``. None means twice ``patience`` plus
                that margin.
        """
        limit = 2 * patience if timeout is None else timeout - LEAVE_MARGIN_SECONDS
        leave_task = asyncio.ensure_future(self.leave(patience))
        try:
            while True:
                progress_before = self.progress
                with contextlib.suppress(DeadlineExceeded):
                    return await self._host.clock.within(
                        max(limit, 0.0) + LEAVE_MARGIN_SECONDS, asyncio.shield(leave_task)
                    )
                if self._leaving.is_hurried or self.progress == progress_before:
                    break
        finally:
            leave_task.cancel()
        await self.abort("the mailbox did not answer while leaving; the lease expires by itself")

    async def abort(self, reason: str) -> None:
        """Stop all tasks at once, publish no more training, and emit :class:`SessionEnded` with ``reason``.

        If the store answers quickly, a last heartbeat tells the other nodes that this node has left.
        """
        await self.stop()
        if self._may_write:
            with contextlib.suppress(Exception):  # a lease that can't be released expires by itself
                await self._host.clock.within(LEASE_RELEASE_SECONDS, self._heartbeats.send("x"))
        self._host.emit(SessionEnded(self._host.node, self.rounds_seen, reason))

    async def stop(self) -> None:
        """Cancel all background tasks and wait for them to end, without telling the other nodes."""
        tasks = self._tasks
        self._tasks = []
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    # -- tasks ---------------------------------------------------------------------------------------------

    def add_background_task(self, work: Coroutine[object, object, None]) -> None:
        """Run ``work`` as a task that is cancelled when the node stops. An exception in it fails the node."""
        self._start_task(work)

    def _start_task(self, work: Coroutine[object, object, None]) -> asyncio.Task[None]:
        """Start and return a background task that :meth:`stop` cancels, and whose exception fails the node."""
        task = asyncio.ensure_future(work)
        self._tasks.append(task)
        task.add_done_callback(self._on_task_done)
        return task

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        """Forget a finished task. If it raised the node's first exception, store that in :attr:`failure`."""
        if task in self._tasks:
            self._tasks.remove(task)
        if task.cancelled():
            return
        failure = task.exception()
        if failure is not None and self.failure is None:
            self.failure = failure
            self._on_failure(failure)

    def _get_local_step(self) -> int:
        """Return the number of optimizer steps of this node; 0 before training starts."""
        return self._learner.state.local_step if self._learner is not None else 0
