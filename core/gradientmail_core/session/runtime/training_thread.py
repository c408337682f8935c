"""Lets the training thread wait for the engine thread, report long waits, and give up without progress."""

import math
import threading
from collections.abc import Callable, Coroutine
from typing import TypeVar

from gradientmail_core.events import NodeWaiting, join_names
from gradientmail_core.membership.learner_interface import LearnerInterface
from gradientmail_core.session.runtime.background_thread import BackgroundLoop
from gradientmail_core.session.runtime.signals.sigterm import TERMINATION
from gradientmail_core.session.runtime.wiring import Parts
from gradientmail_core.utils.polling import PAUSED, REPORTS

T = TypeVar("T")

MIN_PROGRESS_BYTES = 2**14
"""Heartbeats and records are smaller, so only payloads count as progress."""


def next_report(waited: float) -> float:
    """Return at how many seconds of waiting the user is told again, if the last message came at ``waited`` seconds."""
    return waited + REPORTS.pause(waited)


class Waiting:
    """Lets the training thread wait for the node's engine thread, so that SIGTERM may interrupt the wait.

    A session creates it when it begins to join. Only :meth:`wake` may be called on other threads.

    Args:
        loop: The engine thread's event loop.
        raise_failure: Raises an error if the node has failed.
    """

    def __init__(self, parts: Parts, loop: BackgroundLoop, raise_failure: Callable[[], None]) -> None:
        self.loop = loop
        self._parts = parts
        self._raise_failure = raise_failure
        self._wakeup = threading.Event()
        self.is_model_torn = False
        """True while the model is being written, and for good if that was interrupted. Then it is never published."""

    def wake(self) -> None:
        """Wake the training thread if it is waiting in :meth:`wait_for_news`. Any thread may call this."""
        self._wakeup.set()

    def update_model(self, update: Callable[[], T]) -> T:
        """Call ``update``, which may write into the model, and return its result.

        If it raises, ``is_model_torn`` stays set, so that a half-written model is never published.
        """
        self.is_model_torn = True
        result = update()
        self.is_model_torn = False
        return result

    def run(self, work: Coroutine[object, None, T]) -> T:
        """Run ``work`` on the engine thread, and wait for its result. SIGTERM may interrupt the wait."""
        with TERMINATION.interruptible_wait():
            return self.loop.run(work)

    def wait_for_news(self, learner: LearnerInterface, seconds: float = PAUSED.floor) -> bool:
        """Wait up to ``seconds`` for the engine thread, and then write any merges that have arrived into the model.

        Returns True if parameters were written. Raises if the node has failed.
        """
        with TERMINATION.interruptible_wait():
            self._wakeup.wait(seconds)  # merges and failures end this at once; a finished upload does not
        self._wakeup.clear()
        self._raise_failure()
        return self.update_model(learner.align)

    def wait_while_syncer(self, learner: LearnerInterface) -> bool:
        """Publish the trained steps, and then block for as long as this node is elected to aggregate for all others.

        Merges are written into the model meanwhile. Returns True if there were any.
        """
        learner.publish_trained()
        changed = False
        while self._parts.engine.is_elected_syncer:
            changed = self.wait_for_news(learner) or changed
        learner.reset_step_timer()
        return changed

    def wait_for_merges(
        self,
        learner: LearnerInterface,
        is_done: Callable[[], bool],
        timeout: float = math.inf,
        deadline: float = math.inf,
    ) -> tuple[bool, float]:
        """Write merges into the model as they arrive, until ``is_done()`` is true or the time is up.

        Long waits, and giving up, are reported in events.

        Args:
            timeout: Give up after this many seconds without progress. Payloads on their way count as progress, because
                a large model's first merge may take long. If this node has made progress for longer than that, it waits
                as long again, because the other nodes may need as much time.
            deadline: Give up at this time of the host's clock in any case.

        Returns:
            Whether parameters were written into the model, and the time of the last progress.
        """
        meter = self._parts.meter
        now = self._parts.host.clock.now
        started = now()
        progressed_at = started
        report_after = next_report(0.0)
        transferred = meter.transferred_bytes
        changed = self.update_model(learner.align)
        while not is_done():
            has_news = self.wait_for_news(learner)
            if has_news or meter.transferred_bytes >= transferred + MIN_PROGRESS_BYTES:
                changed = changed or has_news
                progressed_at = now()
                transferred = meter.transferred_bytes
            patience = max(timeout, progressed_at - started)
            waited = now() - started
            if now() > min(progressed_at + patience, deadline) and not is_done():
                cause = "no time is left" if now() > deadline else f"no progress for {patience:.0f} s"
                self._parts.host.emit(NodeWaiting(f"{cause}: leaving without the rounds in progress"))
                break
            if waited >= report_after and learner.outstanding:
                self._report_wait(waited)
                report_after = next_report(waited)
        self._parts.statistics.stall_seconds += now() - started
        return changed, progressed_at

    def _report_wait(self, seconds: float) -> None:
        """Emit an event that says how long the node has waited for a merge, and which other nodes train."""
        host = self._parts.host
        others = [name for name in self._parts.engine.run_view.nodes.live_learners() if name != host.node]
        nodes = f"training with {join_names(others)}" if others else "no other machine is training"
        host.emit(NodeWaiting(f"waiting {seconds:.0f} s for a merge; {nodes}"))
