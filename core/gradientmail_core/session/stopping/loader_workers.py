"""Lets a node leave properly if SIGTERM also ends the workers of its ``DataLoader``, as with Slurm and torchrun.

PyTorch raises an error wherever the program is when a worker dies, so also while the node publishes its last steps.
"""

import signal
import sys
import traceback
from collections.abc import Callable
from dataclasses import dataclass
from types import TracebackType
from typing import Final

_SIGNAL_MODULE, _CHECK = "torch.utils.data._utils.signal_handling", "_error_if_any_worker_fails"
_LOADER_MODULES: Final = ("torch.utils.data.", "torchdata.")


@dataclass(frozen=True, slots=True)
class _TolerantCheck:
    stock: Callable[[], None]

    def __call__(self) -> None:
        try:
            self.stock()
        except RuntimeError as error:
            if f"signal: {signal.strsignal(signal.SIGTERM)}" not in str(error):
                raise


def tolerate_terminated_workers() -> None:
    """Let a worker that SIGTERM has ended raise no error until its loader misses a batch. Safe to call twice.

    This can't wait for the signal, because the workers may get it first.
    """
    module = sys.modules.get(_SIGNAL_MODULE)
    if (check := getattr(module, _CHECK, None)) is not None and not isinstance(check, _TolerantCheck):
        setattr(module, _CHECK, _TolerantCheck(check))


def comes_from_loader(error: BaseException | None) -> bool:
    """Return whether a loader has raised ``error``. Its type depends on the moment at which a worker has died."""
    frames = traceback.walk_tb(error.__traceback__) if isinstance(error, Exception) else ()
    return any(frame.f_globals.get("__name__", "").startswith(_LOADER_MODULES) for frame, _ in frames)


def exit_after_loader_error(code: int, is_terminated: Callable[[], bool]) -> None:
    """If a loader's error ends the program while it ``is_terminated``, let it exit with ``code``."""
    previous = sys.excepthook

    def report(kind: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
        if is_terminated() and comes_from_loader(error):
            raise SystemExit(code)
        previous(kind, error, trace)

    sys.excepthook = report
