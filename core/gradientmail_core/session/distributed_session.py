"""One session for several processes that train replicas of a model."""

import logging
import os
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any, Final, NoReturn, Self, SupportsFloat, TypeVar, cast

from gradientmail_core import errors
from gradientmail_core.adapters.data.order_per_node import OwnOrder
from gradientmail_core.engine.token_accounting import TokenAccounting
from gradientmail_core.errors import ConfigurationError, GradientMailError, SessionClosed, SessionFailed
from gradientmail_core.session.node_session import NodeSession
from gradientmail_core.session.runtime.argument_checks import parse_sample_count
from gradientmail_core.session.runtime.environment_variables import resolve_switch
from gradientmail_core.session.runtime.notebook_reruns import replace_earlier_sessions
from gradientmail_core.session.session import Session
from gradientmail_core.tensors.model import Model

T = TypeVar("T")

logger = logging.getLogger("gradientmail")

_SHARED_PROPERTIES: Final = ["has_ended", "versions"]
"""The properties of the leader's session that every collective call sends to all processes."""

_open_sessions: "set[DistributedSession]" = set()
"""Keeps the open sessions alive even if the script doesn't, because the leader needs all processes to close them."""


def _from_leader(name: str) -> Any:
    """Return a property that gives the value of ``name`` on the leader's session, as of the last collective call.

    This also adds ``name`` to the values that those calls send.
    """
    _SHARED_PROPERTIES.append(name)
    return property(lambda self: self._shared[name])


