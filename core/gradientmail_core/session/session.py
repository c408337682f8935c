"""The session: what a training loop calls to take part in a run.

The node itself runs on a background thread with an event loop of its own, so a session also works in a notebook, which
already runs a loop. Only the training thread touches the model.
"""

import logging
import math
import os
import random
import secrets
import signal
import sys
import threading
import time
import weakref
from collections.abc import Callable, Coroutine, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from types import TracebackType
from typing import Any, Self, SupportsFloat, TypeVar, cast

from gradientmail_core import large_arrays
from gradientmail_core.adapters import adapt_model, framework_of, has_other_processes
from gradientmail_core.adapters.optimizer_steps import call_after_steps
from gradientmail_core.adapters.own_order import OwnOrder
from gradientmail_core.adapters.seeding import node_seed, shift_random_seeds
from gradientmail_core.algorithms.batch_parts import BatchPart
from gradientmail_core.algorithms.diloco import DiLoCo
from gradientmail_core.clock import SystemClock
from gradientmail_core.diloco.job_share import JobShare
from gradientmail_core.diloco.learner import Learner
from gradientmail_core.diloco.node import Node
from gradientmail_core.engine.learner_interface import MAX_POISONED, LearnerInterface
from gradientmail_core.engine.node_base import LEASE_RELEASE_SECONDS, NodeBase
from gradientmail_core.engine.roles import check_training_role
from gradientmail_core.engine.run import Host
from gradientmail_core.engine.token_accounting import TokenAccounting
from gradientmail_core.errors import ConfigurationError, GradientMailError, SessionClosed, SessionFailed
from gradientmail_core.events import (
    Callback,
    Event,
    FragmentAligned,
    NodeInterrupted,
    NodePreempted,
    NodeWaiting,
    OldRunContinued,
    SessionSummary,
    WorkRepeated,
    combine_callbacks,
    join_names,
)
from gradientmail_core.mailbox import Mailbox, MeteredMailbox
from gradientmail_core.mailbox.prices import OWN_STORE, find_prices
from gradientmail_core.mailbox.protected import ProtectedMailbox
from gradientmail_core.mailbox.retrying import CONNECT_SECONDS, RetryingMailbox, RetryPolicy
from gradientmail_core.patterns.shared_passes import SharedPasses
from gradientmail_core.patterns.shared_queue import SharedQueue
from gradientmail_core.protocol.fragment_plan import manifest_schema
from gradientmail_core.protocol.keys import check_node_id
from gradientmail_core.protocol.liveness import Timeouts
from gradientmail_core.protocol.payload_uploader import OWN_STORE_SPEED, PayloadUploader
from gradientmail_core.session.algorithms import Algorithm, choose_algorithm, create_node, with_budget
from gradientmail_core.session.arguments import (
    check_numbers,
    default_node,
    length_of,
    parse_sample_count,
)
from gradientmail_core.session.background import BackgroundLoop, call_at_exit, make_fork_error
from gradientmail_core.session.deprecated import rename_variables
from gradientmail_core.session.description import describe_joining
from gradientmail_core.session.download import resolve_mailbox
from gradientmail_core.session.environment import find_ignored_variables, resolve_split_work
from gradientmail_core.session.handover import SessionHandover
from gradientmail_core.session.job import SessionJob, check_splitting
from gradientmail_core.session.migration.converted_mailbox import follow_conversion
from gradientmail_core.session.old_run import EarlierNodes, find_earlier_nodes
from gradientmail_core.session.patterns import SessionPatterns, load_unit_number
from gradientmail_core.session.preemption import WATCHER
from gradientmail_core.session.protection import name_node, protect_mailbox
from gradientmail_core.session.remote_checkpoint import Checkpointable, RemoteCheckpointer
from gradientmail_core.session.replacing import find_finished, note_finished, note_optimizer, replace_earlier_sessions
from gradientmail_core.session.sigterm import OPEN_SESSIONS, TERMINATION, control_c_enabled, read_grace
from gradientmail_core.session.split_data import SplitData
from gradientmail_core.session.statistics import SessionStatistics
from gradientmail_core.sinks.reporter import Reporter
from gradientmail_core.tensors.kernels import stop_threads
from gradientmail_core.tensors.model import FlatArray, Model, backup_parameters
from gradientmail_core.tensors.schema import FragmentLayout, leaves_out_outside
from gradientmail_core.units import parse_seconds

T = TypeVar("T")

logger = logging.getLogger("gradientmail")

WAIT_SLICE_SECONDS = 0.05
WAIT_REPORT_SECONDS = 10.0
LOSS_INTERVAL_SECONDS = 0.2
MIN_PROGRESS_BYTES = 2**14
"""Heartbeats and records are smaller, so only payloads count as progress."""
LEAVING_MARGIN = 1.5
"""How many times as long as estimated leaving may take."""
INTERRUPTED_LEAVE_SECONDS = 5.0
"""How long a node may publish its last steps after Ctrl-C."""
MAX_LEAVE_SECONDS = 15.0
"""The part of ``close_timeout`` that is kept for leaving, after the wait for the rounds in progress."""


