"""Ctrl-C: a node gets a few seconds to publish its last steps, and a second Ctrl-C ends it at once."""

import signal
import sys
from collections.abc import Iterator
from contextlib import contextmanager

from gradientmail_core.session.sigterm import on_main_thread

INTERRUPTED_LEAVE_SECONDS = 5.0
"""How long a node may publish its last steps after Ctrl-C. A user who waits longer presses it again."""


@contextmanager
def control_c_enabled() -> Iterator[None]:
    """Within this context, Ctrl-C raises :class:`KeyboardInterrupt`. Lightning ignores it while it shuts down."""
    if not (on_main_thread() and signal.getsignal(signal.SIGINT) == signal.SIG_IGN):
        yield
        return
    signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        yield
    finally:
        signal.signal(signal.SIGINT, signal.SIG_IGN)


def ends_by_control_c() -> bool:
    """Return whether the exception that ends the program is a :class:`KeyboardInterrupt`."""
    return isinstance(getattr(sys, "last_value", None), KeyboardInterrupt)
