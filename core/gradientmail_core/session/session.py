"""The session: what a training loop or a trainer's plugin calls to take part in a run.

Each process of a node has one. The first process also has the :class:`Participant`, which is the node's part in the
run. The session makes the processes act together, and does nothing if there is no mailbox.
"""

import logging
import os
import time
import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, nullcontext
from dataclasses import replace
from functools import cache, cached_property, partial
from types import TracebackType
from typing import Any, Self, SupportsFloat, TypeVar, cast

from gradientmail_core import errors
from gradientmail_core.adapters import adapt_model, framework_of, has_other_processes
from gradientmail_core.adapters.data.node_seeds import shift_random_seeds
from gradientmail_core.adapters.objects.script_object import list_script_objects
from gradientmail_core.adapters.torch.optimizer_step_hooks import call_after_steps
from gradientmail_core.algorithms.global_batch import BatchPart
from gradientmail_core.algorithms.misplaced_settings import reject_misplaced_settings
from gradientmail_core.errors import (
    ConfigurationError,
    GradientMailError,
    SessionClosed,
    SessionFailed,
)
from gradientmail_core.events import Callback
from gradientmail_core.mailbox import Mailbox
from gradientmail_core.membership.min_nodes import DEFAULT_MIN_NODES
from gradientmail_core.membership.token_accounting import TokenAccounting
from gradientmail_core.modes.patterns.shared_passes import SharedPasses
from gradientmail_core.modes.patterns.shared_queue import SharedQueue
from gradientmail_core.protocol.heartbeats_and_node_timeouts import LEASE_TIMEOUT, PROGRESS_TIMEOUT
from gradientmail_core.protocol.node_names import default_node
from gradientmail_core.script_hosts.hosts import HostsLike
from gradientmail_core.session.driver.session_job import OnLeader, SessionJob
from gradientmail_core.session.loop.loop_variables import LoopNames
from gradientmail_core.session.loop.split_data import SplitData
from gradientmail_core.session.loop.unshared_data import UnsharedData
from gradientmail_core.session.outputs.script_outputs import ScriptOutputs, check_outputs
from gradientmail_core.session.participant import STATE_WITHOUT_RUN, Participant
from gradientmail_core.session.processes import LeaderStatus, NodeProcesses, SingleProcess
from gradientmail_core.session.replicas import Replicas
from gradientmail_core.session.runtime.algorithm_dispatch import (
    Algorithm,
)
from gradientmail_core.session.runtime.argument_checks import length_of, parse_sample_count
from gradientmail_core.session.runtime.background_thread import make_fork_error
from gradientmail_core.session.runtime.environment_variables import (
    resolve_switch,
)
from gradientmail_core.session.runtime.notebook_reruns import find_module, note_optimizer, replace_earlier_sessions
from gradientmail_core.session.runtime.pattern_requests import load_unit_number
from gradientmail_core.session.runtime.remote_checkpoint import Checkpointable
from gradientmail_core.session.runtime.step_plan import END_CHECK_STEPS, StepPlan
from gradientmail_core.session.trainings.loop_route import add_split
from gradientmail_core.sinks.console_messages import write_line
from gradientmail_core.tensors.model import Model, RestorableModel, backup_parameters
from gradientmail_core.utils.limits import check_limit
from gradientmail_core.utils.user_text import ENV_PREFIX, read_variable

T = TypeVar("T")

logger = logging.getLogger("gradientmail")
_tell = partial(logger.warning, "GradientMail: %s")

_open_sessions: "set[Session]" = set()
"""Keeps the open sessions of several processes alive, because the leader needs all processes to close them."""


def _needs_run(options: Mapping[str, object]) -> bool:
    """Return whether the environment names a mailbox, or the arguments of a session make no sense without one."""
    arguments = ("mailbox", "on", "ranks", "remote_checkpoint")
    return any(options.get(name) is not None for name in arguments) or bool(read_variable(ENV_PREFIX + "MAILBOX"))


