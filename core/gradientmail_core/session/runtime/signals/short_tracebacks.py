"""Keeps our frames out of the traceback of a script's own error, and lets Ctrl-C end a training with one line."""

import sys
from collections.abc import Callable
from dataclasses import dataclass
from types import TracebackType
from typing import Final

from gradientmail_core.utils.terminal import on_own_line

_OUR_PACKAGES: Final = "gradientmail_"


@dataclass(frozen=True, slots=True)
class _ShortTracebacks:
    """A ``sys.excepthook`` that passes a :class:`KeyboardInterrupt` on without its traceback, and shortens others'.

    The ``original`` hook is still called, because loggers such as W&B learn from it how the program has ended.
    """

    original: Callable[[type[BaseException], BaseException, TracebackType | None], object]

    def __call__(self, error_type: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
        if error_type is not KeyboardInterrupt:
            self.original(error_type, error.with_traceback(trace := _drop_our_frames(trace)), trace)
            return
        with on_own_line(sys.stderr):
            self.original(error_type, KeyboardInterrupt(*error.args), None)


def _drop_our_frames(trace: TracebackType | None) -> TracebackType | None:
    """Return a traceback without the frames of our wrappers around the trainer. One that ends in ours stays whole."""
    kept = []
    entry = trace
    while entry is not None:
        if not str(entry.tb_frame.f_globals.get("__name__")).startswith(_OUR_PACKAGES):
            kept.append(entry)
        elif entry.tb_next is None:
            return trace
        entry = entry.tb_next
    shortened = None
    for entry in reversed(kept):
        shortened = TracebackType(shortened, entry.tb_frame, entry.tb_lasti, entry.tb_lineno)
    return shortened


def shorten_tracebacks() -> Callable[[], None]:
    """From now on, shorten the traceback with which the program ends. Return a function that undoes this call.

    The exception and the exit code stay as they are. ``python -X dev`` keeps the traceback, for debugging.
    """
    hook = _ShortTracebacks(sys.excepthook)
    if not isinstance(sys.excepthook, _ShortTracebacks) and not sys.flags.dev_mode:
        sys.excepthook = hook

    def undo() -> None:
        if sys.excepthook is hook:
            sys.excepthook = hook.original

    return undo
