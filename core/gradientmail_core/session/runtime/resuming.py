"""Chooses the saved state that a node resumes from, and saves a state for the process after it.

The script's own checkpoint comes first. Without one, a node resumes from its remote checkpoint if it has asked for
those. Otherwise it takes the *handover* of a node that had to stop: mainly that node's optimizer state
(:mod:`gradientmail_core.membership.optimizer_handover`).
"""

import contextlib
from collections.abc import Callable, Mapping

from gradientmail_core.errors import ConfigurationError
from gradientmail_core.events import HandoverSkipped, HandoverTaken
from gradientmail_core.membership.optimizer_handover import Handover, HandoverWriter, OptimizerAccess, take_handover
from gradientmail_core.migrate.older_states import read_handover_part
from gradientmail_core.session.runtime.remote_checkpoint import RemoteCheckpointer
from gradientmail_core.session.runtime.signals.sigterm import TERMINATION
from gradientmail_core.session.runtime.signals.spot_notices import POLL_SECONDS, WATCHER
from gradientmail_core.session.runtime.training_thread import Waiting
from gradientmail_core.session.runtime.wiring import Parts
from gradientmail_core.utils.clock import DeadlineExceeded


class Resuming:
    """Restores a session from a checkpoint or a stopped node's handover, and saves such states for its successor.

    A *handover* is the optimizer state and data order that a node leaves in the mailbox when it has to stop. The
    session calls the methods on the training thread, except for :meth:`finish_handover`.

    Args:
        checkpointer: Saves and restores remote checkpoints; None if the script hasn't asked for them.
        read_state: The session's ``state_dict`` method.
    """

    def __init__(
        self, parts: Parts, checkpointer: RemoteCheckpointer | None, read_state: Callable[[], Mapping[str, object]]
    ) -> None:
        self._parts = parts
        self._checkpointer = checkpointer
        self._read_state = read_state
        self._optimizer = parts.model if isinstance(parts.model, OptimizerAccess) else None
        self._waiting: Waiting | None = None
        """Set once the node has resumed, unless it is invited: then it neither takes nor leaves a handover."""
        self._may_take_handover = False
        self._taken: Handover | None = None
        """A predecessor's state, until it is loaded into this node's optimizer."""
        self._writer: HandoverWriter | None = None
        self.is_run_certain = True
        """False while the loop may be in another training's run. It then takes no handover, which would delete that."""
        self.has_own_checkpoint = False
        self.data_order: int | None = None
        """The order in which the process before this one read its data."""

    def load_own_checkpoint(self, state: Mapping[str, object]) -> None:
        """Load the session's state from the script's own checkpoint.

        Remote checkpoints and handovers are then ignored.
        """
        self._load(state)
        self.has_own_checkpoint = True

    def _load(self, state: Mapping[str, object] | None) -> None:
        """Load a session's ``state_dict`` into the engine, and note its data order. None discards a loaded state."""
        self._parts.engine.load_state_dict(state)
        self.data_order = _read_data_order(state or {})

    def resume(self, waiting: Waiting) -> None:
        """Resume from the script's checkpoint, or else from a remote checkpoint or a stopped node's handover.

        Call it after the run is joined, and before training begins. An invited node takes no handover.
        """
        host = self._parts.host
        engine = self._parts.engine
        if self._checkpointer is not None:
            self._checkpointer.open_store(host, engine.run_id)
            if not self.has_own_checkpoint:
                self._checkpointer.restore(waiting.loop, host, self._load)
        waiting.run(engine.resume_from_checkpoint())
        if self._parts.is_invited:
            return
        self._waiting = waiting
        self._may_take_handover = self._checkpointer is None and not self.has_own_checkpoint
        if self.is_run_certain:
            self.take_handover()

    def take_handover(self) -> None:
        """Take over the optimizer state and data order of a node that had to stop, if the mailbox has them.

        Only the first call after :meth:`resume` does anything, and only for a node that has no checkpoint of its own
        and doesn't use remote checkpoints.
        """
        if self._waiting is None or not self._may_take_handover:
            return
        self._may_take_handover = False
        taken = self._waiting.run(take_handover(self._parts.host, self._parts.engine.run_id, read_handover_part))
        self.data_order = _read_data_order(taken.position if taken is not None else {})
        self._taken = taken
        self.load_pending()

    def start_saving(self) -> None:
        """When training begins, get ready to leave the optimizer's state to a replacement node.

        On a machine that may be taken away, a background task keeps a large state up to date in the mailbox.
        """
        if self._waiting is None:
            return
        host = self._parts.host
        writer = HandoverWriter(host, self._parts.engine.run_id, self._optimizer)
        self._writer = writer

        async def keep_up_to_date() -> None:
            while not WATCHER.expects_preemption:
                await host.clock.sleep(POLL_SECONDS)
            await writer.keep_up_to_date(TERMINATION.grace)

        self._waiting.loop.spawn(keep_up_to_date())

    def load_pending(self) -> None:
        """Load a predecessor's state into this node's optimizer, and report that in an event.

        If the optimizer doesn't exist yet, the state stays pending, so call this again later. A state that doesn't fit
        is skipped.
        """
        taken = self._taken
        if taken is None:
            return
        host = self._parts.host
        has_optimizer = False
        if taken.optimizer is not None and self._optimizer is not None:
            try:
                if not self._optimizer.write_optimizer(taken.optimizer):
                    return
                has_optimizer = True
            except ConfigurationError as problem:
                host.emit(HandoverSkipped(taken.node, problem.cause))
        self._taken = None
        host.emit(HandoverTaken(host.node, taken.node, taken.step, has_optimizer))

    def save_if_due(self, waiting: Waiting, step: int) -> None:
        """Start a remote checkpoint if one is due after this node's ``step``."""
        if self._checkpointer is not None:
            self._checkpointer.save_if_due(waiting.loop, self._parts.host, step, self._read_state)

    def estimate_seconds(self) -> float:
        """Return how many seconds it would take to save the optimizer's state for a replacement; 0 if none is saved."""
        return self._writer.estimate_seconds() if self._writer is not None else 0.0

    def begin_handover(self, step: int, data_order: int | None) -> None:
        """Begin to save this node's state for its replacement, because the node has to stop after ``step``.

        With remote checkpoints, this copies the whole state into memory. Otherwise it starts to upload the step and the
        ``data_order``. :meth:`finish_handover` uploads the rest.
        """
        if self._checkpointer is not None:
            self._checkpointer.capture(self._parts.host, step, self._read_state)
        elif self._writer is not None and self._waiting is not None:
            getattr(self._optimizer, "prepare_handover", lambda: None)()
            self._waiting.loop.spawn(self._writer.begin(step, {"data_order": data_order}))

    async def finish_handover(self, seconds: float) -> None:
        """Upload the captured remote checkpoint, or else the optimizer's state, for at most ``seconds``."""
        if self._checkpointer is not None:
            await self._checkpointer.write_captured(self._parts.host, seconds)
        elif self._writer is not None and seconds > 0:
            with contextlib.suppress(DeadlineExceeded):
                await self._parts.host.clock.within(seconds, self._writer.save_optimizer())


def _read_data_order(state: Mapping[str, object]) -> int | None:
    """Return the number of the data's order in a session's state or a handover's position; None if it has none."""
    order = state.get("data_order")
    return order if isinstance(order, int) and order >= 0 else None