class DistributedSession(Session):
    """The session of a node with several processes. ``Session(model, ...)`` returns one where it is needed.

    The first process takes part in the run, and the others repeat what it writes into the model. So all replicas stay
    equal, and the run sees one node.

    Call these on all processes, in the same order: the constructor, :meth:`join`, :meth:`step`, :meth:`close`,
    :meth:`run`, :meth:`global_model`, :meth:`expect_last_step`, :meth:`split` and the loop over its result,
    :meth:`barrier`, :meth:`data_seed` and :meth:`take_rank`. Pass :meth:`step` the samples of its own process. An error
    in one of them is raised on all processes.

    All other methods can be called on any process. :meth:`metrics`, :meth:`state_dict` and :attr:`token_accounting` are
    empty except on the first one. The other properties are equal on all processes: they are those of the last step.
    """

    def __init__(self, model: object, *, own_order: bool = True, **options: Any) -> None:
        if options.get("remote_checkpoint") is not None:
            raise ConfigurationError(
                "remote_checkpoint doesn't support nodes with several processes.", "Save checkpoints on disk instead."
            )
        # The core has to work without PyTorch.
        from gradientmail_core.adapters.torch.distributed import TorchProcesses

        self._processes = TorchProcesses.of(model)
        self._node = NodeSession(self._processes, lambda mirrored: Session(mirrored, own_order=False, **options))
        self._own_order = resolve_switch("own_order", own_order, os.environ)
        self._order = OwnOrder()
        self._saved_state: Mapping[str, object] = {}
        self._shared: dict[str, Any] = {}
        self._was_joined = False
        self._has_warned = False
        self._steps = 0
        self._process_count = self._processes.size
        self.node = self._run_on_leader(lambda session: session.node)

    # -- joining and leaving -------------------------------------------------------------------------------

    def join(self) -> Self:
        """Join the run on the first process, and copy its parameters to all others. All processes call this."""
        if self._was_joined or self._node.has_left:
            raise SessionClosed("This session was already used.", "Make a new Session.")

        def join_run(session: Session) -> None:
            if self._saved_state:
                session.load_state_dict(self._saved_state)
            session.join()

        replace_earlier_sessions(
            self, self._processes.adapter, lambda is_replaced: self._processes.run(lambda: is_replaced)
        )
        self._run_on_leader(join_run)
        _open_sessions.add(self)
        self._was_joined = True
        # Replicas that the program initialized differently would never become equal.
        self._processes.copy_leader()
        if self._own_order and not self.splits_work:
            self._order.begin(self.data_seed(0), is_resumed=bool(self._saved_state))
        return self

    def close(self, *, within: float | None = None) -> None:
        """Wait for the rounds in progress, load the merged model on all processes, and leave. All processes call it."""
        _open_sessions.discard(self)
        self._release_files()
        self._order.end()
        if self._node.has_left:
            return
        self._run_on_leader(lambda session: session.close(within=within))
        self._node.close()

    def abort(self, reason: str = "aborted") -> None:
        """Leave the run at once, without waiting for the node's other processes."""
        _open_sessions.discard(self)
        self._release_files()
        self._order.end()
        self._node.abort(reason)

    # -- training ------------------------------------------------------------------------------------------

    def step(self, samples: int = 1) -> bool:
        """Count one optimizer step with the ``samples`` of all processes together. All processes call this.

        Warns once if their parameters differ. Returns whether merging has changed the model's parameters.
        """
        samples = parse_sample_count(samples)
        if not self.is_joined:
            raise SessionClosed("step() outside a joined session.", "Use it between join() and close().")
        if self._is_idling():
            return self._note_step_in_loop()
        self._order.note_step()
        self._steps += 1
        # Comparing after steps 1, 2, 4, 8 and so on costs nothing. The first steps of a warm-up may change nothing.
        if self._steps.bit_count() == 1 and not self._has_warned and not self._processes.has_equal_replicas():
            self._has_warned = True
            if self._node.is_leader:
                logger.warning(
                    "The processes of this node train different parameters, and only the first one's are merged. "
                    "Average their gradients, for example with DistributedDataParallel."
                )
        total = self._processes.sum_samples(samples)
        changed = self._run_on_leader(lambda session: session.step(total))
        return self._note_step_in_loop() or changed

    @contextmanager
    def pause(self) -> Iterator[None]:
        """Keep other nodes from waiting for this one within this context. Only the first process has to enter it."""
        session = self._require_session()
        if session is None:
            yield
            return
        with session.pause():
            yield

    @contextmanager
    def global_model(self) -> Iterator[int | None]:
        """Hold the newest merged parameters within this context, and give their step. All processes enter it."""
        if self._was_joined and self._node.has_left:
            yield self.global_step
            return
        self._require_session()
        with self._node.evaluation(committed=True) as step:
            yield step

    # -- checkpoints ---------------------------------------------------------------------------------------

    def state_dict(self) -> dict[str, object]:
        """Return the session's state as plain JSON on the first process, and an empty dict on the others."""
        session = self._require_session()
        return session.state_dict() if session is not None else {}

    def load_state_dict(self, state: Mapping[str, object]) -> None:
        """Keep a checkpoint's ``state`` until :meth:`join`, where the first process continues from it."""
        if self._was_joined or self._node.has_left:
            raise SessionClosed("load_state_dict() after join().", "Load the state first, then join.")
        self._saved_state = state

    def expect_last_step(self, step: float | None) -> None:
        """Tell the session at which step training ends, or None if that is open. All processes call this."""
        self._run_on_leader(lambda session: session.expect_last_step(step))

    # -- shared work ---------------------------------------------------------------------------------------

    def shared_queue(self, *args: object, **options: object) -> NoReturn:
        """Raise :class:`ConfigurationError`, because shared queues need a node with a single process."""
        raise ConfigurationError(
            "shared_queue() and shared_passes() don't support nodes with several processes.",
            "Use Session(..., ranks=N), and divide the node's part among its processes.",
        )

    shared_passes = shared_queue

    def barrier(self, name: str, count: int, timeout: float | None = None) -> None:
        """Wait until ``count`` nodes have called this with the same ``name``. All processes of a node call it."""
        self._require_session()
        self._run_on_leader(lambda session: session.barrier(name, count, timeout))

    def data_seed(self, seed: int) -> int:
        """Return a seed for this node's data order, the same on all its processes. All of them call this."""
        self._require_session()
        return self._run_on_leader(lambda session: session.data_seed(seed))

    def take_rank(self) -> int:
        """Wait for a free part of the data after :class:`RankLost`, and return its number. All processes call this."""
        self._require_session()
        return self._run_on_leader(lambda session: session.take_rank())

    # -- status --------------------------------------------------------------------------------------------

    def report_loss(self, loss: SupportsFloat) -> None:
        """Show the training loss in ``gradientmail status``. Only the first process's value is used."""
        self._node.report_loss(loss)

    @property
    def model(self) -> Model:
        """The model as the run sees it. What the first process writes into it is repeated on all others."""
        return self._processes.model

    @property
    def is_joined(self) -> bool:
        """True between :meth:`join` and the end of the session."""
        return self._was_joined and not self.has_ended

    @property
    def has_ended(self) -> bool:
        """True after :meth:`close` or :meth:`abort`, or once the first process's session has ended."""
        return self._node.has_left or bool(self._shared["has_ended"])

    mailbox_url = _from_leader("mailbox_url")
    splits_work = _from_leader("splits_work")
    global_step = _from_leader("global_step")
    rounds_seen = _from_leader("rounds_seen")
    merged_tokens = _from_leader("merged_tokens")
    batch_size = _from_leader("batch_size")
    rank = _from_leader("rank")

    @property
    def versions(self) -> tuple[int, ...]:
        """For each fragment, the version of the merged parameters that the model has received last."""
        return tuple(self._shared["versions"])

    @property
    def token_accounting(self) -> TokenAccounting:
        """Where this node's tokens (or samples) went. Empty except on the first process."""
        session = self._node.session
        return session.token_accounting if session is not None else TokenAccounting(self.node, ())

    def metrics(self) -> dict[str, float]:
        """Return numbers for a progress bar or a logger on the first process, and an empty dict on the others."""
        return self._node.metrics()

    # -- between the processes -----------------------------------------------------------------------------

    def _run_on_leader(self, work: Callable[[Session], T]) -> T:
        """Call ``work(session)`` on the first process, and return its result on all. All processes call this.

        A :class:`GradientMailError` is raised on all processes, with the same class where possible. Each call also
        refreshes the properties that are copied from the first process.
        """
        leader_errors: list[GradientMailError] = []

        def run(session: Session) -> tuple[T | None, tuple[str, str, str] | None, dict[str, object]]:
            """Return the result, the class name, cause and remedy of an error, and the shared properties."""
            result = None
            failure = None
            try:
                result = work(session)
            except GradientMailError as error:
                leader_errors.append(error)
                failure = type(error).__name__, error.cause, error.remedy
            shared = {name: getattr(session, name) for name in _SHARED_PROPERTIES}
            return result, failure, shared

        result, failure, self._shared = self._node.run_on_leader(run)
        if leader_errors:
            raise leader_errors[0]
        if failure is not None:
            class_name, cause, remedy = failure
            raise getattr(errors, class_name, SessionFailed)(cause, remedy)
        return cast(T, result)

    def _require_session(self) -> Session | None:
        """Return the leader's session, or None on other processes. Raises :class:`SessionClosed` if not joined."""
        if not self.is_joined:
            raise SessionClosed("The session is not joined.", "Use this between join() and close().")
        return self._node.session
