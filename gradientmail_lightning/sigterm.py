"""Tells the session of the SIGTERM that Lightning handles, and lets it interrupt a wait for other nodes.

Lightning only takes note of a SIGTERM, and stops after the batch. If the batch ends with a wait for other nodes, that
can take minutes.
"""

import signal
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from types import FrameType
from typing import TYPE_CHECKING

from gradientmail_core.session.stopping.sigterm import TERMINATION

if TYPE_CHECKING:
    from lightning.pytorch import Trainer


def share_sigterm(trainer: "Trainer") -> None:
    """Let the session hear of SIGTERM, too. Call this before Lightning installs its handlers."""
    trainer._signal_connector._sigterm_notifier_fn = partial(_note_signal, trainer)  # type: ignore[method-assign]  # for this trainer only


def _note_signal(trainer: "Trainer", number: int, frame: FrameType) -> None:
    TERMINATION.note()
    connector, launcher = trainer._signal_connector, trainer.strategy.launcher
    if trainer.world_size == 1:
        type(connector)._sigterm_notifier_fn(connector, number, frame)
    elif not trainer.received_sigterm:
        # Lightning's own handler also broadcasts, which never ends while another process waits for this one.
        stop_after_batch(trainer)
        if launcher is not None:
            launcher.kill(number)


def stop_after_batch(trainer: "Trainer") -> None:
    """Let this process end as if it had got SIGTERM."""
    trainer._signal_connector.received_sigterm = True


def outlive_other_processes(trainer: "Trainer") -> None:
    """Keep Lightning from killing this process when those that it has started end with an error code."""
    getattr(trainer.strategy.launcher, "procs", []).clear()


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
