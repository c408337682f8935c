"""Lets SIGTERM end training properly: the node publishes its last steps, and leaves the run.

By default, SIGTERM ends a Python process at once. Its last steps are lost, and the other nodes wait until its lease
expires. While a session is open, the signal is only noted instead. The session leaves after the current optimizer step
and raises ``SystemExit(143)``, so ``finally`` blocks run.

If there is no step soon, or while the session waits for other nodes, ``SystemExit`` is raised at once, and the session
leaves while the exception ends the program. Further signals change nothing: launchers often send several.

All of this must end before the process is killed. How long that takes is the *grace period*. It is 25 seconds, unless
``GRADIENTMAIL_GRACE`` or ``Session(grace=...)`` says otherwise.

Nothing changes if the program has its own handler, if the session was joined on another thread, where Python allows no
handlers, or in a notebook, whose kernel would catch the exception and keep running.
"""

import os
import signal
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from types import FrameType
from typing import Final, Literal, NoReturn

from gradientmail_core.session.runtime.signals.loader_workers import (
    exit_after_loader_error,
    tolerate_terminated_workers,
)
from gradientmail_core.utils.notebooks import is_notebook
from gradientmail_core.utils.units import parse_seconds

GRACE_SECONDS: Final = 25.0
"""Kubernetes, Slurm, Google and Azure kill a process 30 seconds after they have warned it; it needs some to exit."""
GRACE_VARIABLE: Final = "GRADIENTMAIL_GRACE"
MIN_SECONDS_LEFT: Final = 1.0
"""A process that has outlived its notice still tries to publish."""
MAX_STEP_SHARE: Final = 0.4
"""The part of the grace period in which the current step must end. Leaving gets the larger part."""


def read_grace(environment: Mapping[str, str]) -> float:
    """Return the seconds between SIGTERM and the end of the process: ``GRADIENTMAIL_GRACE``, or 25 by default."""
    text = environment.get(GRACE_VARIABLE)
    return GRACE_SECONDS if text is None else parse_seconds(text, GRACE_VARIABLE)


def exit_on_sigterm() -> None:
    """Install the handler that lets SIGTERM end training after the current step.

    Does nothing if the program has its own handler, or outside the main thread.
    """
    if on_main_thread() and signal.getsignal(signal.SIGTERM) == signal.SIG_DFL:
        signal.signal(signal.SIGTERM, _handle_sigterm)


def restore_default_sigterm() -> None:
    """Undo :func:`exit_on_sigterm`, unless the program has set another handler since. Safe to call twice."""
    if on_main_thread() and signal.getsignal(signal.SIGTERM) is _handle_sigterm:
        signal.signal(signal.SIGTERM, signal.SIG_DFL)


@contextmanager
def postpone_sigterm() -> Iterator[None]:
    """Hold back SIGTERM until the ``with`` block ends. Then the program's handler gets it."""
    if not on_main_thread() or signal.getsignal(signal.SIGTERM) is None:  # not set by Python, so it can't be restored
        yield
        return
    received: list[int] = []
    handler = signal.signal(signal.SIGTERM, lambda number, _: received.append(number))
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, handler)
        if received:
            signal.raise_signal(signal.SIGTERM)


def send_sigterm() -> None:
    """Send SIGTERM to this process's main thread, so that its handler runs now, even during a blocking call."""
    if not hasattr(signal, "pthread_kill"):  # Windows
        signal.raise_signal(signal.SIGTERM)
        return
    main_thread = threading.main_thread().ident
    assert main_thread is not None, "the main thread runs as long as Python does"
    signal.pthread_kill(main_thread, signal.SIGTERM)


