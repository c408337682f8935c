"""The session: what a training loop calls to take part in a run.

The node itself runs on a background thread with an event loop of its own, so a session also works in a notebook, which
already runs a loop. Only the training thread touches the model.

This file has the public methods and their order. The modules beside it do the work, and import nothing from it.
"""

import logging
import math
import os
import sys
import time
import weakref
from collections.abc import Callable, Coroutine, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from pkgutil import resolve_name
from types import TracebackType
from typing import Any, Final, Self, SupportsFloat, TypeVar, cast

from gradientmail_core.adapters import adapt_model, framework_of, has_other_processes
from gradientmail_core.adapters.data.node_seeds import node_seed, shift_random_seeds
from gradientmail_core.adapters.data.order_per_node import OwnOrder
from gradientmail_core.adapters.objects.script_object import list_script_objects
from gradientmail_core.adapters.torch.optimizer_step_hooks import call_after_steps
from gradientmail_core.algorithms.global_batch import BatchPart
from gradientmail_core.algorithms.misplaced_settings import reject_misplaced_settings
from gradientmail_core.engine.min_nodes import DEFAULT_MIN_NODES
from gradientmail_core.engine.roles import DEFAULT_ROLE, check_training_role
from gradientmail_core.engine.token_accounting import TokenAccounting
from gradientmail_core.errors import ConfigurationError, OtherAlgorithm, RunMismatch, SessionClosed
from gradientmail_core.events import Callback, Event, SettingsAdopted
from gradientmail_core.job.checks import SplitWorkHint, choose_splitting, find_obstacle
from gradientmail_core.mailbox import Mailbox
from gradientmail_core.mailbox.nested import NestedMailbox
from gradientmail_core.migrate.tape.translation import translate_session_state
from gradientmail_core.patterns.shared_passes import SharedPasses
from gradientmail_core.patterns.shared_queue import SharedQueue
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
from gradientmail_core.session.driver.job_timer import is_on_cpu
from gradientmail_core.session.driver.session_job import SessionJob
from gradientmail_core.session.leaving import Exit, choose_close_timeout
from gradientmail_core.session.loop.loop_variables import LoopNames
from gradientmail_core.session.loop.split_data import SplitData
from gradientmail_core.session.outputs.idle_start import IDLE_START
from gradientmail_core.session.outputs.script_outputs import ScriptOutputs, check_outputs
from gradientmail_core.session.runtime.algorithm_dispatch import (
    Algorithm,
    choose_algorithm,
    with_budget,
)
from gradientmail_core.session.runtime.argument_checks import check_numbers, length_of, parse_sample_count
from gradientmail_core.session.runtime.arrival import Arrival
from gradientmail_core.session.runtime.background_thread import BackgroundLoop, make_fork_error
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
from gradientmail_core.session.runtime.notebook_reruns import find_module, note_optimizer, replace_earlier_sessions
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
from gradientmail_core.session.trainings.loop_route import LoopRoute, add_split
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


def _needs_run(options: Mapping[str, object]) -> bool:
    """Return whether the environment names a mailbox, or the arguments of a session make no sense without one."""
    arguments = ("mailbox", "on", "ranks", "remote_checkpoint")
    return any(options.get(name) is not None for name in arguments) or bool(read_variable(ENV_PREFIX + "MAILBOX"))


