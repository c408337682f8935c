"""A node's part in a run, for a training that may consist of several processes.

A node often trains with several processes on one machine: the ranks of ``torchrun``, Lightning's DDP, ``mlx.launch``.
One of them, the leader, holds the :class:`Session`. The others repeat what it does to the model, so all of them hold
the same parameters. :class:`NodeSession` is the object that every process of the node uses, also where there is only
one.

Plugins reach the private parts of a :class:`Session` only through this module.
"""

import logging
import os
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from typing import Any, Final, Protocol, SupportsFloat, TypeVar, cast

from gradientmail_core.algorithms.global_batch import BatchPart
from gradientmail_core.errors import ConfigurationError
from gradientmail_core.mailbox import Mailbox
from gradientmail_core.protocol.training_records import Identity
from gradientmail_core.session.admin.download import load_latest
from gradientmail_core.session.driver.session_job import OnLeader, SessionJob
from gradientmail_core.session.runtime.algorithm_dispatch import Algorithm
from gradientmail_core.session.runtime.arrival import Arrival
from gradientmail_core.session.runtime.nodes import find_adopted
from gradientmail_core.session.session import Session
from gradientmail_core.tensors.model import Model, RestorableModel, backup_parameters

T = TypeVar("T")

logger = logging.getLogger("gradientmail")

END_CHECK_STEPS: Final = 8
"""Between merges, a node checks for the run's end once in this many steps, because its processes must communicate."""
LAST_STEPS_SECONDS: Final = 2.0
"""A node that needs no longer than this for its remaining steps makes them, although the run has reached its end."""


@dataclass(frozen=True, slots=True)
class StepPlan:
    """The steps that a node without ``split_work`` plans to train, to notice when faster nodes end the run first.

    Attributes:
        steps: The number of steps that the node would train.
        last_step: The run's step at which the training is complete.
        started_at: When the node began these steps, by ``time.monotonic``.
    """

    steps: int
    last_step: int
    started_at: float

    def is_overtaken(self, trained: int, run_step: int, now: float) -> bool:
        """Return whether the run has reached its last step, while this node would still need more than a moment.

        Args:
            trained: The planned steps that the node has made, at least 1.
            run_step: The run's current step.
            now: The time, by ``time.monotonic``.
        """
        seconds_left = (self.steps - trained) * (now - self.started_at) / trained
        return run_step >= self.last_step and seconds_left > LAST_STEPS_SECONDS


def describe_overtaken(trained: int, last: int) -> str:
    """Return the message for a node that stops after ``trained`` steps, because the run has reached step ``last``."""
    return f"Faster nodes have taken the run to step {last:,}, so this one ends at its step {trained:,}."


class NodeProcesses(Protocol):
    """The processes of one node, and how they communicate. Each training framework has an implementation.

    One process, the leader, holds the session. Methods marked *collective* are called by all, in the same order.
    """

    @property
    def size(self) -> int:
        """The number of processes."""
        ...

    @property
    def is_leader(self) -> bool:
        """Whether this process holds the session."""
        ...

    @property
    def model(self) -> RestorableModel:
        """The model for the leader's session. Use it only inside :meth:`run`."""
        ...

    def sum_samples(self, samples: int) -> int:
        """Collective. Return the sum of ``samples`` over all processes. Only the leader's result is correct."""
        ...

    def run(self, work: Callable[[], T]) -> T:
        """Collective. Run ``work`` on the leader, and return its result on all processes.

        The other processes repeat what ``work`` does to :attr:`model`. The result must be a value that JSON can hold.
        An error is raised unchanged on the leader, and as :class:`SessionFailed` on the others.
        """
        ...

    def close(self) -> None:
        """Collective. Release the resources through which the processes communicate."""
        ...

    def abandon(self) -> None:
        """Stop communicating, and restore parameters that are still set aside in this process. Never waits."""
        ...


