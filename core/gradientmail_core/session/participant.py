"""A node's part in a run, as the first of its processes has it: joining, counting steps, pausing and leaving.

The node itself runs on a background thread with an event loop of its own, so it also works in a notebook, which
already runs a loop. Only the training thread touches the model.
"""

import logging
import math
import os
import sys
import time
import weakref
from collections.abc import Callable, Coroutine, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any, Final, SupportsFloat, TypeVar, cast

from gradientmail_core.adapters import adapt_model
from gradientmail_core.adapters.data.node_seeds import node_seed
from gradientmail_core.adapters.data.order_per_node import OwnOrder
from gradientmail_core.algorithms.global_batch import BatchPart
from gradientmail_core.errors import ConfigurationError, OtherAlgorithm, RunMismatch, SessionClosed
from gradientmail_core.events import Callback, Event, SettingsAdopted
from gradientmail_core.job.checks import SplitWorkHint, choose_splitting, find_obstacle
from gradientmail_core.mailbox import Mailbox
from gradientmail_core.mailbox.nested import NestedMailbox
from gradientmail_core.membership.min_nodes import DEFAULT_MIN_NODES
from gradientmail_core.membership.roles import DEFAULT_ROLE, check_training_role
from gradientmail_core.membership.token_accounting import TokenAccounting
from gradientmail_core.migrate.tape.translation import translate_session_state
from gradientmail_core.modes.patterns.shared_passes import SharedPasses
from gradientmail_core.modes.patterns.shared_queue import SharedQueue
from gradientmail_core.protocol.heartbeats_and_node_timeouts import LEASE_TIMEOUT, PROGRESS_TIMEOUT, Timeouts
from gradientmail_core.protocol.node_names import check_node_id, default_node, name_node
from gradientmail_core.protocol.training_records import Identity
from gradientmail_core.script_hosts.host_arguments import choose_node_name, choose_secret
from gradientmail_core.script_hosts.host_starter import HostStarter, RunOptions, free_hosts
from gradientmail_core.script_hosts.hosts import HostsLike
from gradientmail_core.script_hosts.lead import wait_for_lead
from gradientmail_core.script_hosts.mailbox_choice import choose_mailbox, list_user_variables
from gradientmail_core.script_hosts.reports import report
from gradientmail_core.session.admin.shrinking import shrink_earlier_runs
from gradientmail_core.session.driver.session_job import SessionJob
from gradientmail_core.session.driver.timer import is_on_cpu
from gradientmail_core.session.leaving import Exit, choose_close_timeout
from gradientmail_core.session.outputs.idle_start import IDLE_START
from gradientmail_core.session.runtime.algorithm_dispatch import (
    Algorithm,
    choose_algorithm,
    with_budget,
)
from gradientmail_core.session.runtime.argument_checks import check_numbers
from gradientmail_core.session.runtime.arrival import Arrival
from gradientmail_core.session.runtime.background_thread import BackgroundLoop
from gradientmail_core.session.runtime.borrowed_mailbox import resolve_mailbox
from gradientmail_core.session.runtime.environment_variables import (
    find_ignored_variables,
    find_overridden_run,
    read_switch,
    resolve_algorithm,
    resolve_lease_timeout,
    resolve_min_nodes,
    resolve_split_work,
    resolve_switch,
)
from gradientmail_core.session.runtime.evaluation_weights import hold_merged_model
from gradientmail_core.session.runtime.joining import join_run
from gradientmail_core.session.runtime.launcher_report import LauncherReport
from gradientmail_core.session.runtime.loss_reader import LossReader
from gradientmail_core.session.runtime.metrics import collect_metrics
from gradientmail_core.session.runtime.nodes import find_adopted
from gradientmail_core.session.runtime.notebook_reruns import replace_earlier_sessions
from gradientmail_core.session.runtime.pattern_requests import load_unit_number
from gradientmail_core.session.runtime.remote_checkpoint import Checkpointable, make_checkpointer
from gradientmail_core.session.runtime.resuming import Resuming
from gradientmail_core.session.runtime.same_batches_warning import SameBatches
from gradientmail_core.session.runtime.signals import unfinished_loops
from gradientmail_core.session.runtime.signals.program_end import call_after_fork, call_at_exit
from gradientmail_core.session.runtime.signals.sigterm import TERMINATION, read_grace
from gradientmail_core.session.runtime.training_thread import Waiting
from gradientmail_core.session.runtime.wiring import NodePlan
from gradientmail_core.session.state import SessionState
from gradientmail_core.session.trainings.earlier_trainings import NewModelGuard
from gradientmail_core.session.trainings.loop_route import LoopRoute
from gradientmail_core.session.trainings.run_finder import RunFinder
from gradientmail_core.session.trainings.stage import Stage
from gradientmail_core.session.trainings.start import begin_script_start
from gradientmail_core.sinks.console_messages import Reporter
from gradientmail_core.tensors.model import Model
from gradientmail_core.utils.clock import SystemClock
from gradientmail_core.utils.launch_environment import is_launched
from gradientmail_core.utils.limits import MAX_WHOLE, check_limit
from gradientmail_core.utils.loaded_files import LOADED_FILES
from gradientmail_core.utils.polling import PAID, PAUSED
from gradientmail_core.utils.units import parse_seconds
from gradientmail_core.utils.user_text import ENV_PREFIX, read_variable

