"""Which saved state a node resumes from, and which one it saves for the process after it.

The script's own checkpoint comes first. Without one, a node resumes from its remote checkpoint if it has asked for
those, or else from the handover of a node that had to stop.
"""

from collections.abc import Callable, Mapping

from gradientmail_core.session.handover import SessionHandover
from gradientmail_core.session.remote_checkpoint import RemoteCheckpointer
from gradientmail_core.session.training_thread import Waiting
from gradientmail_core.session.wiring import Parts


class Resuming:
    """The saved states of one session. ``read_state`` is its ``state_dict``."""

    def __init__(
        self, parts: Parts, checkpointer: RemoteCheckpointer | None, read_state: Callable[[], Mapping[str, object]]
    ) -> None:
        self._parts, self._checkpointer, self._read_state = parts, checkpointer, read_state
        self._handover: SessionHandover | None = None
        self.has_own_checkpoint = False
        self.data_order: int | None = None
        """The order in which the process before this one read its data."""

    def load_own_checkpoint(self, state: Mapping[str, object]) -> None:
        """Resume from a state that the script has saved."""
        self._load(state)
        self.has_own_checkpoint = True

    def _load(self, state: Mapping[str, object] | None) -> None:
        self._parts.engine.load_state_dict(state)
        order = state.get("data_order") if state is not None else None
        self.data_order = order if isinstance(order, int) and order >= 0 else None

    def resume(self, waiting: Waiting) -> None:
        """Resume from the best state that there is. The run is joined, and training hasn't begun."""
        host, engine = self._parts.host, self._parts.engine
        if self._checkpointer is not None:
            self._checkpointer.open_store(host, engine.run_id)
            if not self.has_own_checkpoint:
                self._checkpointer.restore(waiting.loop, host, self._load)
        waiting.run(engine.resume_from_checkpoint())
        if self._parts.is_invited:
            return
        self._handover = handover = SessionHandover(host, waiting.loop, self._parts.model)
        if self._checkpointer is None and not self.has_own_checkpoint:
            waiting.run(handover.take(engine.run_id))
            self.data_order = handover.data_order
            handover.continue_training()

    def start_saving(self) -> None:
        """Prepare to hand over, because training begins."""
        if self._handover is not None:
            self._handover.start_saving(self._parts.engine.run_id)

    def load_pending(self) -> None:
        """Load a predecessor's state that had to wait for the optimizer's first step."""
        if self._handover is not None and self._handover.is_pending:
            self._handover.continue_training()

    def save_if_due(self, waiting: Waiting, step: int) -> None:
        """Start a remote checkpoint if one is due after this node's ``step``."""
        if self._checkpointer is not None:
            self._checkpointer.save_if_due(waiting.loop, self._parts.host, step, self._read_state)

    def estimate_seconds(self) -> float:
        """Return how long a handover takes."""
        return self._handover.estimate_seconds() if self._handover is not None else 0.0

    def begin_handover(self, step: int, data_order: int | None) -> None:
        """Save the node's position for its replacement; with ``remote_checkpoint``, prepare to save everything."""
        if self._checkpointer is not None:
            self._checkpointer.capture(self._parts.host, step, self._read_state)
        elif self._handover is not None:
            self._handover.begin(step, data_order)

    async def finish_handover(self, seconds: float) -> None:
        """Save as much as possible in so many seconds."""
        if self._checkpointer is not None:
            await self._checkpointer.write_captured(self._parts.host, seconds)
        elif self._handover is not None:
            await self._handover.finish(seconds)