class SingleProcess:
    """The :class:`NodeProcesses` of a node with one process, which is its own leader and needs no communication."""

    size: Final = 1
    is_leader: Final = True

    def __init__(self, model: RestorableModel) -> None:
        self.model = model

    def sum_samples(self, samples: int) -> int:
        """Return ``samples``, because no other process adds any."""
        return samples

    def run(self, work: Callable[[], T]) -> T:
        """Call ``work`` in this process, and return its result."""
        return work()

    def close(self) -> None:
        """Do nothing, because a single process has no connections to release."""

    def abandon(self) -> None:
        """Do nothing, because a single process has no communication to stop."""


class NodeSession:
    """Joins, steps and leaves a run on all processes of a node, of which only the leader has a :class:`Session`.

    Each process creates one for each run, through a plugin's :class:`Training` or a :class:`DistributedSession`. The
    usual order is :meth:`join`, then :meth:`add_samples` and :meth:`step` for each optimizer step, and at last
    :meth:`close`, or :meth:`abort` after an exception. Call everything on the training thread.

    These methods are *collective*, so all processes must call them in the same order: :meth:`join`,
    :meth:`take_handover`, :meth:`expect_steps`, :meth:`step`, :meth:`evaluation`, :meth:`run_on_leader` and
    :meth:`close`. An error of the session is raised unchanged on the leader, and as :class:`SessionFailed` on the other
    processes. The other methods don't communicate.

    Args:
        processes: The node's processes, with the model.
        open_session: Makes the session for a model. The leader calls it once, at the first use of the session.
        mailbox: Where :meth:`evaluation` finds the merged parameters while there is no session.
        secret: The run's secret, for the same purpose.
        is_stopping: Asked by the leader around each step. If it returns True the step isn't counted: a step can wait
            for other nodes, and a process that was told to stop must not.
        arrival: If given, the caller has chosen the run, and the session joins it in this way instead of searching the
            mailbox's trainings itself.
    """

    def __init__(
        self,
        processes: NodeProcesses,
        open_session: Callable[[Model], Session],
        *,
        mailbox: str | os.PathLike[str] | Mailbox | None = None,
        secret: str | os.PathLike[str] | None = None,
        is_stopping: Callable[[], bool] = lambda: False,
        arrival: Arrival | None = None,
    ) -> None:
        self._processes = processes
        self._open_session = open_session
        self._mailbox = mailbox
        self._secret = secret
        self._is_stopping = is_stopping
        self._arrival = arrival
        self._session: Session | None = None
        self._has_joined = False
        self._has_left = False
        self._pending_samples = 0
        self._steps = 0
        self._plan: StepPlan | None = None
        self.is_overtaken = False
        """Whether faster nodes have taken the run to the last step of this one, which should stop now."""
        self.must_stop = False
        """Whether ``is_stopping`` returned True on the leader after the last step."""
        self._evaluation_depth = 0
        self._evaluation_stack = ExitStack()
        self._batch_share: int | None = None
        self.batch_part: BatchPart | None = None
        """The node's part of the global batch, as of the last step; None if the run has none."""

    # -- every process, in the same order ------------------------------------------------------------------

    def join(self, saved: Mapping[str, object] | None = None) -> None:
        """Join the run, unless the session did so already. Raises what :meth:`Session.join` raises.

        ``saved`` is the :meth:`state_dict` of an earlier process; the node continues from it. An invalid one is ignored
        with a warning.
        """

        def join_run(session: Session) -> None:
            if saved:
                try:
                    session.load_state_dict(saved)
                except ConfigurationError as error:
                    logger.warning("Joining the run without the state in the checkpoint: %s", error)
            if not session.is_joined:
                session.join()

        self._has_joined = True
        self.run_on_leader(join_run)

    def join_run_of_data(self, describe: Callable[[Identity], Identity]) -> None:
        """Let a session that the user has made change its run, now that ``describe`` adds the trainer's settings."""
        self.run_on_leader(lambda session: session._join_run_of_data(describe))

    def note_split(self, *, is_over: bool) -> None:
        """Tell a session that the user has made that the job has accepted it, and whether that job ``is_over``."""
        self.run_on_leader(lambda session: session._note_split(is_over=is_over))

    def take_handover(self) -> None:
        """After :meth:`join`, load the optimizer state that a stopped node has left, unless this one has a state.

        A session that has searched for its run itself would put that off until ``split()``, which plugins don't call.
        """
        self.run_on_leader(lambda session: session._resuming.take_handover())

    def step(self, samples: int = 0, *, is_total: bool = False) -> bool:
        """Count one optimizer step, and update ``must_stop`` and ``is_overtaken``. All processes call this.

        Args:
            samples: This process's samples in the step, in addition to those from :meth:`add_samples`.
            is_total: Whether each process has counted the samples of all processes, so that they aren't added up.

        Returns:
            Whether merged parameters were written into the model.
        """
        pending = self._pending_samples + samples
        self._pending_samples = 0
        total = pending if is_total else self._processes.sum_samples(pending)
        self._steps += 1

        def step_session(session: Session) -> tuple[bool, bool]:
            has_changed = not self._is_stopping() and session.step(total)
            return has_changed, self._is_stopping()

        changed, self.must_stop = self.run_on_leader(step_session)
        plan = self._plan
        if plan is not None and (changed or self._steps % END_CHECK_STEPS == 0):
            self.is_overtaken = self.run_on_leader(
                lambda session: plan.is_overtaken(self._steps, session.global_step, time.monotonic())
            )
        return changed

    @contextmanager
    def evaluation(self, *, committed: bool) -> Iterator[int | None]:
        """Pause the node within this context, so that no other node waits for it. All processes enter it.

        Contexts can be nested, and only the outermost one has an effect.

        Args:
            committed: Put the run's newest merged parameters into the model, and restore the node's own afterwards.

        Yields:
            The run's step of the merged parameters, as :meth:`Session.global_model` gives it, or None.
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

    def run_on_leader(self, work: Callable[[Session], T]) -> T:
        """Call ``work(session)`` on the leader, and return its result, a value that JSON can hold, on all processes.

        An error is raised on all processes.
        """

        def run() -> tuple[T, int | None, *tuple[Any, ...]]:
            if self._session is None:
                self._session = self._open_session(self._processes.model)
                if self._arrival is not None:
                    self._session._arrive(self._arrival)
            return work(self._session), self._session.batch_size, *(self._session._find_batch_part() or ())

        # The node's share and part of the global batch travel with every result, so all processes know them.
        result, self._batch_share, *part = self._processes.run(run)
        self.batch_part = BatchPart(tuple(part[0]), part[1]) if part else None  # other processes get lists
        return result

    def reach_job(self) -> OnLeader:
        """Return a collective function that calls its argument with the leader's :class:`SessionJob`.

        All processes get the result. The function stays bound to the job of the current run.
        """
        job = cast(SessionJob, self._session and self._session._get_job())  # only the leader uses it
        return lambda work: self._processes.run(lambda: work(job))

    def close(self) -> None:
        """Wait for the rounds in flight, load the merged model, and leave the run. Safe to call twice.

        All processes call this.
        """
        if self._has_left:
            return
        self._has_left = True
        if self._has_joined:
            self.run_on_leader(lambda session: session.close())
        self._processes.close()

    def expect_steps(self, steps: int, *, follows_run: bool = False) -> None:
        """Tell the session after how many further steps the training ends. All processes call this.

        A trainer's own last step isn't the run's if it trains a second time, or began the run from a checkpoint.

        Args:
            steps: The number of remaining steps.
            follows_run: Count the steps of faster nodes too, and set :attr:`is_overtaken` when they reach the end.
        """

        def expect(session: Session) -> int:
            last_step = session.global_step + steps
            session.expect_last_step(last_step)
            return last_step

        last_step = self.run_on_leader(expect)
        self._steps = 0
        self._plan = StepPlan(steps, last_step, time.monotonic()) if follows_run else None

    # -- any process by itself -----------------------------------------------------------------------------

    def add_samples(self, samples: int, unit: str = "") -> None:
        """Count ``samples`` of this process with the next step. ``unit`` is ``samples`` or ``tokens``, if known."""
        self._pending_samples += samples
        if self._session is not None:
            self._session._name_data_unit(unit)

    def abort(self, reason: str) -> None:
        """Leave the run at once: publish nothing more, and release the lease. Never waits, never raises.

        The model keeps the node's own parameters, also during an :meth:`evaluation`.
        """
        self._has_left = True
        session = self._session
        for leave in (
            self._processes.abandon,
            self._evaluation_stack.close,
            lambda: session.abort(reason) if session is not None else None,
        ):
            try:
                leave()
            except Exception:
                logger.exception("Leaving the run failed")

    def metrics(self) -> dict[str, float]:
        """Return the session's metrics by name on the leader, and an empty dict on the other processes."""
        return self._session.metrics() if self._session is not None else {}

    def report_loss(self, loss: SupportsFloat) -> None:
        """Show the training loss in ``gradientmail status``. This does nothing except on the leader."""
        if self._session is not None:
            self._session.report_loss(loss)

    def state_dict(self) -> dict[str, object]:
        """Return the session's state as plain JSON, for a later :meth:`join`. It is empty except on the leader."""
        return self._session.state_dict() if self._session is not None else {}

    def find_adopted_algorithm(self, own: Algorithm | None) -> Algorithm | None:
        """Return the algorithm that the session has taken over from its run, because the script has named none.

        Args:
            own: The algorithm in the plugin's options.

        Returns:
            The run's gossip settings or DiLoCo preset. None in all other cases, and on all processes but the leader.
        """
        return find_adopted(own, getattr(self._session, "_engine", None))

    @property
    def session(self) -> Session | None:
        """The leader's session. None on the other processes, and before its first use."""
        return self._session

    @property
    def is_leader(self) -> bool:
        """Whether this process holds the session."""
        return self._processes.is_leader

    @property
    def is_joined(self) -> bool:
        """Whether the node has joined the run and not left yet."""
        return self._has_joined and not self._has_left

    @property
    def was_alone(self) -> bool:
        """Whether this is a node of one process that has trained, and has seen no other node."""
        return self._processes.size == 1 and self._steps > 0 and getattr(self._session, "_was_alone", False)

    @property
    def has_left(self) -> bool:
        """Whether :meth:`close` or :meth:`abort` was called."""
        return self._has_left

    @property
    def batch_share(self) -> int | None:
        """The node's share of ``global_batch_size``, as of the last step; None if the run has none."""
        return self._batch_share

    # -- on the leader -------------------------------------------------------------------------------------

    def get_job(self) -> SessionJob:
        """Return the node's part in the shared job. Only the leader may call this, see :meth:`reach_job`.

        Raises:
            SessionClosed: The session hasn't joined.
            ConfigurationError: The session doesn't share a job.
        """
        assert self._session is not None, "only the leader has a session"
        return self._session._get_job()

    def _enter_evaluation(self, committed: bool) -> int | None:
        """On the leader, pause the session, and load the merged parameters if ``committed`` is set.

        Without a session, they come from the mailbox. Closing ``_evaluation_stack`` undoes all that.

        Returns:
            The run's step of the merged parameters, if a joined session has loaded them. Otherwise None.
        """
        if self._session is not None:
            if self._session.is_joined:
                context = self._session.global_model() if committed else self._session.pause()
                return self._evaluation_stack.enter_context(context)
        elif committed and self._mailbox is not None:
            self._evaluation_stack.callback(backup_parameters(self._processes.model, ()))
            load_latest(self._processes.model, mailbox=self._mailbox, secret=self._secret)
        return None
