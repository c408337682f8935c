"""Hands a session's work to the node that replaces it, and continues for one that had to stop.

See :mod:`gradientmail_core.engine.optimizer_handover` for what is stored.
"""

import contextlib

from gradientmail_core.clock import DeadlineExceeded
from gradientmail_core.engine.optimizer_handover import Handover, HandoverWriter, OptimizerAccess, take_handover
from gradientmail_core.engine.run import Host
from gradientmail_core.errors import ConfigurationError
from gradientmail_core.events import HandoverSkipped, HandoverTaken
from gradientmail_core.session.background_thread import BackgroundLoop
from gradientmail_core.session.sigterm import TERMINATION
from gradientmail_core.session.spot_notices import POLL_SECONDS, WATCHER
from gradientmail_core.tensors.model import Model


class SessionHandover:
    """What a session takes from its predecessor and leaves for its successor.

    ``data_order`` is the number of the order in which the predecessor read its data; None if there was none.
    """

    def __init__(self, host: Host, loop: BackgroundLoop, model: Model) -> None:
        self._host = host
        self._loop = loop
        self._optimizer = model if isinstance(model, OptimizerAccess) else None
        self._writer: HandoverWriter | None = None
        self._taken: Handover | None = None
        self.data_order: int | None = None

    @property
    def is_pending(self) -> bool:
        """Whether the predecessor's state waits for this node's optimizer."""
        return self._taken is not None

    async def take(self, run: str) -> None:
        """Look for the handover of a node that had to stop."""
        self._taken = taken = await take_handover(self._host, run)
        order = taken.position.get("data_order") if taken is not None else None
        self.data_order = order if isinstance(order, int) and order >= 0 else None

    def continue_training(self) -> None:
        """Load the predecessor's optimizer state, unless the optimizer doesn't exist yet. Call it again then."""
        taken = self._taken
        if taken is None:
            return
        has_optimizer = False
        if taken.optimizer is not None and self._optimizer is not None:
            try:
                if not self._optimizer.write_optimizer(taken.optimizer):
                    return
                has_optimizer = True
            except ConfigurationError as problem:
                self._host.emit(HandoverSkipped(taken.node, problem.cause))
        self._taken = None
        self._host.emit(HandoverTaken(self._host.node, taken.node, taken.step, has_optimizer))

    def start_saving(self, run: str) -> None:
        """Prepare to hand over. On machines that may be taken away, keep large states up to date."""
        self._writer = writer = HandoverWriter(self._host, run, self._optimizer)

        async def keep_up_to_date() -> None:
            while not WATCHER.expects_preemption:
                await self._host.clock.sleep(POLL_SECONDS)
            await writer.keep_up_to_date(TERMINATION.grace)

        self._loop.spawn(keep_up_to_date())

    def estimate_seconds(self) -> float:
        """Return how long it takes to save the optimizer's state."""
        return self._writer.estimate_seconds() if self._writer is not None else 0.0

    def begin(self, step: int, data_order: int | None) -> None:
        """Let another node continue from here, in the background."""
        if self._writer is not None:
            getattr(self._optimizer, "prepare_handover", lambda: None)()
            self._loop.spawn(self._writer.begin(step, {"data_order": data_order}))

    async def finish(self, seconds: float) -> None:
        """Save as much of the optimizer's state as possible in so many seconds."""
        if self._writer is not None and seconds > 0:
            with contextlib.suppress(DeadlineExceeded):
                await self._host.clock.within(seconds, self._writer.save_optimizer())