class Session:
    """Makes a training loop one node of a run. With ``on=``, it starts the same program on other machines.

        with Session(model, on="gpu-2") as session:
            for batch in session.split(data, epochs=1):
                train(batch)
                session.step(len(batch))

    Entering the context joins the run, or creates it, and loads its parameters into ``model``. Leaving it waits for the
    rounds in progress and loads the merged model. After Ctrl-C, the node publishes its last steps and leaves within
    seconds. If the loop raises another exception, it leaves at once and publishes nothing more.

    You can also do without the ``with`` block. The session then counts the steps of the optimizer itself, and closes
    when the program ends:

        data = Session(model, on="gpu-2").attach(optimizer).split(data, epochs=1)

    If several processes train replicas of the model, as under torchrun, Accelerate or Fabric, they are one node:
    write the same program as for one process, see :class:`DistributedSession`.

    Without a mailbox and without hosts, a session does nothing, so the script trains as it would without these lines.

    A session is used once. Create it on every machine, and call its methods in this order:

    1. :meth:`load_state_dict`, if you resume from a checkpoint.
    2. :meth:`join` or :meth:`attach`, unless you use ``with``.
    3. :meth:`split`, if the nodes share one job.
    4. :meth:`step` after each optimizer step, unless you have attached the optimizer. Between steps, you can use
       :meth:`pause`, :meth:`global_model` and :meth:`state_dict`.
    5. :meth:`close`, or :meth:`abort` after an error, unless you use ``with``.

    Call them on the thread that trains. The model changes only inside these calls, and while you take a batch from
    :meth:`split`. Uploads, downloads and merges run on background threads, which may also call your ``callbacks``.

    The constructor doesn't join, and raises :class:`ConfigurationError` for arguments that can't work. Methods that
    need the run raise :class:`SessionClosed` before the join and after the end. If the node fails in the background,
    the next :meth:`step` or :meth:`close` raises :class:`SessionFailed`.

    The arguments are:

    * ``model``: a PyTorch or MLX module, or an object with the methods of
      :class:`gradientmail_core.tensors.model.Model`.
    * ``on``: machines that train too, which you reach with ssh: a name, a list, or :class:`Hosts`. They get this
      script, and share its job.
    * ``mailbox``: the URL or path that all nodes share, such as ``s3://bucket/run``, or a :class:`Mailbox`, which
      stays open. By default ``GRADIENTMAIL_MAILBOX``, which ``gradientmail run`` sets, or with ``on``
      the folder ``.gradientmail/run``.
    * ``split_work``: the script describes one job, and the nodes share its steps; see :meth:`split`. The same on every
      node. By default ``GRADIENTMAIL_SPLIT_WORK``, or else True with ``on``. If it is False, every node makes all
      the steps.
    * ``algorithm``: :class:`DiLoCo` or :class:`FactoredGossip`. By default ``GRADIENTMAIL_ALGORITHM``, or else that
      of the run, and ``DiLoCo()`` for a new one.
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
    * ``start_step``: with ``split_work``, the optimizer steps in the checkpoint that your loop has loaded, and 0 on a
      machine without one. The job continues after the furthest. Begin your loop with the epoch of that step.
    """

    _process_count = 1
    _saved_run: object = None
    """The id of the run from which the state in :meth:`load_state_dict` comes."""
    _optimizer: Callable[[], object] = staticmethod(lambda: None)
    """A weak reference to the optimizer of :meth:`attach`."""
    _loop: Callable[[], SplitData[Any] | None] = staticmethod(lambda: None)
    """A weak reference to the result of :meth:`split`."""

    def __new__(cls, model: object, **options: object) -> Self:
        """Create an :class:`UnsharedSession` or a :class:`DistributedSession` instead, where one of them is needed."""
        if cls is Session and not _needs_run(options):
            return cast(Self, super().__new__(resolve_name(f"{__package__}.unshared_session:UnsharedSession")))
        if cls is Session and has_other_processes(model):
            return cast(Self, super().__new__(resolve_name(f"{__package__}.distributed_session:DistributedSession")))
        return super().__new__(cls)

    @reject_misplaced_settings("Session")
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

    # -- joining and leaving -------------------------------------------------------------------------------

    def __enter__(self) -> Self:
        """Join the run, unless the session has joined already."""
        return self if self.is_joined else self.join()  # attach() has joined

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Close the session, or abort it if the block has raised an exception."""
        if error is None:
            self.close()
        else:
            self.abort(f"{type(error).__name__}: {error}")

    def join(self) -> Self:
        """Join the run at the mailbox, or create it, and load its newest parameters into the model.

        This waits for ``min_nodes``.

        Returns:
            The session itself.

        Raises:
            SchemaMismatch: The run has another model.
            RunMismatch: The run has other settings.
            MailboxError: The store can't be used.
            SessionClosed: The session has joined before, or has ended.
        """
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
        return self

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

    def _arrive(self, arrival: Arrival) -> None:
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

    def _join_run_of_data(self, describe: Callable[[Identity], Identity]) -> tuple[int, int]:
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

    def _note_split(self, *, is_over: bool) -> None:
        """Record that the job has accepted the loop. If it is over, tell the user that the loop only gets its model."""
        if self._route is not None:
            self._route.confirm()
            if is_over:
                self._route.tell_pass()

    def attach(self, optimizer: object, samples: int = 1) -> Self:
        """Join the run, and count each step of ``optimizer`` from now on. Then don't call :meth:`step`.

        Args:
            optimizer: A PyTorch optimizer. If several train the model, pass the one that steps last.
            samples: How much data each step uses, see :meth:`step`.

        Returns:
            The session itself.

        Raises:
            ConfigurationError: The optimizer isn't one of PyTorch.
            GradientMailError: Joining has failed, see :meth:`join`.
        """
        samples = parse_sample_count(samples)
        call_after_steps(optimizer, lambda: self.step(samples) if self.is_joined else None)
        note_optimizer(self, optimizer)
        self._run_on_leader(lambda session: setattr(session, "_optimizer", weakref.ref(optimizer)))
        if framework_of(self.model) == "torch":  # it may train copies of the parameters
            cast(Any, getattr(self.model, "mirrored", self.model))._optimizers.attached.add(optimizer)
        return self.join()

    def close(self, *, within: float | None = None) -> None:
        """Wait for the rounds in progress, load the merged model, and leave the run. Safe to call twice.

        Stops waiting after ``close_timeout`` seconds without any progress, for example because the store is down. The
        model then holds the newest merged parameters that this node received. If no other node can aggregate, this one
        first stays until the others have finished.

        Args:
            within: Take at most this many seconds, because the process is about to be ended. The node then only
                publishes its last steps, which the other nodes merge later, and saves the optimizer's state for its
                replacement.

        Raises:
            SessionFailed: The node has failed.
            SystemExit: The process has got SIGTERM. The node has left the run by then.
        """
        self._release_files()
        job = self._state.job if self.is_joined else None
        if job is not None:
            job.model.restore()
        self._exit.close(check_limit("within", within))
        if job is not None:
            job.model.write_final(is_last=True)
            if job.share.is_open and job.timer.is_over:
                unfinished_loops.note_end(self.mailbox_url)
            if self._route is not None and job.share.is_open and within is None and not TERMINATION.is_requested:
                self._route.finish()

    def abort(self, reason: str = "aborted") -> None:
        """Leave the run at once and publish nothing more. The model keeps this node's own parameters.

        If this is called because of Ctrl-C or SIGTERM, the node publishes its last steps before.

        Args:
            reason: Why the node leaves, for the event :class:`SessionEnded`.
        """
        self._release_files()
        is_interrupted = isinstance(sys.exception(), KeyboardInterrupt)
        self._exit.abort(reason, is_interrupted=is_interrupted)
        if is_interrupted:  # the script may catch it, and go on for long
            free_hosts()

    def _release_files(self) -> None:
        """Stop guarding the output files that the loop of :meth:`split` protects from being overwritten."""
        if (loop := self._loop()) is not None:
            loop._files.release()

    # -- training ------------------------------------------------------------------------------------------

    def step(self, samples: int = 1) -> bool:
        """Tell the session about one optimizer step. Call it after ``optimizer.step()``.

        This publishes the parts of the model that are due, and writes finished merges into the model. With a small
        model, the call may wait a moment for a merge. It waits longer only if you set ``overlap_steps`` (DiLoCo) or
        ``mix2`` (gossip).

        Args:
            samples: How much data the step used, in samples or tokens, or any unit that is the same on every node.
                Nodes with more data get more weight in a merge.

        Returns:
            True if merging has changed the model's parameters.

        Raises:
            SessionFailed: This node can't take part any longer.
            RankLost: This node's :attr:`rank` went back to the node that held it before. This is raised once.
            SessionClosed: The session isn't joined, or is paused.
            SystemExit: The process has got SIGTERM, and the node has left the run.
        """
        if samples.__class__ is not int or samples < 0:
            samples = parse_sample_count(samples)

        # Check that the step may count.
        state = self._state
        engine = self._engine
        joined = state.joined
        job = state.job
        if joined is None or state.has_ended:
            if state.is_forked_copy:
                raise make_fork_error()
            raise SessionClosed("step() outside a joined session.", "Use it between join() and close().")
        if self._is_idling():
            return self._note_step_in_loop()
        if self._pause_depth:
            if (split := self._loop()) is not None and split._is_between_epochs:
                raise ConfigurationError(
                    "The optimizer has stepped after the epoch's last batch, while the model is loaded for validation.",
                    "Only one step for leftover batches may come there. It needs split(accumulate=...).",
                )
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
        return self._note_step_in_loop() or changed

    def _is_idling(self) -> bool:
        """Return whether the loop of :meth:`split` is in a step that doesn't count, and whose update is taken back."""
        return (loop := self._loop()) is not None and loop._is_idling

    def _note_step_in_loop(self) -> bool:
        """Tell the loop of :meth:`split`, if any, that the optimizer has stepped.

        Returns:
            Whether that may have changed the model's parameters.
        """
        return self.is_joined and (loop := self._loop()) is not None and loop._note_step()

    def run(self, step: Callable[[T], int | None], data: Iterable[T]) -> None:
        """Train on all of ``data``. Joins the run before and closes the session after it, unless it was joined already.

        Args:
            step: Makes one optimizer step on a batch, and returns how many samples it used. If it returns None, the
                length of the batch counts.
            data: The batches.

        Raises:
            GradientMailError: See :meth:`join`, :meth:`step` and :meth:`close`.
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

        The node keeps aggregating for the others. With ``split_work``, it first publishes what it has trained.

        Raises:
            SessionClosed: The session isn't joined.
        """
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
        """Inside this context the model holds the newest merged parameters. Use it to evaluate or to export.

            with session.global_model() as step:
                log(step, evaluate(model))

        The session is paused meanwhile. Afterwards this node's own parameters are back, bit for bit. After
        :meth:`close` the model holds the merged parameters anyway.

        Yields:
            The run's step of these parameters, or None before the first merge, when the model keeps its own.

        Raises:
            SessionClosed: The session hasn't joined.
        """
        if self._state.has_ended and self._state.joined is not None:
            yield self.global_step
            return
        with self.pause(), hold_merged_model(self._parts, self._state.require_joined()) as is_merged:
            yield self.global_step if is_merged else None

    # -- checkpoints ---------------------------------------------------------------------------------------

    def state_dict(self) -> dict[str, object]:
        """Return the state of this session as plain JSON. Save it in your checkpoint, with the model and the optimizer.

        It is small, unless error feedback is on: its residuals are as large as the trained parameters.

        Raises:
            SessionClosed: The session isn't joined.
        """
        joined = self._state.require_joined()
        return {**joined.waiting.loop.run(self._engine.state_dict()), "data_order": joined.patterns.data_order}

    def load_state_dict(self, state: Mapping[str, object]) -> None:
        """Continue from a checkpoint. Call it before :meth:`join`, after you have restored the model and the optimizer.

        Parts of the model that other nodes have merged since then start from the merged parameters.

        Args:
            state: The result of :meth:`state_dict`.

        Raises:
            ConfigurationError: ``state`` is not what :meth:`state_dict` returned.
            SessionClosed: The session has joined already.
        """
        if self._state.joined is not None or self._state.has_ended:
            raise SessionClosed("load_state_dict() after join().", "Load the state first, then join.")
        if state == STATE_WITHOUT_RUN:
            return
        state = translate_session_state(state)
        self._switch_to_gossip(state)
        self._resuming.load_own_checkpoint(state)
        self._saved_run = state.get("run")

    # -- shared work ---------------------------------------------------------------------------------------

    def split(
        self,
        data: Iterable[T],
        *,
        epochs: int | None = None,
        steps: int | None = None,
        accumulate: int = 1,
        state: object = (),
        args: object = None,
        best: str | Sequence[str] = (),
        keep: str | Sequence[str] = (),
        counter: str | None = None,
        every: int | None = None,
    ) -> SplitData[T]:
        """Share the training on ``data`` with the other nodes. Call it once, before your loop. Needs ``split_work``.

            loader = session.split(loader, epochs=3, state=[average])
            for epoch in loader.epochs():
                for batch in loader:
                    if loader.is_mine:
                        train(batch)
                    average.update(model)

        Each batch of each epoch goes to one node. PyTorch's learning rate schedulers follow the steps of all nodes.
        After the loop, the model holds the result of the whole job.

        ``best``, ``keep`` and ``counter`` name variables of the calling function, such as ``"waited history"`` or
        ``"self.step"``. The run keeps up to 256 KiB of them. With ``state``, ``best`` or ``keep``, all machines hold
        the same merged model between two epochs, and continue with the values of the first.

        Args:
            data: A ``DataLoader``, a list, a range of step numbers, or a stream. With a range, the loop draws its data
                itself, and each machine's global random generators get another seed.
            epochs: End the job after this many epochs. Without it, one loop gets all the steps.
            steps: End the job after this many optimizer steps.
            accumulate: The number of batches in an optimizer step.
            state: Objects that all machines should have, such as a moving average or an early stopper: anything with
                ``state_dict`` and ``load_state_dict``, an object with numbers and tensors as attributes, a list or a
                dictionary. Before and after each validation, and at the job's end, all machines take those of the
                first one. A large object costs an upload and a download each time that it has changed. A machine that
                joins late gets them too. The model, optimizers, schedulers and gradient scalers needn't be named.
            args: The script's arguments. Only one machine keeps their ``push_to_hub``, and one on each disk their
                ``output_dir``. They are set here and again at the job's end, so read them from ``args`` each time.
            best: The variable with the best score so far. A machine that joins late gets it, and saves the model of
                that score.
            keep: Variables with other small values that all machines should have, such as the patience.
            counter: The variable that counts optimizer steps. Before each step, it is set to that of all machines.
            every: The optimizer steps between two validations, if the loop doesn't validate between epochs. All
                machines then hold the same merged model from such a step until the next batch.

        Returns:
            An iterable over this node's batches. Use it in place of ``data``.

        Raises:
            RunMismatch: The mailbox's training differs and is unfinished, or is equal and was stopped with Ctrl-C.
            RunFinished: The mailbox's training is equal, and has finished.
            SessionClosed: The session isn't joined.
        """
        if not self.is_joined:
            raise SessionClosed("The session is not joined.", "Use this between join() and close().")
        describe = partial(add_split, data=data, epochs=epochs, steps=steps, accumulate=accumulate)
        start = self._run_on_leader(
            lambda session: session._join_run_of_data(partial(describe, compares_data=self._own_order))
        )
        outputs = None
        if args is not None:
            check_outputs(args)
            outputs = ScriptOutputs(args, self.node, _tell)
        adapter = getattr(self.model, "mirrored", self.model)
        loop = SplitData(
            lambda work: self._run_on_leader(lambda session: work(session._get_job())),
            data,
            epochs=epochs,
            steps=steps,
            accumulate=accumulate,
            processes=self._process_count,
            own_order=self._own_order,
            use_own_seeds=self._use_own_seeds,
            url=self.mailbox_url,
            abort=self.abort,
            start=start,
            note_split=lambda is_over: self._run_on_leader(lambda session: session._note_split(is_over=is_over)),
            adapter=adapter,
            outputs=outputs,
            names=LoopNames.parse(keep, best, counter, every),
            objects=list_script_objects(state, find_module(adapter)),
            close=self.close,
        )
        self._loop = weakref.ref(loop)
        return loop

    def _run_on_leader(self, work: Callable[["Session"], T]) -> T:
        """Return ``work(self)``. :class:`DistributedSession` overrides this to run it on the first process."""
        return work(self)

    def _use_own_seeds(self) -> None:
        """With ``own_order``, shift the process's random seeds so that they differ from those of the other nodes."""
        if self._own_order:
            shift_random_seeds(self.data_seed(0))

    def _end_own_order(self) -> None:
        """Stop giving this node its own data order, and stop checking whether other nodes read the same batches."""
        self._order.end()
        if self._same_batches is not None:
            self._same_batches.close()

    @property
    def mailbox_url(self) -> str:
        """The address of the run."""
        return self._parts.meter.url

    @property
    def splits_work(self) -> bool:
        """Whether the nodes share one job."""
        return self._host.splits_work

    def _get_job(self) -> SessionJob:
        """Return this node's part in the shared job, for integrations. Loops use :meth:`split`."""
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
        """Share ``units`` pieces of data among all nodes, so that each is trained on once in the run.

            for shard in session.shared_queue(1000, load_shard):
                for batch in shard: ...

        Args:
            units: The number of pieces. They are numbered from 0.
            load: Returns the piece with a number. It runs in the background. By default, you get the number.
            name: Every queue of a run needs its own name, for example one for each epoch.
            block: How many units a node claims at once. Choose some minutes of training.
            ahead: How many units are loaded before they are needed.

        Returns:
            An iterable that yields ``load(number)`` for each unit that this node gets.

        Raises:
            SessionClosed: The session isn't joined.
        """
        self._hint.is_due = False
        return self._state.require_joined().patterns.shared_queue(units, load, name=name, block=block, ahead=ahead)

    def shared_passes(self, units: int, *, name: str = "data", block: int = 1) -> SharedPasses:
        """Share ``units`` pieces of data among all nodes, epoch after epoch. Data loaders with workers use this.

        Nodes share with each other if they give the same ``units``, ``name`` and ``block``.

        Args:
            units: The number of pieces in each epoch.
            name: Tells this data from other data of the run.
            block: How many units a node claims at once.

        Returns:
            The passes over the data, each of which is shared like a :meth:`shared_queue`.

        Raises:
            SessionClosed: The session isn't joined.
        """
        self._hint.is_due = False
        return self._state.require_joined().patterns.shared_passes(units, name=f"{name}-{units}x{block}", block=block)

    def barrier(self, name: str, count: int, timeout: float | None = None) -> None:
        """Wait until ``count`` nodes, this one included, have called this with the same ``name``.

        Args:
            name: Every barrier of a run needs its own name.
            count: The number of nodes to wait for.
            timeout: The most seconds to wait. With None, there is no limit.

        Raises:
            WaitTimeout: Too few nodes have come within ``timeout``.
            SessionClosed: The session isn't joined.
        """
        self._state.require_joined().patterns.barrier(name, count, timeout)

    @property
    def rank(self) -> int | None:
        """The part of the data that this node holds, from 0 to ``ranks`` - 1. None without ``ranks``."""
        return (
            self._state.joined.patterns.rank if self._state.joined is not None and not self._state.has_ended else None
        )

    def data_seed(self, seed: int) -> int:
        """Return a seed for shuffling this node's data, so that no two nodes read it in the same order.

            loader = DataLoader(data, shuffle=True, generator=torch.Generator().manual_seed(session.data_seed(42)))

        The seeds depend only on ``seed`` and on the number of nodes, so a run can be repeated.

        Args:
            seed: The seed that you would use on one machine. A node that trains alone gets it back.

        Raises:
            SessionClosed: The session isn't joined.
        """
        joined = self._state.require_joined()
        order = joined.waiting.run(joined.patterns.choose_data_order(self.global_step, self._resuming.data_order))
        return node_seed(order, seed)

    def take_rank(self) -> int:
        """Take another rank after :class:`RankLost`. Waits until one is free.

        Returns:
            The new :attr:`rank`, which is the part of the data that this node now holds.

        Raises:
            ConfigurationError: The session has no ``ranks``.
            SessionClosed: The session isn't joined.
        """
        if self._ranks is None:
            raise ConfigurationError("This session has no ranks.", "Give Session(..., ranks=N).")
        return self._state.require_joined().patterns.take_rank(self._ranks)

    # -- status --------------------------------------------------------------------------------------------

    def report_loss(self, loss: SupportsFloat) -> None:
        """Show the training loss in ``gradientmail status``. Call it after any step.

        Args:
            loss: A number or a tensor. A tensor is read only a few times a second, and one on CUDA without waiting for
                the GPU.
        """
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
    def _was_alone(self) -> bool:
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
        """Tell the session at which step training ends.

        The last merges then leave less noise in the model. This helps most if the learning rate is constant.

        Args:
            step: The run's last step. None or infinity means that it is open.

        Raises:
            ConfigurationError: ``step`` isn't a valid number of steps.
        """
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

    def _name_data_unit(self, unit: str) -> None:
        """Note whether the numbers for :meth:`step` count ``samples`` or ``tokens``. Empty means unknown."""
        self._engine.run_view.data_unit = unit

    def _find_batch_part(self) -> BatchPart | None:
        """Return which samples of the next global batch are this node's, or None if the run has no global batch."""
        return self._engine.find_batch_part()

    @property
    def token_accounting(self) -> TokenAccounting:
        """Where this node's tokens (or samples) went: merged, still on their way, or dropped, and why."""
        fragments = self._state.joined.learner.fragment_tokens if self._state.joined is not None else ()
        totals = self._engine.run_view.node_totals
        return TokenAccounting(self.node, fragments, self._parts.statistics.decisions, totals.merged, totals.refused)

    def metrics(self) -> dict[str, float]:
        """Return numbers for a progress bar or a logger, by name.

        ``participants`` and ``cosine`` are those of the newest round that was written into the model.
        """
        return collect_metrics(self._parts, self._state.joined.learner if self._state.joined is not None else None)