T = TypeVar("T")

logger = logging.getLogger("gradientmail")
_tell = partial(logger.warning, "GradientMail: %s")

STATE_WITHOUT_RUN: Final = {"has_run": False}
"""What a session without a mailbox saves in a checkpoint. A run can continue from such a checkpoint too."""


class Participant:
    """Builds a node from a session's arguments, takes it into its run and out of it, and gives it the loop's steps.

    Only the leader of a node's processes has one, and calls it on its training thread. It knows nothing of the other
    processes: its model repeats each access there. :class:`Session` explains the arguments and the errors.
    """

    _process_count = 1
    _saved_run: object = None
    """The id of the run from which the state in :meth:`load_state_dict` comes."""
    _optimizer: Callable[[], object] = staticmethod(lambda: None)
    """A weak reference to the optimizer of :meth:`note_optimizer`."""

    def __init__(
        self,
        model: object,
        *,
        on: HostsLike | None = None,
        mailbox: str | os.PathLike[str] | Mailbox | None = None,
        split_work: bool | None = None,
        algorithm: Algorithm | None = None,
        max_cost: float | str | None = None,
        node: str | None = None,
        min_nodes: int = DEFAULT_MIN_NODES,
        syncer: str | None = None,
        lease_timeout: float = LEASE_TIMEOUT,
        progress_timeout: float = PROGRESS_TIMEOUT,
        close_timeout: float | None = None,
        role: str | None = None,
        own_order: bool = True,
        ranks: int | None = None,
        remote_checkpoint: Checkpointable | None = None,
        remote_checkpoint_every: int | None = None,
        callbacks: Sequence[Callback] | None = None,
        sigterm: bool = True,
        grace: float | str | None = None,
        secret: str | os.PathLike[str] | None = None,
        encrypt: bool = False,
        start_step: int | None = None,
    ) -> None:
        # Complete the arguments from the environment, and check them.
        self._hosts = None if on is None else HostStarter(on)
        mailbox = choose_mailbox(mailbox, has_hosts=on is not None)
        secret = choose_secret(secret)
        node = choose_node_name(node)
        if mailbox is None:
            mailbox = read_variable(ENV_PREFIX + "MAILBOX") or None
        if mailbox is None:
            raise ConfigurationError(
                "The session has no mailbox, and can't do without one.",
                "Pass on='HOST', or start the script with `gradientmail run --on HOST -- COMMAND`, or alone with "
                "`gradientmail run FOLDER -- COMMAND`. Or give Session(..., mailbox=URL) a folder or a bucket.",
            )
        if start_step is not None and (type(start_step) is not int or not 0 <= start_step <= MAX_WHOLE):
            raise ConfigurationError(f"start_step is {start_step!r}.", "Use your checkpoint's optimizer steps, or 0.")
        if is_launched():  # the command's flags set what the script leaves out
            node = read_variable(ENV_PREFIX + "NODE") if node is None else node
            role = read_variable(ENV_PREFIX + "ROLE") if role is None else role
            syncer = read_variable(ENV_PREFIX + "SYNCER") if syncer is None else syncer
        algorithm = resolve_algorithm(algorithm, os.environ)
        role = DEFAULT_ROLE if role is None else role
        lease_timeout = resolve_lease_timeout(lease_timeout, os.environ)
        check_numbers(min_nodes, lease_timeout, progress_timeout, close_timeout=close_timeout, ranks=ranks)
        min_nodes = resolve_min_nodes(min_nodes, os.environ)
        encrypt = encrypt or read_switch("GRADIENTMAIL_ENCRYPT", os.environ)
        open_checkpointer = partial(make_checkpointer, remote_checkpoint, remote_checkpoint_every, node)
        open_checkpointer()  # checks these arguments
        asked = resolve_split_work(split_work, os.environ)
        obstacle = find_obstacle(algorithm, role, syncer, ranks)
        is_off_by_default = asked is None and on is None  # a job needs a loop that calls split()
        split_work = not is_off_by_default and choose_splitting(asked, obstacle, _tell)
        if on is not None:
            begin_script_start(mailbox, splits_work=split_work)
        arguments = {
            "split_work": split_work,
            "node": node,
            "min_nodes": min_nodes,
            "syncer": syncer,
            "role": role,
            "remote_checkpoint_every": remote_checkpoint_every,
            "grace": grace,
        }
        for sentence in find_ignored_variables(os.environ, algorithm, arguments):
            logger.warning("%s", sentence)

        # Decide what the node is, and how it finds its run.
        self.node, is_invited = name_node(check_node_id(node) if node is not None else default_node(), secret)
        """This node's name in the run."""
        self._model = adapt_model(model, trains=True)
        self._check_step: Callable[[], None] = getattr(self._model, "check_step", lambda: None)
        algorithm = with_budget(algorithm, max_cost)
        algorithm = choose_algorithm(algorithm, self._model.schema)
        self._arrival = Arrival()
        self._start_step = start_step
        self._route: LoopRoute | None = None
        if split_work:
            finder = RunFinder(mailbox, node, secret, lease_timeout, _tell, encrypt=encrypt)
            is_remote = remote_checkpoint is not None
            self._route = LoopRoute(finder, _tell, self, start_step, has_remote_checkpoint=is_remote)
        self._plan = NodePlan(
            node=self.node,
            model=self._model,
            algorithm=algorithm,
            timeouts=Timeouts(lease_timeout, progress_timeout),
            secret=secret,
            encrypt=encrypt,
            splits_work=split_work,
            trains_on_cpu=is_on_cpu(self._model),
            min_nodes=min_nodes,
            role="learner" if is_invited else check_training_role(role),
            syncer=check_node_id(syncer) if syncer is not None else None,
            is_invited=is_invited,
        )

        self._mailbox = mailbox
        self._callbacks = callbacks
        self._open_checkpointer = open_checkpointer
        self._own_order = resolve_switch("own_order", own_order, os.environ)
        self._order = OwnOrder()
        self._new_model = NewModelGuard(self._model, node)
        self._same_batches: SameBatches | None = None
        self._ranks = ranks
        self._sigterm = sigterm
        self._grace = read_grace(os.environ) if grace is None else parse_seconds(grace, "grace")
        self._pause_depth = 0
        self.before_leaving: Callable[[], None] = lambda: None
        """Called at the start of :meth:`close` and :meth:`abort`, which a signal or a failure may cause too."""
        self._close_timeout = choose_close_timeout(check_limit("close_timeout", close_timeout), lease_timeout)
        self._make_parts()

        for sentence in find_overridden_run(list_user_variables(), mailbox, secret):
            logger.warning("%s", sentence)
            report(warning=sentence)
        self._hint = SplitWorkHint(is_due=is_off_by_default and obstacle is None)
        if self._hosts is not None:
            self._hosts.begin(self._describe_run())

    def _describe_run(self) -> RunOptions:
        return RunOptions(self._mailbox, self._plan.secret, self._plan.timeouts.lease, self._plan.min_nodes)

    def _make_parts(self) -> None:
        """Create the mailbox, the engine and the other parts that serve one run, in a state that isn't joined.

        This is called again if the session has to join another run, or with another algorithm.
        """
        mailbox = self._mailbox
        self._store = resolve_mailbox(mailbox)
        self._clock = SystemClock()
        outer: Mailbox | None = None  # the whole mailbox, if the run may be in one of its folders
        if isinstance(mailbox, NestedMailbox):
            outer = mailbox.outer
        elif self._route:
            outer = self._store
        callbacks: Sequence[Callback] = (Reporter(),) if self._callbacks is None else self._callbacks
        listeners: list[Callback] = [*callbacks, self._suggest_split_work, LauncherReport(self._plan.splits_work)]
        parts = self._plan.build(self._store, outer, self._clock, listeners)
        self._parts = parts
        self._host = parts.host
        self._engine = parts.engine
        self._resuming = Resuming(parts, self._open_checkpointer(), self.state_dict)
        self._losses = LossReader(parts.host.loss)
        self._state = SessionState()
        self._exit = Exit(self, self._state, parts, self._resuming, self._new_model, self._clock, self._close_timeout)
        call_after_fork(self._state.end_forked_copy)

    # -- joining and leaving ---------------------------------------------------------------------------------

    def join(self) -> None:
        """Join the run at the mailbox, or create it, and load its newest parameters into the model."""
        if self._state.has_ended or self._state.joined is not None:
            raise SessionClosed("This session was already used.", "Make a new Session.")
        replace_earlier_sessions(self, self._model)
        if self._hosts is not None:
            self._hosts.start(self._describe_run())
        try:
            if self._route is None:
                wait_for_lead(lambda lead: lead.has_run)  # a host must not create the run
                self._enter_stage(Stage(), self._arrival)
            else:
                self._route.join()
        except OtherAlgorithm as error:
            if not self._switch_to_gossip(error.stored):
                raise
            self._enter_stage(Stage(), self._arrival)

    def _switch_to_gossip(self, stored: Mapping[str, object]) -> bool:
        """Rebuild the session for gossip, if the run uses that and the script has named no algorithm.

        Args:
            stored: The run's settings, or the session's state in a checkpoint.

        Returns:
            Whether the session has switched.
        """
        if (plan := self._plan.for_gossip(stored)) is None:
            return False
        self._plan = plan
        self._make_parts()
        self._host.emit(SettingsAdopted(("algorithm=FactoredGossip()",)))
        return True

    def arrive(self, arrival: Arrival) -> None:
        """Make :meth:`join` enter the run at this session's mailbox, without searching the mailbox's trainings.

        A plugin has found the run already. ``arrival`` says how long to wait for ``min_nodes``, and whether to watch
        for the run being replaced.
        """
        self._route = None
        self._arrival = arrival

    def _enter_stage(self, stage: Stage, arrival: Arrival) -> None:
        """Start the engine thread, join the run of ``stage``, and prepare for training. Aborts the session on an error.

        Args:
            stage: Which run of the mailbox to join. Stage 0 is the one at the mailbox itself.
            arrival: How long to wait for ``min_nodes``, and whether to watch for the run being replaced.
        """
        if stage.number:
            self._parts.meter._inner = stage.enter(self._store, self._model.schema)
        started_at = time.monotonic()
        self._state.waiting = Waiting(self._parts, BackgroundLoop(), self._exit.raise_failure)
        call_at_exit(self._exit.leave_at_exit)
        try:
            if self._sigterm:
                self._exit.watch_signals(self._grace)
            self._new_model.before_join()
            joined = join_run(self._parts, self._state.waiting, self._resuming, self._pause_and_wait, arrival)
            self._state.joined = joined
            is_resumed = self._parts.statistics.has_resumed
            self._new_model.after_join(self._engine.run_id, self.mailbox_url, is_resumed=is_resumed)
            TERMINATION.begin_session(self._exit.estimate_notice)
            if self._ranks is not None:
                joined.patterns.take_rank(self._ranks)
            if not self._host.splits_work:  # a shared job does this at its first step
                LOADED_FILES.stop()
            if self._host.splits_work:
                self._state.job = SessionJob(
                    self._parts, joined, self._run_for_job, self._wait_for_job, started_at, self.pause
                )
                shrinking = shrink_earlier_runs(self._host, self._plan.secret)
                joined.waiting.loop.call(lambda: self._engine.add_background_task(shrinking))
            elif self._own_order:
                self._order.begin(self.data_seed(0), is_resumed=is_resumed)
                self._same_batches = SameBatches(self._model, self._engine, self._state.waiting.loop)
        except BaseException as error:
            self.abort(f"{type(error).__name__} while joining")
            raise

    def _take_back_join(self, reason: str) -> None:
        """Abort the current run, and rebuild the session's parts so that it can join another one."""
        self.abort(reason)
        self._make_parts()

    def join_run_of_data(self, describe: Callable[[Identity], Identity]) -> tuple[int, int]:
        """Change to another run if the loop's data or length shows that this is another training.

        Args:
            describe: Adds the data and the length to the training's description.

        Returns:
            Two steps that place the loop in the chosen run: that of the loop's own checkpoint, and that from which the
            run began. Both are 0 unless somebody has resumed from a checkpoint.
        """
        own_steps = self._start_step or 0
        if self._route is None:
            return own_steps, own_steps
        with IDLE_START.finding_run():
            self._route.show_data(describe)
        self._route.wait_for_job()
        return own_steps, self._route.count_earlier(own_steps)

    def note_split(self, *, is_over: bool) -> None:
        """Record that the job has accepted the loop. If it is over, tell the user that the loop only gets its model."""
        if self._route is not None:
            self._route.confirm()
            if is_over:
                self._route.tell_pass()

    def take_handover(self) -> None:
        """After :meth:`join`, load the optimizer state that a stopped node has left, unless this one has a state.

        A node that has searched for its run itself would put that off until ``split()``, which plugins don't call.
        """
        self._resuming.take_handover()

    def note_optimizer(self, optimizer: object) -> None:
        """Remember the loop's optimizer, whose settings and state tell this training from others."""
        self._optimizer = weakref.ref(optimizer)

    def close(self, *, within: float | None = None) -> None:
        """Load the merged model and leave the run, or with ``within`` only publish the last steps in that time."""
        self.before_leaving()
        job = self._state.job if self.is_joined else None
        if job is not None:
            job.model.restore()
        self._exit.close(within)
        if job is not None:
            job.model.write_final(is_last=True)
            if job.share.is_open and job.timer.is_over:
                unfinished_loops.note_end(self.mailbox_url)
            if self._route is not None and job.share.is_open and within is None and not TERMINATION.is_requested:
                self._route.finish()

    def abort(self, reason: str = "aborted") -> None:
        """Leave the run at once. Only after Ctrl-C or SIGTERM are the last steps published before."""
        self.before_leaving()
        is_interrupted = isinstance(sys.exception(), KeyboardInterrupt)
        self._exit.abort(reason, is_interrupted=is_interrupted)
        if is_interrupted:  # the script may catch it, and go on for long
            free_hosts()

    # -- training --------------------------------------------------------------------------------------------

    def step(self, samples: int = 1) -> bool:
        """Count an optimizer step, publish what is due, and load finished merges. Return whether there were any."""
        # Check that the step may count.
        state = self._state
        engine = self._engine
        joined = state.require_joined()
        job = state.job
        if self._pause_depth:
            raise SessionClosed("step() while the session is paused.", "Train outside pause() and global_model().")
        learner = joined.learner
        waiting = joined.waiting
        try:
            self._new_model.check_step()
            self._check_step()
            if self._route is not None and self._route.is_replaced():
                raise RunMismatch(
                    "The job has moved to another machine's checkpoint, which is further than this loop.",
                    "Start this machine again, with the same command.",
                )
        except (ConfigurationError, RunMismatch) as error:
            waiting.is_model_torn = True  # so nothing is published, even after SIGTERM
            self.abort(error.cause)
            raise

        # Count it. The learner publishes the fragments that are due, and writes finished merges into the model.
        self._order.note_step()
        self._losses.note_step()
        if self._same_batches is not None:
            self._same_batches.note_step()
        if job is not None:
            job.count_step()
        waiting.is_model_torn = True
        changed = learner.step(samples) if job is None else job.timer.times.time_copies(lambda: learner.step(samples))
        waiting.is_model_torn = False
        self._resuming.load_pending()

        # React to what has happened in the background.
        if engine.failure is not None:
            self._exit.raise_failure()
        if engine.is_elected_syncer:
            changed = waiting.wait_while_syncer(learner) or changed
        if learner.blocked:
            changed = waiting.wait_for_merges(learner, lambda: not learner.blocked)[0] or changed
            learner.reset_step_timer()
        if learner.poisoned:
            self._exit.fail_poisoned()
        self._resuming.save_if_due(waiting, learner.state.local_step)
        joined.patterns.check_rank()
        if TERMINATION.is_requested and not (job and job.leaves_after_step):
            self.close()
        return changed

    @contextmanager
    def pause(self) -> Iterator[None]:
        """Keep other nodes from waiting for this one within this context, which can be nested."""
        joined = self._state.require_joined()
        learner = joined.learner
        loop = joined.waiting.loop
        job = None if self._pause_depth else self._state.job
        if job is not None:
            job.pauses.begin()
        self._pause_depth += 1
        if self._pause_depth == 1:
            loop.call_soon(self._engine.pause_training)
        try:
            yield
        finally:
            self._pause_depth -= 1
            if job is not None:
                job.pauses.end()
            if self._pause_depth == 0 and not self._state.has_ended:
                learner.reset_step_timer()
                loop.call_soon(self._engine.resume_training)

    @contextmanager
    def _pause_and_wait(self) -> Iterator[None]:
        """Pause the session in this context, and mark the thread as waiting, so that SIGTERM may interrupt it."""
        with self.pause(), TERMINATION.interruptible_wait():
            yield

    @contextmanager
    def global_model(self) -> Iterator[int | None]:
        """Pause, and hold the newest merged parameters within this context. Give their step, if there are any."""
        if self._state.has_ended and self._state.joined is not None:
            yield self.global_step
            return
        with self.pause(), hold_merged_model(self._parts, self._state.require_joined()) as is_merged:
            yield self.global_step if is_merged else None

    # -- checkpoints -----------------------------------------------------------------------------------------

    def state_dict(self) -> dict[str, object]:
        """Return the node's state as plain JSON."""
        joined = self._state.require_joined()
        return {**joined.waiting.loop.run(self._engine.state_dict()), "data_order": joined.patterns.data_order}

    def load_state_dict(self, state: Mapping[str, object]) -> None:
        """Before :meth:`join`, continue from the result of :meth:`state_dict`."""
        if self._state.joined is not None or self._state.has_ended:
            raise SessionClosed("load_state_dict() after join().", "Load the state first, then join.")
        if state == STATE_WITHOUT_RUN:
            return
        state = translate_session_state(state)
        self._switch_to_gossip(state)
        self._resuming.load_own_checkpoint(state)
        self._saved_run = state.get("run")

    # -- shared work -----------------------------------------------------------------------------------------

    def _end_own_order(self) -> None:
        """Stop giving this node its own data order, and stop checking whether other nodes read the same batches."""
        self._order.end()
        if self._same_batches is not None:
            self._same_batches.close()

    @property
    def mailbox_url(self) -> str:
        return self._parts.meter.url

    @property
    def splits_work(self) -> bool:
        """Whether the nodes share one job."""
        return self._host.splits_work

    def get_job(self) -> SessionJob:
        """Return this node's part in the shared job."""
        if self._state.job is None:
            self._state.require_joined()
            raise ConfigurationError("This session doesn't share a job.", "Give Session(..., split_work=True).")
        return self._state.job

    def _run_for_job(self, work: Coroutine[object, None, T]) -> T:
        """Run a coroutine of the shared job on the engine thread, and return its result.

        Raises :class:`SessionClosed` if the session isn't joined, and :class:`SessionFailed` if the node has failed.
        """
        if not self.is_joined:
            work.close()  # it will never be awaited
        result = self._state.require_joined().waiting.run(work)
        self._exit.raise_failure()
        return result

    def _wait_for_job(self) -> None:
        """While the job has no work for this node, wait a moment for merges, and write them into the model.

        After SIGTERM this closes the session, and if the training has diverged it raises an error.
        """
        joined = self._state.require_joined()
        if joined.learner.poisoned:
            self._exit.fail_poisoned()
        if TERMINATION.is_requested:
            self.close()
        is_unused = self.node in self._engine.run_view.unused_nodes
        joined.waiting.wait_for_news(joined.learner, PAID.floor if is_unused else PAUSED.floor)

    def _suggest_split_work(self, event: Event) -> None:
        """At the first merge of several nodes that may repeat each other's work, emit a hint at ``split_work``."""
        if (hint := self._hint.check(event)) is not None:
            self._host.emit(hint)

    def shared_queue(
        self,
        units: int,
        load: Callable[[int], Any] = load_unit_number,
        *,
        name: str = "data",
        block: int = 1,
        ahead: int = 2,
    ) -> SharedQueue[Any]:
        """Return a queue that gives each of ``units`` pieces of data to one node of the run."""
        self._hint.is_due = False
        return self._state.require_joined().patterns.shared_queue(units, load, name=name, block=block, ahead=ahead)

    def shared_passes(self, units: int, *, name: str = "data", block: int = 1) -> SharedPasses:
        """Return a shared queue of ``units`` for each epoch. Nodes share these if they give the same arguments."""
        self._hint.is_due = False
        return self._state.require_joined().patterns.shared_passes(units, name=f"{name}-{units}x{block}", block=block)

    def barrier(self, name: str, count: int, timeout: float | None = None) -> None:
        """Wait until ``count`` nodes have called this with the same ``name``."""
        self._state.require_joined().patterns.barrier(name, count, timeout)

    @property
    def rank(self) -> int | None:
        """The part of the data that this node holds, from 0 to ``ranks`` - 1. None without ``ranks``."""
        return (
            self._state.joined.patterns.rank if self._state.joined is not None and not self._state.has_ended else None
        )

    def data_seed(self, seed: int) -> int:
        """Turn the script's ``seed`` into one that no other node of the run gets."""
        joined = self._state.require_joined()
        order = joined.waiting.run(joined.patterns.choose_data_order(self.global_step, self._resuming.data_order))
        return node_seed(order, seed)

    def take_rank(self) -> int:
        """Wait for a free part of the data, and return its number."""
        if self._ranks is None:
            raise ConfigurationError("This session has no ranks.", "Give Session(..., ranks=N).")
        return self._state.require_joined().patterns.take_rank(self._ranks)

    # -- status ----------------------------------------------------------------------------------------------

    def report_loss(self, loss: SupportsFloat) -> None:
        """Show the training loss in ``gradientmail status``."""
        self._losses.report(loss)

    @property
    def model(self) -> Model:
        """The model as the run sees it: a set of named tensors."""
        return self._model

    @property
    def is_joined(self) -> bool:
        """True between :meth:`join` and the end of the session."""
        return self._state.joined is not None and not self._state.has_ended

    @property
    def has_ended(self) -> bool:
        """True after :meth:`close`, :meth:`abort` or a failure."""
        return self._state.has_ended

    @property
    def is_paused(self) -> bool:
        """Whether the training thread is within :meth:`pause`."""
        return self._pause_depth > 0

    @property
    def is_forked_copy(self) -> bool:
        """Whether this is a copy in a forked process, which lacks the node's threads."""
        return self._state.is_forked_copy

    @property
    def was_alone(self) -> bool:
        """Whether this node has heard of no other node in the run."""
        return not self._engine.run_view.nodes.has_met_others

    @property
    def global_step(self) -> int:
        """Optimizer steps of the run so far, as far as this node knows."""
        return self._state.joined.learner.state.global_step if self._state.joined is not None else 0

    @property
    def rounds_seen(self) -> int:
        """Finished rounds of the run that this node knows of, over all fragments."""
        return self._engine.rounds_seen

    @property
    def versions(self) -> tuple[int, ...]:
        """For each fragment, the version of the merged parameters that the model has received last."""
        return self._state.joined.learner.versions if self._state.joined is not None else ()

    def expect_last_step(self, step: float | None) -> None:
        """Plan the last merges for a run that ends at ``step``. None or infinity means that it is open."""
        if isinstance(step, float) and step >= 0:
            step = None if step == math.inf else math.ceil(step)
        self._engine.run_view.last_step = cast("int | None", check_limit("the last step", step))

    @property
    def merged_tokens(self) -> int:
        """Tokens (or samples) of all nodes that were merged so far, averaged over the fragments."""
        return self._engine.merged_tokens

    @property
    def batch_size(self) -> int | None:
        """This node's share of the algorithm's ``global_batch_size``; None if that is not set."""
        return self._engine.batch_share

    def name_data_unit(self, unit: str) -> None:
        """Note whether the numbers for :meth:`step` count ``samples`` or ``tokens``. Empty means unknown."""
        self._engine.run_view.data_unit = unit

    @property
    def batch_part(self) -> BatchPart | None:
        """Which samples of the next global batch are this node's, or None if the run has no global batch."""
        return self._engine.find_batch_part()

    def find_adopted_algorithm(self, own: Algorithm | None) -> Algorithm | None:
        """Return the run's gossip settings or DiLoCo preset, if the node took them because ``own`` is the default."""
        return find_adopted(own, self._engine)

    @property
    def token_accounting(self) -> TokenAccounting:
        """Where this node's tokens (or samples) went: merged, still on their way, or dropped, and why."""
        fragments = self._state.joined.learner.fragment_tokens if self._state.joined is not None else ()
        totals = self._engine.run_view.node_totals
        return TokenAccounting(self.node, fragments, self._parts.statistics.decisions, totals.merged, totals.refused)

    def metrics(self) -> dict[str, float]:
        """Return numbers for a progress bar or a logger, by name."""
        return collect_metrics(self._parts, self._state.joined.learner if self._state.joined is not None else None)