class Termination:
    """Tracks whether this process was told to end by SIGTERM, and how much time it has left.

    There is one instance, ``TERMINATION``, for all sessions of the process. The signal handler calls :meth:`request`.
    The sessions then leave after their next step, or while ``SystemExit`` ends the program. After the last session has
    ended, the signal is forgotten.
    """

    def __init__(self) -> None:
        self.grace = GRACE_SECONDS
        """Seconds between SIGTERM and the end of the process."""
        self._ends_at: float | None = None
        """When the process will be killed, on the monotonic clock; None without a signal or notice."""
        self._own_signal_at = 0.0
        """When the process will send itself SIGTERM, after the notice of a spot machine."""
        self._state: Literal["running", "requested", "leaving"] = "running"
        self._is_overdue = False
        self._timer: threading.Timer | None = None
        self._session_estimates: list[Callable[[], float]] = []
        """For each joined session, the function that returns how many seconds it needs to leave."""
        self._interruptible_waits = 0
        self._patches = ExitStack()
        self._handled_sessions: set[int] = set()

    @property
    def is_requested(self) -> bool:
        """True from the signal until all sessions have left."""
        return self._state != "running"

    @property
    def is_leaving(self) -> bool:
        """True while further signals must not interrupt the sessions."""
        return self._state == "leaving"

    @property
    def seconds_left(self) -> float:
        """The seconds until the process is killed, at least 1. Before any signal or notice, the whole grace period."""
        return self.grace if self._ends_at is None else max(self._ends_at - time.monotonic(), MIN_SECONDS_LEFT)

    def handle_signal(self, session: object) -> bool:
        """Install the SIGTERM handler for a new session, until :meth:`release_signal`.

        Returns:
            Whether SIGTERM will end the session properly. It won't if the program has its own handler, outside the main
            thread, or in a notebook.
        """
        is_free = signal.getsignal(signal.SIGTERM) in (_handle_sigterm, signal.SIG_DFL)
        if is_free and on_main_thread() and not is_notebook():
            exit_on_sigterm()
            self._handled_sessions.add(id(session))
        return id(session) in self._handled_sessions

    def release_signal(self, session: object) -> None:
        """Undo :meth:`handle_signal` for a session. After the last one, SIGTERM has its default effect again.

        Safe to call twice.
        """
        if self._handled_sessions == {id(session)}:
            restore_default_sigterm()
        self._handled_sessions.discard(id(session))

    def begin_session(self, estimate_seconds: Callable[[], float]) -> None:
        """Register a session that has joined its run. ``estimate_seconds`` returns how long it needs to leave.

        If earlier sessions were leaving after a signal, the program has caught ``SystemExit`` and continues, so that
        signal is forgotten. From now on, PyTorch raises no immediate error if SIGTERM ends a loader's worker.
        """
        if self._state == "leaving":
            self._state = "running"
            self._ends_at = None
        self._session_estimates.append(estimate_seconds)
        tolerate_terminated_workers(self._patches)

    def end_session(self, estimate_seconds: Callable[[], float]) -> None:
        """Unregister the session that gave ``estimate_seconds`` to :meth:`begin_session`. Safe to call twice.

        After the last session, a received signal is forgotten.
        """
        if estimate_seconds in self._session_estimates:
            self._session_estimates.remove(estimate_seconds)
        if not self._session_estimates:
            self._cancel_timer()
            self._patches.close()
            if self.is_requested:  # the process is ending, and its workers may still die
                tolerate_terminated_workers(self._patches)
            self._state = "running"
            self._ends_at = None

    def estimate_seconds(self) -> float:
        """Return the seconds that the slowest session needs to leave, but at least the grace period."""
        return max([self.grace, *(estimate() for estimate in self._session_estimates)])

    @contextmanager
    def interruptible_wait(self) -> Iterator[None]:
        """Within this context, SIGTERM raises ``SystemExit`` at once, instead of waiting for the step's end."""
        self._interruptible_waits += 1
        try:
            yield
        finally:
            self._interruptible_waits -= 1

    def announce(self, seconds: float, signal_after: float = 0.0) -> None:
        """Record that the process will be killed in ``seconds``.

        Args:
            signal_after: In how many seconds the process will send itself SIGTERM.
        """
        self._own_signal_at = time.monotonic() + signal_after
        self._ends_at = time.monotonic() + seconds

    def request(self) -> bool:
        """Record a SIGTERM, and decide whether the current training step may finish first.

        If it may, a timer sends the signal again in case that the step takes too much of the grace period.

        Returns:
            True if the program continues for now. False if the handler must raise ``SystemExit`` at once: without a
            session, during a wait, in a node of several processes, or if the step is overdue.
        """
        if not self._session_estimates:
            return False
        if self._state != "running":
            return self._state == "leaving" or not self._is_overdue
        self._start_grace()
        # Several processes of a node don't get the signal in the same step.
        if self._interruptible_waits or os.environ.get("WORLD_SIZE", "1") != "1":
            return False
        self._state = "requested"
        self._is_overdue = False
        self._timer = threading.Timer(MAX_STEP_SHARE * self.seconds_left, self._interrupt_overdue_step)
        self._timer.daemon = True
        self._timer.start()
        return True

    def note(self) -> None:
        """Record a SIGTERM that a trainer handles, and start the grace period.

        The trainer ends the training itself, so nothing is interrupted.
        """
        if self._session_estimates and self._state == "running":
            self._start_grace()
            self._state = "requested"
            self._is_overdue = False

    def begin_leaving(self) -> None:
        """Record that the sessions are leaving their runs, so that no further SIGTERM interrupts them."""
        self._cancel_timer()
        self._state = "leaving"

    def exit(self) -> NoReturn:
        """Raise ``SystemExit(143)``. Further signals don't interrupt the open sessions while they leave."""
        if self._session_estimates:
            self.begin_leaving()
        raise SystemExit(128 + signal.SIGTERM)

    def _start_grace(self) -> None:
        """Set the deadline for leaving after a SIGTERM, unless a spot notice has already set the right one.

        From now on, an error of a data loader ends the program with the exit code of SIGTERM.
        """
        exit_after_loader_error(lambda: self.is_requested, self._patches)
        if self._ends_at is None or self._ends_at < time.monotonic():
            self.announce(self.grace)
        elif time.monotonic() < self._own_signal_at:  # from a launcher, which won't wait as long as the cloud does
            self.announce(min(self.grace, self.seconds_left))

    def _interrupt_overdue_step(self) -> None:
        """On the timer's thread: mark the current step as overdue, and send SIGTERM again, which now interrupts it."""
        self._is_overdue = True
        send_sigterm()

    def _cancel_timer(self) -> None:
        """Cancel the timer that would interrupt an overdue step, if there is one."""
        if self._timer is not None:
            self._timer.cancel()


TERMINATION = Termination()


def _handle_sigterm(number: int, frame: FrameType | None) -> None:
    """The handler of SIGTERM: record the signal, and raise ``SystemExit`` unless the current step may finish first."""
    if not TERMINATION.request():
        TERMINATION.exit()


def on_main_thread() -> bool:
    """Return whether this is the main thread, the only one that may set signal handlers."""
    return threading.current_thread() is threading.main_thread()