class Session:
    """Makes a training loop one node of a run. Start the same program on every machine.

        with Session(model, mailbox="s3://bucket/run", algorithm=DiLoCo(sync_every=100)) as session:
            for batch in data:
                train(batch)
                session.step(len(batch))

    Entering the context joins the run, or creates it, and loads its parameters into ``model``. Leaving it waits for the
    rounds in progress and loads the merged model. After Ctrl-C, the node publishes its last steps and leaves within
    seconds. If the loop raises another exception, it leaves at once and publishes nothing more.

    In a program that you don't want to change, one line before the loop is enough. The session then counts the steps of
    the optimizer itself, and closes when the program ends:

        Session(model, mailbox="s3://bucket/run").attach(optimizer)

    If several processes train replicas of the model, as under torchrun, Accelerate or Fabric, they are one node:
    write the same program as for one process, see :class:`DistributedSession`.

    * ``model``: a PyTorch or MLX module, or an object with the methods of
      :class:`gradientmail_core.tensors.model.Model`.
    * ``mailbox``: the URL or path that all nodes share, such as ``s3://bucket/run``, or a :class:`Mailbox`.
    * ``split_work``: the script describes one job, and the nodes share its steps; see :meth:`split`. The same on every
      node. By default ``GRADIENTMAIL_SPLIT_WORK``, or else False: then every node makes all the steps.
    * ``algorithm``: :class:`DiLoCo` or :class:`FactoredGossip`, with the same settings on every node.
    * ``max_cost``: most dollars for each node, such as ``"20/day"``, see :class:`DiLoCo`.
    * ``node``: this node's name in the run. By default the host name and six random digits.
    * ``min_nodes``: a new run starts training once this many nodes have joined.
    * ``role``: ``"both"`` trains and aggregates. ``"learner"`` only trains, which saves upload; another node must
      aggregate. ``"either"`` trains until the run elects it to aggregate for all nodes, and then pauses in
      :meth:`step`.
    * ``syncer``: the name of the node that creates the run and aggregates all its rounds, the same on every node. Only
      stores without conditional writes need it.
    * ``own_order``: read other batches than every other node, even with the same seed. A ``DataLoader`` that shuffles
      gets another order. A loop that draws its batches itself gets other random numbers after its first step; for
      generators of your own, see :meth:`data_seed`. The first node reads as without a run.
    * ``ranks``: split the data into this many parts. Each node holds one of them (:attr:`rank`), and :meth:`join` waits
      until one is free.
    * ``remote_checkpoint``: your trainer's state, such as a ``TorchCheckpoint``. It is saved to the mailbox every
      ``remote_checkpoint_every`` steps (by default 1000), and a process that starts with the same ``node`` continues
      from it.
    * ``lease_timeout``: seconds of silence after which a node counts as gone.
    * ``progress_timeout``: seconds without an optimizer step after which other nodes stop waiting for a node.
    * ``close_timeout``: seconds without any progress after which :meth:`close` stops waiting for the rounds in
      progress. By default ``lease_timeout`` plus 30.
    * ``callbacks``: called with every :class:`Event`. By default a :class:`~gradientmail_core.sinks.Reporter` prints
      the important ones.
    * ``sigterm``: on SIGTERM, as when a spot machine is taken away, publish the last steps, leave the run and exit with
      code 143, unless your program handles that signal itself.
    * ``grace``: time from SIGTERM to the end of the process, such as ``"25s"``, which is the default. By then the node
      has published its last steps, and saved as much as possible of the optimizer's state for its replacement.
    * ``secret``: text, or a file with text, that all nodes of the run share. Objects that were written without it are
      ignored. By default ``GRADIENTMAIL_SECRET``, if that is set.
    * ``encrypt``: also encrypt everything in the mailbox. Needs a secret.
    """

    def __new__(cls, model: object, **options: object) -> Self:
        """A session for this process, or one that all processes of the node share."""
        if cls is Session and has_other_processes(model):
            from gradientmail_core.session.distributed_session import DistributedSession

            return cast(Self, super().__new__(DistributedSession))
        return super().__new__(cls)

    def __init__(
        self,
        model: object,
        *,
        mailbox: str | os.PathLike[str] | Mailbox,
        split_work: bool | None = None,
        algorithm: Algorithm | None = None,
        max_cost: float | str | None = None,
        node: str | None = None,
        min_nodes: int = 1,
        syncer: str | None = None,
        lease_timeout: float = 120.0,
        progress_timeout: float = 300.0,
        close_timeout: float | None = None,
        role: str = "both",
        own_order: bool = True,
        ranks: int | None = None,
        remote_checkpoint: Checkpointable | None = None,
        remote_checkpoint_every: int | None = None,
        callbacks: Sequence[Callback] | None = None,
        sigterm: bool = True,
        grace: float | str | None = None,
        secret: str | os.PathLike[str] | None = None,
        encrypt: bool = False,
    ) -> None:
        check_numbers(min_nodes, lease_timeout, progress_timeout)
        if remote_checkpoint is not None and node is None:
            raise ConfigurationError(
                "A remote checkpoint needs a fixed node name.",
                "Give node=..., the same at every start, or leave remote_checkpoint out.",
            )
        if remote_checkpoint is None and remote_checkpoint_every is not None:
            raise ConfigurationError(
                f"remote_checkpoint_every={remote_checkpoint_every} saves nothing without remote_checkpoint.",
                "Pass the state to save too, such as remote_checkpoint=TorchCheckpoint(model, optimizer).",
            )
        split_work = resolve_split_work(split_work, os.environ)
        if split_work:
            check_splitting(algorithm or DiLoCo(), role, ranks)
        arguments = {
            "split_work": split_work,
            "node": node,
            "syncer": syncer,
            "role": role,
            "remote_checkpoint_every": remote_checkpoint_every,
            "grace": grace,
        }
        for sentence in find_ignored_variables(rename_variables(os.environ), algorithm or DiLoCo(), arguments):
            logger.warning("%s", sentence)
        self.node, self._is_invited = name_node(check_node_id(node) if node is not None else default_node(), secret)
        """This node's name in the run."""
        self._model = adapt_model(model, trains=True)
        self._check_step: Callable[[], None] = getattr(self._model, "check_step", lambda: None)
        algorithm = with_budget(algorithm or DiLoCo(), max_cost)
        self._algorithm = algorithm = choose_algorithm(algorithm, self._model.schema, splits_work=split_work)
        self._meter = MeteredMailbox(resolve_mailbox(mailbox))
        self._clock = SystemClock()
        self._statistics = SessionStatistics(self.node)
        callbacks = (Reporter(),) if callbacks is None else callbacks
        entropy = random.Random(secrets.randbits(64))
        emit = _serialize_calls(combine_callbacks((self._statistics.add_event, *callbacks, self._note_merge)))
        store = follow_conversion(protect_mailbox(self._meter, secret, self._clock, emit, encrypt=encrypt))
        prices = find_prices(self._meter.url)
        self._host = Host(
            node=self.node,
            incarnation=secrets.token_hex(8),
            mailbox=RetryingMailbox(store, self._clock, entropy, emit, RetryPolicy(connect_timeout=CONNECT_SECONDS)),
            signer=store if isinstance(store, ProtectedMailbox) else None,
            clock=self._clock,
            random=entropy,
            timeouts=Timeouts(lease_timeout, progress_timeout),
            emit=emit,
            framework=framework_of(self._model),
            has_free_requests=prices == OWN_STORE,
            prices=prices,
            splits_work=split_work,
            uploader=PayloadUploader(OWN_STORE_SPEED if prices == OWN_STORE else None),
        )
        self._engine: NodeBase[LearnerInterface] = create_node(
            algorithm,
            self._host,
            min_nodes=min_nodes,
            role="learner" if self._is_invited else check_training_role(role),
            syncer=check_node_id(syncer) if syncer is not None else None,
        )
        self._close_timeout = lease_timeout + 30.0 if close_timeout is None else close_timeout
        self._own_order, self._order = own_order, OwnOrder()
        self._ranks = ranks
        self._checkpointer = (
            RemoteCheckpointer(remote_checkpoint, 1000 if remote_checkpoint_every is None else remote_checkpoint_every)
            if remote_checkpoint is not None
            else None
        )
        self._handover: SessionHandover | None = None
        self._has_loaded_state = False
        self._first_processes = frozenset[str]()
        self._earlier_order: int | None = None
        self._sigterm = sigterm
        self._grace = read_grace(os.environ) if grace is None else parse_seconds(grace, "grace")
        self._ends_on_sigterm = False
        self._loop: BackgroundLoop | None = None
        self._learner: LearnerInterface | None = None
        self._patterns: SessionPatterns | None = None
        self._job: SessionJob | None = None
        self._may_repeat_work = not split_work and ranks is None and algorithm.global_batch_size is None
        self._wakeup = threading.Event()
        self._pause_depth = 0
        self._waiting = False
        self._progressed_at = 0.0
        self._reads_loss_at = 0.0
        self._ended = self._is_hurried = self._is_aligning = False
        self._is_forked_copy = False
        _SESSIONS.add(self)

    # -- joining and leaving -------------------------------------------------------------------------------

    def __enter__(self) -> Self:
        self.join()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if error is None:
            self.close()
        else:
            self.abort(f"{type(error).__name__}: {error}")

    def join(self) -> Self:
        """Join the run at the mailbox, or create it, and load its newest parameters into the model.

        Returns the session itself.

        Raises :class:`SchemaMismatch` if the run has another model, :class:`RunMismatch` if it has other settings, and
        :class:`MailboxError` if the store can't be used.
        """
        if self._ended or self._learner is not None:
            raise SessionClosed("This session was already used.", "Make a new Session.")
        replace_earlier_sessions(self, self._model)
        large_arrays.leave_room_for_checkpoints(sum(math.prod(tensor.shape) for tensor in self._model.schema.tensors))
        started_at = time.monotonic()
        schema = self._model.schema
        layouts = self._algorithm.partition.layouts(schema, self._algorithm.fragments)
        self._loop = loop = BackgroundLoop()
        call_at_exit(self._leave_at_exit)
        try:
            self._ends_on_sigterm = self._sigterm and OPEN_SESSIONS.begin()
            if self._sigterm:
                TERMINATION.grace = self._grace
                WATCHER.start()
            engine = self._engine
            earlier = self._wait_for(find_earlier_nodes(self._host))
            found = self._wait_for(engine.find_run())
            if not (self._is_invited or self._host.can_commit(self.node)):
                raise ConfigurationError(
                    f"The name {self.node} is that of an invited member.", "Give this machine another name: node=..."
                )
            if found is not None and leaves_out_outside(schema, manifest_schema(found.manifest)):
                logger.warning(
                    "The optimizer trains tensors outside the model. They are not merged, because this run was created "
                    "without them. A run in another mailbox would merge them."
                )
                schema = schema.inside_model()
                layouts = self._algorithm.partition.layouts(schema, self._algorithm.fragments)
            parameters = self._read_parameters(layouts) if found is None else []
            frozen = self._model.frozen_fingerprint
            own = describe_joining(self._model, self.node, is_resumed=self._has_loaded_state)
            self._wait_for(engine.join(found, schema, frozen, layouts, parameters, own))
            if (processes := find_finished(self._model, engine.run_id)) is not None:
                self._wait_for(engine.wait_for_new_sessions(processes))
            self._wait_for(engine.wait_for_nodes())
            self._first_processes = frozenset(
                key.incarnation for key in engine.run_view.nodes.known.heartbeats.values()
            )
            if self._checkpointer is not None:
                self._checkpointer.open_store(self._host, engine.run_id)
                if not self._has_loaded_state:
                    self._checkpointer.restore(loop, self._host, self._load_state)
            self._wait_for(engine.resume_from_checkpoint())
            handover = None if self._is_invited else SessionHandover(self._host, loop, self._model)
            self._handover = handover
            if handover is not None and self._checkpointer is None and not self._has_loaded_state:
                self._wait_for(handover.take(engine.run_id))
                self._earlier_order = handover.data_order
                handover.continue_training()
            self._learner = engine.start_training(self._model, loop, self._wakeup.set)
            getattr(self._model, "note_joined", bool)()
            if handover is not None:
                handover.start_saving(engine.run_id)
            TERMINATION.begin_session(self._estimate_leaving)
            self._report_old_run(earlier)
            self._patterns = SessionPatterns(self._host, engine, loop, self._pause_and_wait)
            if self._ranks is not None:
                self._patterns.take_rank(self._ranks)
            if self._host.splits_work:
                self._job = self._make_job(loop, started_at)
            elif self._own_order:
                self._order.begin(self.data_seed(0), is_resumed=self._statistics.has_resumed)
        except BaseException as error:
            self.abort(f"{type(error).__name__} while joining")
            raise
        return self

    def attach(self, optimizer: object, samples: int = 1) -> Self:
        """Join the run, and count each step of ``optimizer`` from now on. Then don't call :meth:`step`.

        ``optimizer`` is a PyTorch optimizer; if several train the model, the one that steps last. ``samples`` is how
        much data each step uses, see :meth:`step`. Returns the session itself.

        Raises what :meth:`join` raises, and :class:`ConfigurationError` for other optimizers.
        """
        samples = parse_sample_count(samples)
        call_after_steps(optimizer, lambda: self.step(samples) if self.is_joined else None)
        note_optimizer(self, optimizer)
        return self.join()

    def close(self, *, within: float | None = None) -> None:
        """Wait for the rounds in progress, load the merged model, and leave the run. Safe to call twice.

        With ``within``, this takes at most so many seconds, because the process is about to be ended. The node then
        only publishes its last steps, which the other nodes merge later, and saves the optimizer's state for its
        replacement.

        Stops waiting after ``close_timeout`` seconds without any progress, for example because the store is down. The
        model then holds the newest merged parameters that this node received. If no other node can aggregate, this one
        first stays until the others have finished.
        """
        if self._ended or self._loop is None or self._learner is None:
            self._ended = True
            return
        self._raise_failure()
        is_terminated = TERMINATION.is_requested
        self._leave(TERMINATION.seconds_left if within is None and is_terminated else within)
        if is_terminated:
            TERMINATION.exit()

    def _leave(self, within: float | None, *, is_interrupted: bool = False) -> None:
        loop, learner, engine = self._loop, self._learner, self._engine
        assert loop is not None and learner is not None, "the run was joined"
        is_preempted, started_at = False, time.monotonic()
        try:
            keep_unreported = self._save_unreported_training(learner) if within is None else None
            if within is None:
                self._aggregate_for_others(learner)
            else:
                self._is_hurried = True
                self._close_timeout = min(self._close_timeout, within)
                if is_interrupted:
                    self._host.emit(NodeInterrupted(self.node, within))
                else:
                    TERMINATION.begin_leaving()
                    self._host.emit(NodePreempted(self.node, within))
                    self._begin_handover()
                is_preempted = loop.call(engine.hurry)
            # One time limit holds for all the waits together, so that a store that is down can't use up each of them.
            reserve = min(MAX_LEAVE_SECONDS, self._close_timeout / 10)
            self._update_model(lambda: learner.finish(is_preempted=is_preempted))
            loop.call_soon(engine.prepare_to_leave)

            def is_done(learner: LearnerInterface) -> bool:
                return not learner.outstanding or (is_preempted and loop.call(lambda: engine.has_published_all))

            self._wait_until(is_done, self._close_timeout - reserve)
            deadline = self._progressed_at + self._close_timeout - LEASE_RELEASE_SECONDS
            shortest = min(self._close_timeout, 10.0) / 4
            if self._patterns is not None:
                self._patterns.release(max((deadline - time.monotonic()) / 4, shortest))
            seconds = max(deadline - time.monotonic(), 0.0)
            patience = min(max(seconds, 4 * shortest) / 2, self._host.timeouts.lease)
            self._wait_for(engine.leave_or_abort(patience, seconds))
            if within is not None and not is_interrupted:
                self._finish_handover(started_at + within - LEASE_RELEASE_SECONDS - time.monotonic())
            if not is_preempted:
                self._update_model(getattr(self._model, "end_training", lambda: None))
                self._update_model(learner.load_newest)
            if keep_unreported is not None:
                self._update_model(keep_unreported)
            if within is None:
                note_finished(self._model, engine.run_id, self._first_processes)
        except BaseException as error:
            self.abort(f"{type(error).__name__} while closing")
            raise
        self._shut_down()

    def _save_unreported_training(self, learner: LearnerInterface) -> Callable[[], None] | None:
        """Publish changes that no step has reported. Without any step, return a function that writes them back."""
        if not getattr(self._model, "has_unreported_changes", bool)():
            return None
        if learner.state.local_step:
            if self._job is None:
                self._update_model(lambda: learner.step(1))
            return None
        logger.warning(
            "The model has changed, but the session heard of no step. It keeps its own parameters, and the run gets "
            "nothing. Call session.step() after steps that no optimizer hook reports, as in a CUDA graph."
        )
        return backup_parameters(self._model, self._engine.layouts)

    def abort(self, reason: str = "aborted") -> None:
        """Leave the run at once and publish nothing more. The model keeps this node's own parameters.

        If this is called because of Ctrl-C or SIGTERM, the node publishes its last steps before.
        """
        self._abort(reason, is_interrupted=isinstance(sys.exception(), KeyboardInterrupt))

    def _abort(self, reason: str, *, is_interrupted: bool) -> None:
        if self._ended or self._loop is None:
            self._ended = True
            return
        if self._can_publish and TERMINATION.is_requested:
            self._leave(TERMINATION.seconds_left)
            return
        if self._can_publish and is_interrupted:
            # Whatever goes wrong now, the first KeyboardInterrupt ends the program.
            with suppress(Exception, KeyboardInterrupt), control_c_enabled():
                self._leave(INTERRUPTED_LEAVE_SECONDS, is_interrupted=True)
            return
        self._ended = True
        if self._patterns is not None:
            self._patterns.stop()
        try:
            self._loop.run(self._engine.abort(reason))
        finally:
            self._shut_down()

    def _begin_handover(self) -> None:
        """Save the node's position for its replacement; with ``remote_checkpoint``, prepare to save everything."""
        if self._checkpointer is not None and self._loop is not None:
            self._checkpointer.capture(self._host, self.global_step, self.state_dict)
        elif self._handover is not None:
            self._handover.begin(self.global_step, self._patterns.data_order if self._patterns is not None else None)

    def _finish_handover(self, seconds: float) -> None:
        """Save as much as possible in so many seconds."""
        if self._checkpointer is not None:
            self._wait_for(self._checkpointer.write_captured(self._host, seconds))
        elif self._handover is not None:
            self._wait_for(self._handover.finish(seconds))

    def _estimate_leaving(self) -> float:
        """Return how many seconds this session needs to publish everything and to hand over."""
        speed = self._host.uploader.bytes_per_second
        if speed is None:
            return 0.0
        delta_bytes = 2 * sum(math.prod(tensor.shape) for tensor in self._model.schema.tensors)
        state_seconds = self._handover.estimate_seconds() if self._handover is not None else 0.0
        return LEAVING_MARGIN * (delta_bytes / speed + state_seconds)

    @property
    def _can_publish(self) -> bool:
        """Whether the model holds what this node has trained, and the node can still publish it."""
        return (
            self._learner is not None
            and self._engine.failure is None
            and not (self._is_hurried or self._is_aligning or getattr(self._model, "is_sharded", False))
        )

    # -- training ------------------------------------------------------------------------------------------

    def step(self, samples: int = 1) -> bool:
        """Tell the session about one optimizer step. Call it after ``optimizer.step()``.

        ``samples`` is how much data the step used, in samples or tokens: any unit that is the same on every node. Nodes
        with more data get more weight in a merge.

        Returns True if merged parameters were written into the model. With a small model, the call may wait a moment
        for them. It waits longer only if you set ``overlap_steps`` (DiLoCo) or ``mix2`` (gossip).

        Raises :class:`SessionFailed` if this node can't take part any longer, and :class:`RankLost`, once, if its
        :attr:`rank` went back to the node that held it before.
        """
        if samples.__class__ is not int or samples < 0:
            samples = parse_sample_count(samples)
        learner, engine = self._learner, self._engine
        if learner is None or self._ended:
            if self._is_forked_copy:
                raise make_fork_error()
            raise SessionClosed("step() outside a joined session.", "Use it between join() and close().")
        if self._pause_depth:
            raise SessionClosed("step() while the session is paused.", "Train outside pause() and global_model().")
        try:
            self._check_step()
        except ConfigurationError as error:
            self._is_aligning = True  # so nothing is published, even after SIGTERM
            self.abort(error.cause)
            raise
        self._order.note_step()
        if self._job is not None:
            self._job.count_step()
        self._is_aligning = True
        changed = learner.step(samples)
        self._is_aligning = False
        if self._handover is not None and self._handover.is_pending:
            self._handover.continue_training()
        if engine.failure is not None:
            self._raise_failure()
        if engine.is_elected_syncer:
            changed = self._pause_while_syncer(learner) or changed
        if learner.blocked:
            changed = self._wait_until(lambda learner: not learner.blocked, None) or changed
            learner.reset_step_timer()
        if learner.poisoned:
            self._fail_poisoned()
        if self._checkpointer is not None and self._loop is not None:
            self._checkpointer.save_if_due(self._loop, self._host, learner.state.local_step, self.state_dict)
        if self._patterns is not None:
            self._patterns.check_rank()
        if TERMINATION.is_requested:
            self.close()
        return changed

    def run(self, step: Callable[[T], int | None], data: Iterable[T]) -> None:
        """Train on all of ``data``. Joins the run before and closes the session after it, unless it was joined already.

        ``step(batch)`` makes one optimizer step and returns how many samples it used. If it returns None, the length of
        the batch counts.
        """
        if not self.is_joined:
            with self:
                return self.run(step, data)
        for batch in data:
            samples = step(batch)
            self.step(length_of(batch) if samples is None else samples)

    @contextmanager
    def pause(self) -> Iterator[None]:
        """Inside this context other nodes don't wait for this one. Use it around everything that takes long.

            with session.pause():
                evaluate(model)

        The node keeps aggregating for the others.
        """
        learner, loop = self._require_joined()
        self._pause_depth += 1
        if self._pause_depth == 1:
            loop.call_soon(self._engine.pause_training)
        try:
            yield
        finally:
            self._pause_depth -= 1
            if self._pause_depth == 0 and not self._ended:
                learner.reset_step_timer()
                loop.call_soon(self._engine.resume_training)

    @contextmanager
    def global_model(self) -> Iterator[int | None]:
        """Inside this context the model holds the newest merged parameters. Use it to evaluate or to export.

            with session.global_model() as step:
                log(step, evaluate(model))

        Gives the run's step of these parameters. Afterwards this node's own parameters are back, bit for bit. Before
        the first merge the model keeps its own parameters, and the context gives None. The session is paused meanwhile.
        After :meth:`close` the model holds the merged parameters anyway.
        """
        if self._ended and self._learner is not None:
            yield self.global_step
            return
        learner, loop = self._require_joined()
        with self.pause():
            if not any(self.versions) and not learner.pending_commits():
                logger.warning("Nothing was merged yet: the model keeps this node's own parameters.")
                yield None
                return
            layouts = self._engine.layouts
            if not all(map(large_arrays.is_readable, learner.merged_parameters())):
                loop.run(self._engine.restore_parameters())
            write_back = backup_parameters(self._model, layouts)
            try:
                for layout, values in zip(layouts, learner.merged_parameters(), strict=True):
                    with large_arrays.requiring_disk(values):
                        self._model.write(layout, values)
                yield self.global_step
            finally:
                self._update_model(write_back)

    # -- checkpoints ---------------------------------------------------------------------------------------

    def state_dict(self) -> dict[str, object]:
        """Return the state of this session as plain JSON. Save it in your checkpoint, with the model and the optimizer.

        It is small, unless error feedback is on: its residuals are as large as the trained parameters.
        """
        _, loop = self._require_joined()
        order = self._patterns.data_order if self._patterns is not None else None
        return {**loop.run(self._engine.state_dict()), "data_order": order}

    def load_state_dict(self, state: Mapping[str, object]) -> None:
        """Continue from a checkpoint. Call it before :meth:`join`, after you have restored the model and the optimizer.

        Parts of the model that other nodes have merged since then start from the merged parameters. Raises
        :class:`ConfigurationError` if ``state`` is not what :meth:`state_dict` returned.
        """
        if self._learner is not None or self._ended:
            raise SessionClosed("load_state_dict() after join().", "Load the state first, then join.")
        self._load_state(state)
        self._has_loaded_state = True

    def _load_state(self, state: Mapping[str, object] | None) -> None:
        self._engine.load_state_dict(state)
        order = state.get("data_order") if state is not None else None
        self._earlier_order = order if isinstance(order, int) and order >= 0 else None

    # -- shared work ---------------------------------------------------------------------------------------

    def split(
        self, data: Iterable[T], *, epochs: int | None = None, steps: int | None = None, accumulate: int = 1
    ) -> SplitData[T]:
        """Share the training on ``data`` with the other nodes. Call it once, before your loop. Needs ``split_work``.

            loader = session.split(loader, epochs=3)
            for epoch in range(3):
                for batch in loader: ...

        Each batch of each epoch goes to one node. ``data`` is a ``DataLoader``, a list, a range of step numbers, or a
        stream. The job ends after so many ``epochs`` or optimizer ``steps``. Without ``epochs``, one loop gets all the
        steps. ``accumulate`` is the number of batches in an optimizer step.

        PyTorch's learning rate schedulers follow the steps of all nodes. After the loop, the model holds the result of
        the whole job. Raises :class:`RunMismatch` if the run shares another job, and :class:`RunFinished` if it has
        finished this one.
        """
        return SplitData(
            lambda work: work(self._get_job()),
            data,
            epochs=epochs,
            steps=steps,
            accumulate=accumulate,
            processes=1,
            use_own_seeds=self._use_own_seeds,
            url=self.mailbox_url,
            abort=self.abort,
        )

    def _use_own_seeds(self) -> None:
        if self._own_order:
            shift_random_seeds(self.data_seed(0))

    @property
    def mailbox_url(self) -> str:
        """The address of the run."""
        return self._meter.url

    @property
    def splits_work(self) -> bool:
        """Whether the nodes share one job."""
        return self._host.splits_work

    def _get_job(self) -> SessionJob:
        """Return this node's part in the shared job, for integrations. Loops use :meth:`split`."""
        if self._job is None:
            self._require_joined()
            raise ConfigurationError("This session doesn't share a job.", "Give Session(..., split_work=True).")
        return self._job

    def _make_job(self, loop: BackgroundLoop, started_at: float) -> SessionJob:
        engine, learner = self._engine, self._learner
        assert isinstance(engine, Node) and isinstance(learner, Learner), "check_splitting allows only DiLoCo"
        share = JobShare(engine, learner, loop.call_soon)

        def run(work: Coroutine[object, None, T]) -> T:
            if not self.is_joined:
                work.close()
            self._require_joined()
            result = self._wait_for(work)
            self._raise_failure()
            return result

        def wait_for_news() -> None:
            if learner.poisoned:
                self._fail_poisoned()
            if TERMINATION.is_requested:
                self.close()
            self._wait_for_news(learner)

        def rest() -> None:
            self._update_model(share.rest)

        return SessionJob(share, engine.host, run, rest, wait_for_news, self._statistics, started_at)

    def _note_merge(self, event: Event) -> None:
        """Say once how to finish sooner, if several nodes train and nothing divides the data among them."""
        if self._may_repeat_work and isinstance(event, FragmentAligned) and event.participants > 1:
            self._may_repeat_work = False
            self._host.emit(WorkRepeated(event.participants))

    def shared_queue(
        self,
        units: int,
        load: Callable[[int], Any] = load_unit_number,
        *,
        name: str = "data",
        block: int = 1,
        ahead: int = 2,
    ) -> SharedQueue[Any]:
        """Share ``units`` pieces of data among all nodes, so that each is trained on once in the run.

            for shard in session.shared_queue(1000, load_shard):
                for batch in shard: ...

        Iterating yields ``load(number)`` for numbers from 0 to ``units`` - 1, loaded in the background ``ahead`` units
        before they are needed. A node claims ``block`` units at once; choose some minutes of training. Every queue of a
        run needs its own ``name``, for example one for each epoch.
        """
        self._may_repeat_work = False
        return self._require_patterns().shared_queue(units, load, name=name, block=block, ahead=ahead)

    def shared_passes(self, units: int, *, name: str = "data", block: int = 1) -> SharedPasses:
        """Share ``units`` pieces of data among all nodes, epoch after epoch. Data loaders with workers use this.

        Nodes share with each other if they give the same ``units``, ``name`` and ``block``.
        """
        self._may_repeat_work = False
        return self._require_patterns().shared_passes(units, name=f"{name}-{units}x{block}", block=block)

    def barrier(self, name: str, count: int, timeout: float | None = None) -> None:
        """Wait until ``count`` nodes, this one included, have called this with the same ``name``.

        Every barrier of a run needs its own name. Raises :class:`WaitTimeout` after ``timeout`` seconds.
        """
        self._require_patterns().barrier(name, count, timeout)

    @property
    def rank(self) -> int | None:
        """The part of the data that this node holds, from 0 to ``ranks`` - 1. None without ``ranks``."""
        return self._patterns.rank if self._patterns is not None else None

    def data_seed(self, seed: int) -> int:
        """Return a seed for shuffling this node's data, so that no two nodes read it in the same order.

            loader = DataLoader(data, shuffle=True, generator=torch.Generator().manual_seed(session.data_seed(42)))

        The seeds depend only on ``seed`` and on the number of nodes, so a run can be repeated. A node that trains alone
        gets ``seed`` itself.
        """
        patterns = self._require_patterns()
        return node_seed(self._wait_for(patterns.choose_data_order(self.global_step, self._earlier_order)), seed)

    def take_rank(self) -> int:
        """Take another rank after :class:`RankLost`. Waits until one is free."""
        if self._ranks is None:
            raise ConfigurationError("This session has no ranks.", "Give Session(..., ranks=N).")
        return self._require_patterns().take_rank(self._ranks)

    # -- status --------------------------------------------------------------------------------------------

    def report_loss(self, loss: SupportsFloat) -> None:
        """Show the training loss in ``gradientmail status``. Call it after any step, with a number or a tensor.

        A tensor is read only a few times a second, because that waits for the GPU.
        """
        if (now := time.monotonic()) >= self._reads_loss_at:
            self._reads_loss_at = now + LOSS_INTERVAL_SECONDS
            read = getattr(loss, "item", None)  # float() warns about tensors with a gradient
            self._host.loss.report(float(loss if read is None else read()))

    @property
    def model(self) -> Model:
        """The model as the run sees it: a set of named tensors."""
        return self._model

    @property
    def is_joined(self) -> bool:
        """True between :meth:`join` and the end of the session."""
        return self._learner is not None and not self._ended

    @property
    def has_ended(self) -> bool:
        """True after :meth:`close`, :meth:`abort` or a failure."""
        return self._ended

    @property
    def _was_alone(self) -> bool:
        """For the plugins: True if this node has heard of no other one in the run."""
        return self._engine.run_view.nodes.known.heartbeats.keys() <= {self.node}

    @property
    def is_waiting(self) -> bool:
        """True while the session waits for the store or for other nodes.

        A signal handler may raise an exception then; the model is never half written at that moment.
        """
        return self._waiting

    @property
    def global_step(self) -> int:
        """Optimizer steps of the run so far, as far as this node knows."""
        return self._learner.state.global_step if self._learner is not None else 0

    @property
    def rounds_seen(self) -> int:
        """Finished rounds of the run that this node knows of, over all fragments."""
        return self._engine.rounds_seen

    @property
    def versions(self) -> tuple[int, ...]:
        """For each fragment, the version of the merged parameters that the model has received last."""
        return self._learner.versions if self._learner is not None else ()

    def expect_last_step(self, step: int | None) -> None:
        """Tell the session at which step training ends, or None if that is open.

        The last merges then leave less noise in the model. This helps most if the learning rate is constant.
        """
        self._engine.run_view.last_step = step

    @property
    def merged_tokens(self) -> int:
        """Tokens (or samples) of all nodes that were merged so far, averaged over the fragments."""
        return self._engine.merged_tokens

    @property
    def batch_size(self) -> int | None:
        """This node's share of the algorithm's ``global_batch_size``; None if that is not set."""
        return self._engine.batch_share

    def _find_batch_part(self) -> BatchPart | None:
        """For the plugins: which samples of the next global batch are this node's; None without a global batch."""
        return self._engine.find_batch_part()

    @property
    def token_accounting(self) -> TokenAccounting:
        """Where this node's tokens (or samples) went: merged, still on their way, or dropped, and why."""
        fragments = self._learner.fragment_tokens if self._learner is not None else ()
        totals = self._engine.run_view.node_totals
        return TokenAccounting(self.node, fragments, self._statistics.decisions, totals.merged, totals.refused)

    def metrics(self) -> dict[str, float]:
        """Return numbers for a progress bar or a logger, by name.

        ``participants`` and ``cosine`` are those of the newest round that was written into the model.
        """
        usage = self._meter.usage
        return {
            "round": float(self.rounds_seen),
            "live_nodes": float(self._engine.live_trainers if self._learner is not None else 0),
            "merged_tokens": float(self.merged_tokens),
            "merged_rounds": float(self._statistics.merged_rounds),
            "bytes_up": float(usage.bytes_up),
            "bytes_down": float(usage.bytes_down),
            "requests": float(usage.requests),
            "stall_seconds": self._statistics.stall_seconds,
            "global_step": float(self.global_step),
            **self._statistics.describe_newest_round(),
        }

    # -- waiting -------------------------------------------------------------------------------------------

    def _wait_for(self, work: Coroutine[object, None, T]) -> T:
        """Run ``work`` on the node's loop and return its result."""
        assert self._loop is not None
        with self._marked_as_waiting():
            return self._loop.run(work)

    def _wait_until(self, is_done: Callable[[LearnerInterface], bool], timeout: float | None) -> bool:
        """Wait for merged parameters until ``is_done(learner)``, or until there is no progress for ``timeout`` seconds.

        Payloads on their way are progress, too: with a large model, the first merge may take long. Then the other nodes
        may need as long as this one. Returns True if parameters were written into the model.
        """
        learner = self._learner
        assert learner is not None
        started = self._progressed_at = time.monotonic()
        report_at = started + WAIT_REPORT_SECONDS
        transferred = self._meter.transferred_bytes
        changed = self._update_model(learner.align)
        while not is_done(learner):
            has_news = self._wait_for_news(learner)
            now = time.monotonic()
            has_transferred = self._meter.transferred_bytes >= transferred + MIN_PROGRESS_BYTES
            if has_news or (has_transferred and not self._is_hurried):
                changed, self._progressed_at = changed or has_news, now
                transferred = self._meter.transferred_bytes
            if timeout is not None:
                longest = timeout if self._is_hurried else max(timeout, self._progressed_at - started)
                if now - self._progressed_at > longest:
                    reason = f"no progress for {longest:.0f} s: leaving without the rounds in progress"
                    self._host.emit(NodeWaiting(reason))
                    break
            if now >= report_at and learner.outstanding:
                self._report_wait(learner, now - started)
                report_at = now + 2 * (now - started)
        self._statistics.stall_seconds += time.monotonic() - started
        return changed

    def _aggregate_for_others(self, learner: LearnerInterface) -> None:
        """After the last step, stay until the nodes have finished for which only this one can aggregate."""
        if not (others := self._engine.dependent_nodes):
            return
        learner.publish_trained()
        self._host.emit(
            NodeWaiting(f"finished training; waiting for {join_names(others)}, because no other node can aggregate")
        )
        with self.pause():
            while self._engine.dependent_nodes:
                self._wait_for_news(learner)

    def _pause_while_syncer(self, learner: LearnerInterface) -> bool:
        """Pause training while this node aggregates for all others. True if parameters were written into the model."""
        learner.publish_trained()
        changed = False
        while self._engine.is_elected_syncer:
            changed = self._wait_for_news(learner) or changed
        learner.reset_step_timer()
        return changed

    def _wait_for_news(self, learner: LearnerInterface) -> bool:
        """Wait a moment for the node and process what it delivers. True if parameters were written into the model."""
        with self._marked_as_waiting():
            self._wakeup.wait(WAIT_SLICE_SECONDS)
        self._wakeup.clear()
        self._raise_failure()
        return self._update_model(learner.align)

    def _update_model(self, update: Callable[[], T]) -> T:
        """Call ``update``, which may write into the model. If it is interrupted, the model is never published."""
        self._is_aligning = True
        result = update()
        self._is_aligning = False
        return result

    @contextmanager
    def _marked_as_waiting(self) -> Iterator[None]:
        self._waiting = True
        try:
            with TERMINATION.interruptible_wait():
                yield
        finally:
            self._waiting = False

    @contextmanager
    def _pause_and_wait(self) -> Iterator[None]:
        with self.pause(), self._marked_as_waiting():
            yield

    def _report_old_run(self, earlier: EarlierNodes) -> None:
        """Say so if this node continues the run of an earlier training, unless it resumed from a checkpoint."""
        if self.rounds_seen and not earlier.is_training and not self._statistics.has_resumed:
            url = self._host.mailbox.url
            self._host.emit(OldRunContinued(url, self.global_step, earlier.names, earlier.idle_seconds))

    def _report_wait(self, learner: LearnerInterface, seconds: float) -> None:
        others = [name for name in self._engine.run_view.nodes.live_learners() if name != self.node]
        nodes = f"training with {join_names(others)}" if others else "no other node is training"
        fragments = join_names([str(number) for number in learner.outstanding])
        self._host.emit(NodeWaiting(f"waiting {seconds:.0f} s for the merge of fragment {fragments}; {nodes}"))

    # -- failures and the end ------------------------------------------------------------------------------

    def _raise_failure(self) -> None:
        """Raise :class:`SessionFailed` if the node has failed."""
        failure = self._engine.failure
        if failure is None:
            return
        self.abort(f"{type(failure).__name__}: {failure}")
        if isinstance(failure, GradientMailError):
            raise SessionFailed(f"The session can't continue: {failure.cause}", failure.remedy) from failure
        raise SessionFailed(
            f"The session can't continue: {failure}", "This is a defect; please report it."
        ) from failure

    def _fail_poisoned(self) -> None:
        cause = (
            f"{self.node} has trained {MAX_POISONED} times in a row to values that can't be merged: "
            "they are not finite, or far too large."
        )
        self.abort(cause)
        raise SessionFailed(cause, "Check its learning rate, data, precision and hardware before it joins again.")

    def _shut_down(self) -> None:
        self._ended = True
        self._patterns = None
        self._order.end()
        if self._learner is not None:
            TERMINATION.end_session(self._estimate_leaving)
            if self._job is not None and self._job.is_open:
                self._host.emit(self._job.summarize())
            self._host.emit(self._summarize(self._learner))
        ends_on_sigterm, self._ends_on_sigterm = self._ends_on_sigterm, False
        if ends_on_sigterm:
            OPEN_SESSIONS.end()
        if self._loop is not None:
            try:
                self._loop.run(self._host.mailbox.close())
            finally:
                self._loop.stop()
        stop_threads()
        self._clock.close()

    def _summarize(self, learner: LearnerInterface) -> SessionSummary:
        statistics, usage, prices = self._statistics, self._meter.usage, self._host.prices
        is_complete = self._job is not None and self._job.is_open and self._job.share.is_complete
        training = () if is_complete else self._engine.run_view.nodes.live_learners()
        return SessionSummary(
            node=self.node,
            url=self._host.mailbox.url,
            steps=learner.state.local_step,
            merges=statistics.merges,
            shared_merges=statistics.shared_merges,
            lone_merges=statistics.lone_merges,
            waited_seconds=statistics.stall_seconds,
            bytes_up=usage.bytes_up,
            bytes_down=usage.bytes_down,
            dollars=prices.cost(usage.puts + usage.creates + usage.lists, usage.gets, usage.bytes_down),
            store=prices.store,
            tokens_of_others=max(statistics.tokens_of_others, 0) // len(learner.versions),
            other_nodes=tuple(name for name in statistics.other_nodes if name != self.node),
            refusals=tuple(statistics.refusals),
            still_training=tuple(name for name in training if name != self.node),
        )

    def _leave_at_exit(self) -> None:
        """Leave the run when the program ends before :meth:`close`.

        Don't wait for merges if an exception ends it, if a signal handler did so in the middle of :meth:`step`, or if
        the model needs other processes, which may have ended.
        """
        if self._ended:
            return
        # The signal handler of sigterm.py removes itself when it is called.
        was_terminated = self._ends_on_sigterm and signal.getsignal(signal.SIGTERM) == signal.SIG_DFL
        stop_mirroring: Callable[[], bool] = getattr(self._model, "stop_mirroring", lambda: True)
        is_complete = stop_mirroring()
        if was_terminated or hasattr(sys, "last_value") or self._is_aligning or not is_complete:
            is_interrupted = isinstance(getattr(sys, "last_value", None), KeyboardInterrupt)
            self._abort("the program ended before close()", is_interrupted=is_interrupted)
        else:
            self.close()

    # -- parts ---------------------------------------------------------------------------------------------

    def _read_parameters(self, layouts: Sequence[FragmentLayout]) -> list[FlatArray]:
        """Return the model's own parameters, for a run that this node creates."""
        parameters = []
        for layout in layouts:
            values = large_arrays.empty(layout.size)
            self._model.read(layout, values)
            parameters.append(values)
        return parameters

    def _require_joined(self) -> tuple[LearnerInterface, BackgroundLoop]:
        if self._is_forked_copy:
            raise make_fork_error()
        if self._learner is None or self._loop is None or self._ended:
            raise SessionClosed("The session is not joined.", "Use this between join() and close().")
        return self._learner, self._loop

    def _require_patterns(self) -> SessionPatterns:
        if self._is_forked_copy:
            raise make_fork_error()
        if self._patterns is None:
            raise SessionClosed("The session is not joined.", "Use this between join() and close().")
        return self._patterns


_SESSIONS: "weakref.WeakSet[Session]" = weakref.WeakSet()


def _end_forked_copies() -> None:
    for session in tuple(_SESSIONS):
        session._ended = session._is_forked_copy = True


if hasattr(os, "register_at_fork"):
    # The threads of a session don't exist in a forked process, which would wait for them forever when it exits.
    os.register_at_fork(after_in_child=_end_forked_copies)


def _serialize_calls(emit: Callback) -> Callback:
    """Return a callback that several threads may call, and that passes events to ``emit`` one at a time."""
    lock = threading.RLock()

    def emit_locked(event: Event) -> None:
        with lock:
            emit(event)

    return emit_locked
