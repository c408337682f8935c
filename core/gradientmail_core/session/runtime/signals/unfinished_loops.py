"""Gives a program an exit code other than 0 if it has left its loop before the job's end.

Raising an exception instead would cost the model that the script saves after its loop.
"""

import atexit
import os
import sys
from typing import Final

from gradientmail_core.events import logger
from gradientmail_core.session.runtime.signals.sigterm import TERMINATION
from gradientmail_core.utils.launch_environment import RESUME, name_switch

EXIT_CODE: Final = 75
"""``EX_TEMPFAIL``: the job may be continued."""
_unfinished: set[tuple[int, str]] = set()
"""The process id and the mailbox URL of each job that has begun and not ended."""


def note_begin(url: str) -> None:
    """Record that the program trains the job at ``url``. Without :func:`note_end`, it will exit with code 75."""
    _unfinished.add((os.getpid(), url))
    atexit.unregister(_set_exit_code_if_unfinished)
    atexit.register(_set_exit_code_if_unfinished)


def note_end(url: str) -> None:
    """Record that the job at ``url`` no longer changes the exit code.

    Call it if the job is complete or has stopped early, or if a signal decides the exit code.
    """
    _unfinished.discard((os.getpid(), url))


class _LastExit:
    """Ends the process with code 75 when this object is destroyed.

    It is stored in ``sys``, which Python clears last. By then all exit handlers have run, and the script's files are
    closed.
    """

    def __init__(self) -> None:
        self._exit = os._exit
        self._code = EXIT_CODE

    def __del__(self) -> None:
        """End the process at once with code 75. It uses its own references, because modules may be gone by now."""
        self._exit(self._code)


def _set_exit_code_if_unfinished() -> None:
    """At exit, warn and arrange for exit code 75 if a loop of this process has left its job unfinished.

    An uncaught exception or SIGTERM keeps its own exit code.
    """
    has_failed = hasattr(sys, "last_value") or TERMINATION.is_requested
    if not has_failed and any(process == os.getpid() for process, _ in _unfinished):
        logger.warning(
            "GradientMail: The loop was left before the job's end, so the exit code is %d. After a time limit, start "
            "again with %s. For early stopping, loop over loader.epochs(), name its variables in "
            'split(best="best_loss", keep="waited"), and call loader.stop() before the break.',
            EXIT_CODE,
            name_switch(RESUME),
        )
        vars(sys)["gradientmail_exit"] = _LastExit()