@cache
def _announce_training_alone() -> None:
    """Tell the user once that nothing is shared. Under ``torchrun``, only the first process does."""
    if os.environ.get("RANK", "0") == "0":
        write_line(logging.INFO, "This script trains alone. To share it: gradientmail run --on HOST -- COMMAND")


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
    write the same program as for one process. The first process takes part in the run, and the others repeat what it
    writes into the model. Call these on all processes, in the same order: the constructor, :meth:`join`, :meth:`step`,
    :meth:`close`, :meth:`run`, :meth:`global_model`, :meth:`expect_last_step`, :meth:`split` and the loop over its
    result, :meth:`barrier`, :meth:`data_seed` and :meth:`take_rank`. An error in one of them is raised on all
    processes. Pass :meth:`step` the samples of its own process. :meth:`metrics`, :meth:`state_dict` and
    :attr:`token_accounting` are empty except on the first process. The other properties are those of the last step.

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

    must_stop = False
    """For plugins: whether ``is_stopping`` returned True on the leader after the last step."""
    is_overtaken = False
    """For plugins: whether faster nodes have taken the run to the last step of this one, which should stop now."""
    batch_share: int | None = None
    """For plugins: the node's share of ``global_batch_size``, as of the last step; None if the run has none."""
    batch_part: BatchPart | None = None
    """For plugins: which samples of that batch are the node's, as of the last step."""

    _status: Participant | LeaderStatus
    """Has the properties: the participant itself, or with several processes the values of the last call."""
    _has_run = True
    _own_order = False
    _replicas: Replicas | None = None
    _unshared_data: UnsharedData[Any] | None = None
    _loop: Callable[[], SplitData[Any] | None] = staticmethod(lambda: None)
    """A weak reference to the result of :meth:`split` in a run."""
    _load_merged: Callable[[Model], object] | None = None
    _is_stopping: Callable[[], bool] = staticmethod(lambda: False)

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
        options: dict[str, Any] = dict(locals())
        del options["self"], options["model"]
        self._module = model
        self._start = start_step or 0
        self._has_run = _needs_run(options)
        if not self._has_run:
            self._set_up(SingleProcess(cast(RestorableModel, model)), partial(Participant, **options))
            self._status = LeaderStatus(node=node or default_node())
            return

        self._own_order = resolve_switch("own_order", own_order, os.environ)
        processes: NodeProcesses = SingleProcess(cast(RestorableModel, model))  # the participant adapts the module
        if has_other_processes(model):
            if remote_checkpoint is not None:
                raise ConfigurationError(
                    "remote_checkpoint doesn't support nodes with several processes.",
                    "Save checkpoints on disk instead.",
                )
            self._replicas = Replicas(model)
            processes = self._replicas.processes
            options["own_order"] = False  # every process needs that order, not only the leader
        self._set_up(processes, partial(Participant, **options))
        self.run_on_leader(lambda leader: setattr(leader, "before_leaving", self._release_files))

    def _set_up(self, processes: NodeProcesses, open_participant: Callable[[Model], Participant]) -> None:
        self._processes = processes
        self._process_count = processes.size
        self._open_participant = open_participant
        self._participant: Participant | None = None
        self._status = LeaderStatus()
        self._is_open = False
        """Whether the leader has been asked for its participant. All processes know that."""
        self._has_joined = False
        self._has_left = False
        self._saved_state: Mapping[str, object] = {}
        self._steps = 0
        self._pending_samples = 0
        self._plan: StepPlan | None = None
        self._evaluation_depth = 0
        self._evaluation_stack = ExitStack()

    # -- joining and leaving ---------------------------------------------------------------------------------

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
        if not self._has_run:
            self._has_joined = True
            _announce_training_alone()
            return self
        if self._has_joined or self._has_left:
            raise SessionClosed("This session was already used.", "Make a new Session.")

        def join_run(leader: Participant) -> None:
            if self._saved_state:
                leader.load_state_dict(self._saved_state)
            if not leader.is_joined:  # a trainer may get a session that the user has joined
                leader.join()

        replicas = self._replicas
        if replicas is not None:
            agree = self._processes.run
            replace_earlier_sessions(self, replicas.processes.adapter, lambda is_replaced: agree(lambda: is_replaced))
        self.run_on_leader(join_run)
        self._has_joined = True
        if replicas is not None:
            _open_sessions.add(self)
            replicas.processes.copy_leader()  # if the program initialized them differently, they'd never become equal
            if self._own_order and not self.splits_work:
                replicas.order.begin(self.data_seed(0), is_resumed=bool(self._saved_state))
        return self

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
        if not self._has_run:
            return self.join()
        samples = parse_sample_count(samples)
        call_after_steps(optimizer, lambda: self.step(samples) if self.is_joined else None)
        note_optimizer(self if self._replicas else cast(Participant, self._participant), optimizer)
        self.run_on_leader(lambda leader: leader.note_optimizer(optimizer))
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
        check_limit("within", within)
        self._forget_loop()
        if self._has_left:
            return
        self._has_left = True
        if self._is_open:
            self.run_on_leader(lambda leader: leader.close(within=within))
        self._processes.close()

    def abort(self, reason: str = "aborted") -> None:
        """Leave the run at once and publish nothing more. The model keeps this node's own parameters.

        If this is called because of Ctrl-C or SIGTERM, the node publishes its last steps before.

        Args:
            reason: Why the node leaves, for the event :class:`SessionEnded`.
        """
        self._forget_loop()
        self._has_left = True
        participant = self._participant
        for leave in (
            self._processes.abandon,
            self._evaluation_stack.close,
            lambda: participant.abort(reason) if participant is not None else None,
        ):
            try:
                leave()
            except Exception:
                logger.exception("Leaving the run failed")

    def _forget_loop(self) -> None:
        """Undo what the session has done to this process for the loop, because it leaves."""
        _open_sessions.discard(self)
        self._release_files()
        if self._replicas is not None:
            self._replicas.order.end()

    def _release_files(self) -> None:
        """Stop guarding the output files that the loop of :meth:`split` protects from being overwritten."""
        if (loop := self._loop()) is not None:
            loop._files.release()

    def _check_joined(self) -> None:
        if not self.is_joined:
            raise SessionClosed("The session is not joined.", "Use this between join() and close().")

    # -- training --------------------------------------------------------------------------------------------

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
        if not self._has_run:
            self._steps += 1
            return False
        if not self.is_joined:
            if self._participant is not None and self._participant.is_forked_copy:
                raise make_fork_error()
            raise SessionClosed("step() outside a joined session.", "Use it between join() and close().")
        loop = self._loop()
        if loop is not None and loop._is_idling:  # the step doesn't count, and its update is taken back
            return loop._note_step()

        def count(leader: Participant) -> bool:
            if leader.is_paused and loop is not None and loop._is_between_epochs:
                raise ConfigurationError(
                    "The optimizer has stepped after the epoch's last batch, while the model is loaded for validation.",
                    "Only one step for leftover batches may come there. It needs split(accumulate=...).",
                )
            return leader.step(total)

        if self._replicas is not None:
            self._replicas.note_step()
        total = self._processes.sum_samples(samples)
        changed = self.run_on_leader(count)
        return (loop is not None and not self.has_ended and loop._note_step()) or changed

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
        if self._replicas is not None:
            self._check_joined()
        with nullcontext() if self._participant is None else self._participant.pause():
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
        if self._participant is not None and self._process_count == 1:
            with self._participant.global_model() as step:
                yield step
        elif not self._has_run or (self._has_joined and self._has_left):
            yield self.global_step
        else:
            self._check_joined()
            with self.evaluation(committed=True) as step:
                yield step

    # -- checkpoints -----------------------------------------------------------------------------------------

    def state_dict(self) -> dict[str, object]:
        """Return the state of this session as plain JSON. Save it in your checkpoint, with the model and the optimizer.

        It is small, unless error feedback is on: its residuals are as large as the trained parameters.

        Raises:
            SessionClosed: The session isn't joined.
        """
        if not self._has_run:
            return dict(STATE_WITHOUT_RUN)
        if self._replicas is not None:
            self._check_joined()
        return {} if self._participant is None else self._participant.state_dict()

    def load_state_dict(self, state: Mapping[str, object]) -> None:
        """Continue from a checkpoint. Call it before :meth:`join`, after you have restored the model and the optimizer.

        Parts of the model that other nodes have merged since then start from the merged parameters.

        Args:
            state: The result of :meth:`state_dict`.

        Raises:
            ConfigurationError: ``state`` is not what :meth:`state_dict` returned.
            SessionClosed: The session has joined already.
        """
        if self._participant is not None and self._process_count == 1:
            self._participant.load_state_dict(state)
        elif self._has_run:
            if self._has_joined or self._has_left:
                raise SessionClosed("load_state_dict() after join().", "Load the state first, then join.")
            self._saved_state = state  # loading needs all processes, and only the first may have the state

    # -- shared work -----------------------------------------------------------------------------------------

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
        if not self._has_run:
            names = LoopNames.parse(keep, best, counter, every)
            list_script_objects(state, self._module)  # reports a mistake before the script gets to a second machine
            self._unshared_data = UnsharedData(
                data, self._module, epochs=epochs, steps=steps, accumulate=accumulate, start=self._start, names=names
            )
            return cast("SplitData[T]", self._unshared_data)

        self._check_joined()
        describe = partial(add_split, data=data, epochs=epochs, steps=steps, accumulate=accumulate)
        start = self.run_on_leader(
            lambda leader: leader.join_run_of_data(partial(describe, compares_data=self._own_order))
        )
        outputs = None
        if args is not None:
            check_outputs(args)
            outputs = ScriptOutputs(args, self.node, _tell)
        adapter = getattr(self.model, "mirrored", self.model)
        loop = SplitData(
            lambda work: self.run_on_leader(lambda leader: work(leader.get_job())),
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
            note_split=lambda is_over: self.run_on_leader(lambda leader: leader.note_split(is_over=is_over)),
            adapter=adapter,
            outputs=outputs,
            names=LoopNames.parse(keep, best, counter, every),
            objects=list_script_objects(state, find_module(adapter)),
            close=self.close,
        )
        self._loop = weakref.ref(loop)
        return loop

    def _use_own_seeds(self) -> None:
        """With ``own_order``, shift the process's random seeds so that they differ from those of the other nodes."""
        if self._own_order:
            shift_random_seeds(self.data_seed(0))

    @property
    def mailbox_url(self) -> str:
        """The address of the run."""
        return self._status.mailbox_url

    @property
    def splits_work(self) -> bool:
        """Whether the nodes share one job."""
        return self._status.splits_work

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
        if not self._has_run:
            return cast("SharedQueue[Any]", map(load, range(units)))
        return self._get_only_process().shared_queue(units, load, name=name, block=block, ahead=ahead)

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
        self._check_has_run()
        return self._get_only_process().shared_passes(units, name=name, block=block)

    def _get_only_process(self) -> Participant:
        """Return the participant for a shared queue, which can't serve other processes."""
        if self._participant is None or self._process_count > 1:
            raise ConfigurationError(
                "shared_queue() and shared_passes() don't support nodes with several processes.",
                "Use Session(..., ranks=N), and divide the node's part among its processes.",
            )
        return self._participant

    def _check_has_run(self) -> None:
        if not self._has_run:
            raise ConfigurationError(
                "shared_passes() and take_rank() need a run, but the session has no mailbox.",
                "Give Session(..., mailbox=FOLDER), or start the script with `gradientmail run FOLDER -- COMMAND`.",
            )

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
        if self._has_run:
            self._ask_in_run(lambda leader: leader.barrier(name, count, timeout))

    @property
    def rank(self) -> int | None:
        """The part of the data that this node holds, from 0 to ``ranks`` - 1. None without ``ranks``."""
        return self._status.rank

    def data_seed(self, seed: int) -> int:
        """Return a seed for shuffling this node's data, so that no two nodes read it in the same order.

            loader = DataLoader(data, shuffle=True, generator=torch.Generator().manual_seed(session.data_seed(42)))

        The seeds depend only on ``seed`` and on the number of nodes, so a run can be repeated.

        Args:
            seed: The seed that you would use on one machine. A node that trains alone gets it back.

        Raises:
            SessionClosed: The session isn't joined.
        """
        return self._ask_in_run(lambda leader: leader.data_seed(seed)) if self._has_run else seed

    def take_rank(self) -> int:
        """Take another rank after :class:`RankLost`. Waits until one is free.

        Returns:
            The new :attr:`rank`, which is the part of the data that this node now holds.

        Raises:
            ConfigurationError: The session has no ``ranks``.
            SessionClosed: The session isn't joined.
        """
        self._check_has_run()
        return self._ask_in_run(lambda leader: leader.take_rank())

    # -- status ----------------------------------------------------------------------------------------------

    def report_loss(self, loss: SupportsFloat) -> None:
        """Show the training loss in ``gradientmail status``. Call it after any step.

        Args:
            loss: A number or a tensor. A tensor is read only a few times a second, and one on CUDA without waiting for
                the GPU.
        """
        if self._participant is not None:
            self._participant.report_loss(loss)

    @property
    def node(self) -> str:
        """This node's name in the run."""
        return self._status.node

    @cached_property
    def model(self) -> Model:
        """The model as the run sees it: a set of named tensors."""
        if not self._has_run:
            return adapt_model(self._module)
        return self._processes.model if self._participant is None else self._participant.model

    @property
    def is_joined(self) -> bool:
        """True between :meth:`join` and the end of the session."""
        return (self._status.is_joined if self._has_run else self._has_joined) and not self._has_left

    @property
    def has_ended(self) -> bool:
        """True after :meth:`close`, :meth:`abort` or a failure."""
        return self._has_left or self._status.has_ended

    @property
    def global_step(self) -> int:
        """Optimizer steps of the run so far, as far as this node knows."""
        if self._has_run:
            return self._status.global_step
        return self._start + self._steps if self._unshared_data is None else self._unshared_data.position

    @property
    def rounds_seen(self) -> int:
        """Finished rounds of the run that this node knows of, over all fragments."""
        return self._status.rounds_seen

    @property
    def versions(self) -> tuple[int, ...]:
        """For each fragment, the version of the merged parameters that the model has received last."""
        return tuple(self._status.versions)

    def expect_last_step(self, step: float | None) -> None:
        """Tell the session at which step training ends.

        The last merges then leave less noise in the model. This helps most if the learning rate is constant.

        Args:
            step: The run's last step. None or infinity means that it is open.

        Raises:
            ConfigurationError: ``step`` isn't a valid number of steps.
        """
        if self._has_run:
            self.run_on_leader(lambda leader: leader.expect_last_step(step))

    @property
    def merged_tokens(self) -> int:
        """Tokens (or samples) of all nodes that were merged so far, averaged over the fragments."""
        return self._status.merged_tokens

    @property
    def batch_size(self) -> int | None:
        """This node's share of the algorithm's ``global_batch_size``; None if that is not set."""
        return self._status.batch_size

    @property
    def token_accounting(self) -> TokenAccounting:
        """Where this node's tokens (or samples) went: merged, still on their way, or dropped, and why."""
        return TokenAccounting(self.node, ()) if self._participant is None else self._participant.token_accounting

    def metrics(self) -> dict[str, float]:
        """Return numbers for a progress bar or a logger, by name.

        ``participants`` and ``cosine`` are those of the newest round that was written into the model.
        """
        return {} if self._participant is None else self._participant.metrics()

    # -- for the plugins -------------------------------------------------------------------------------------

    @classmethod
    def for_trainer(
        cls,
        processes: NodeProcesses,
        open_participant: Callable[[Model], Participant],
        *,
        load_merged: Callable[[Model], object] | None = None,
        is_stopping: Callable[[], bool] = lambda: False,
    ) -> Self:
        """For plugins: return the session of a trainer that has connected its ``processes`` itself.

        The trainer calls :meth:`add_samples` and :meth:`count_step` instead of :meth:`step`.

        Args:
            processes: The node's processes, with the model.
            open_participant: The leader calls this once with its model, when it first needs the run.
            load_merged: Loads the merged parameters from the mailbox, for an :meth:`evaluation` before that.
            is_stopping: Asked by the leader around each step. If it returns True the step isn't counted: a step can
                wait for other nodes, and a process that was told to stop must not.
        """
        session = cls.__new__(cls)
        session._set_up(processes, open_participant)
        session._load_merged = load_merged
        session._is_stopping = is_stopping
        return session

    def add_samples(self, samples: int, unit: str = "") -> None:
        """For plugins: count ``samples`` of this process with the next step. ``unit`` is ``samples`` or ``tokens``."""
        self._pending_samples += samples
        if self._participant is not None:
            self._participant.name_data_unit(unit)

    def count_step(self, *, is_total: bool = False) -> bool:
        """For plugins: count an optimizer step, and update ``must_stop`` and ``is_overtaken``. All processes call this.

        Args:
            is_total: Whether each process has counted the samples of all processes, so that they aren't added up.

        Returns:
            Whether merged parameters were written into the model.
        """
        pending = self._pending_samples
        self._pending_samples = 0
        total = pending if is_total else self._processes.sum_samples(pending)
        self._steps += 1

        def count(leader: Participant) -> tuple[bool, bool]:
            has_changed = not self._is_stopping() and leader.step(total)
            return has_changed, self._is_stopping()

        changed, self.must_stop = self.run_on_leader(count)
        plan = self._plan
        if plan is not None and (changed or self._steps % END_CHECK_STEPS == 0):
            self.is_overtaken = self.run_on_leader(
                lambda leader: plan.is_overtaken(self._steps, leader.global_step, time.monotonic())
            )
        return changed

    def expect_steps(self, steps: int, *, follows_run: bool = False) -> None:
        """For plugins: say after how many further steps the training ends. All processes call this.

        A trainer's own last step isn't the run's if it trains a second time, or began the run from a checkpoint.

        Args:
            steps: The number of remaining steps.
            follows_run: Count the steps of faster nodes too, and set :attr:`is_overtaken` when they reach the end.
        """

        def expect(leader: Participant) -> int:
            last_step = leader.global_step + steps
            leader.expect_last_step(last_step)
            return last_step

        last_step = self.run_on_leader(expect)
        self._steps = 0
        self._plan = StepPlan(steps, last_step, time.monotonic()) if follows_run else None

    @contextmanager
    def evaluation(self, *, committed: bool) -> Iterator[int | None]:
        """For plugins: pause the node within this context, so that no other waits for it. All processes enter it.

        Contexts can be nested, and only the outermost one has an effect.

        Args:
            committed: Put the run's newest merged parameters into the model, and restore the node's own afterwards.

        Yields:
            The run's step of the merged parameters, as :meth:`global_model` gives it, or None.
        """
        self._evaluation_depth += 1
        is_outermost = self._evaluation_depth == 1
        try:
            yield self._processes.run(lambda: self._enter_evaluation(committed)) if is_outermost else None
        except BaseException:
            # Several processes can restore the model only together, and the others may not have failed. Then abort()
            # restores it.
            if is_outermost and self._processes.size == 1:
                self._evaluation_stack.close()
            raise
        else:
            if is_outermost:
                self._processes.run(self._evaluation_stack.close)
        finally:
            self._evaluation_depth -= 1

    def _enter_evaluation(self, committed: bool) -> int | None:
        """On the leader, pause the node, and load the merged parameters if ``committed`` is set.

        Without a participant, they come from the mailbox. Closing ``_evaluation_stack`` undoes all that.

        Returns:
            The run's step of the merged parameters, if a joined node has loaded them. Otherwise None.
        """
        if self._participant is not None:
            if self._participant.is_joined:
                context = self._participant.global_model() if committed else self._participant.pause()
                return self._evaluation_stack.enter_context(context)
        elif committed and self._load_merged is not None:
            self._evaluation_stack.callback(backup_parameters(self._processes.model, ()))
            self._load_merged(self._processes.model)
        return None

    def run_on_leader(self, work: Callable[[Participant], T]) -> T:
        """For plugins: call ``work`` on the first process, and return its result on all. All processes call this.

        JSON must be able to hold the result. A :class:`GradientMailError` is raised on all processes, with the same
        class where possible, and any other error as :class:`SessionFailed` on the others. Each call also refreshes the
        properties that are copied from the first process.
        """
        self._is_open = True
        if self._process_count == 1:
            self._status = self._get_participant()
            only_result = work(self._status)
            self._note_batch()
            return only_result

        status = cast(LeaderStatus, self._status)
        leader_errors: list[GradientMailError] = []

        def run() -> tuple[T | None, tuple[str, str, str] | None, dict[str, Any]]:
            """Return the result, the class name, cause and remedy of an error, and the properties that have changed."""
            leader = self._get_participant()
            result = None
            failure = None
            try:
                result = work(leader)
            except GradientMailError as error:
                leader_errors.append(error)
                failure = type(error).__name__, error.cause, error.remedy
            return result, failure, status.find_changes(leader)

        result, failure, changes = self._processes.run(run)
        self._status = replace(status, **changes)
        self._note_batch()
        if leader_errors:
            raise leader_errors[0]
        if failure is not None:
            class_name, cause, remedy = failure
            raise getattr(errors, class_name, SessionFailed)(cause, remedy)
        return cast(T, result)

    def _note_batch(self) -> None:
        """Keep the node's share and part of the global batch, so that they don't change within a step."""
        self.batch_share = self._status.batch_size
        part = self._status.batch_part
        self.batch_part = BatchPart(tuple(part[0]), part[1]) if part else None  # other processes get lists

    def _ask_in_run(self, work: Callable[[Participant], T]) -> T:
        """Call :meth:`run_on_leader`. Processes that aren't in the run can't communicate, so they raise an error."""
        if self._process_count > 1:
            self._check_joined()
        return self.run_on_leader(work)

    def _get_participant(self) -> Participant:
        """On the leader, return the participant, which is created at the first call."""
        if self._participant is None:
            self._participant = self._open_participant(self._processes.model)
        return self._participant

    def reach_job(self) -> OnLeader:
        """For plugins: return a function that calls its argument with the leader's :class:`SessionJob`.

        All processes call it together, and get the result. It stays bound to the job of the current run.
        """
        job = cast(SessionJob, self._participant and self._participant.get_job())  # only the leader uses it
        return lambda work: self._processes.run(lambda: work(job))

    @property
    def participant(self) -> Participant | None:
        """For plugins: the node's part in the run. None except on the first process, and before that needs it."""
        return self._participant

    @property
    def is_leader(self) -> bool:
        """For plugins: whether this is the node's first process."""
        return self._processes.is_leader

    @property
    def was_alone(self) -> bool:
        """For plugins: whether this is a node of one process that has trained, and has seen no other node."""
        participant = self._participant
        return self._process_count == 1 and self._steps > 0 and participant is not None and participant.was_alone
