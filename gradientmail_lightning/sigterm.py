"""Lets the SIGTERM that Lightning handles interrupt a wait for other nodes.

Lightning only takes note of a SIGTERM, and stops after the batch. If the batch ends with a wait for other nodes, that
can take minutes.
"""

import signal
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from types import FrameType

from gradientmail_core.plugin import TERMINATION


@contextmanager
def interruptible_waits() -> Iterator[None]:
    """Within this context, SIGTERM raises ``SystemExit(143)`` if the main thread is waiting for another thread.

    The previous handler is called first, and restored afterwards. Without a wait nothing is raised, so parameters are
    never half written. Nor is a node interrupted that leaves after an earlier signal. Does nothing where Python allows
    no signal handlers (outside the main thread), or if SIGTERM is ignored.
    """
    previous = signal.getsignal(signal.SIGTERM)
    if threading.current_thread() is not threading.main_thread() or previous in (None, signal.SIG_IGN):
        yield
        return

    def interrupt(number: int, frame: FrameType | None) -> None:
        if callable(previous):
            previous(number, frame)
        if not callable(previous) or (_is_waiting(frame) and not TERMINATION.is_leaving):
            raise SystemExit(128 + number)

    signal.signal(signal.SIGTERM, interrupt)
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, previous)


def _is_waiting(frame: FrameType | None) -> bool:
    """Whether the signal arrived inside Python's ``threading`` module."""
    return frame is not None and frame.f_code.co_filename == threading.__file__
