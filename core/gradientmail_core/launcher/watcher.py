"""Tells the user if a command doesn't join the run, and the hooks can't see that: in a container, say, or with JAX.

It runs as a small process beside the command, until that joins or ends. It needs only the standard library.
"""

import contextlib
import os
import sys
import time
from collections.abc import Callable

PATIENCE_SECONDS = 180.0
"""Most commands have loaded their model and data by then."""
POLL_SECONDS = 0.05
"""The message should follow the command's last output at once."""

_CAUSES = (
    "The command must end in a trainer of Hugging Face, Lightning or mlx-lm, and keep its environment variables. If it "
    "starts a container or a job on another machine, put `gradientmail run` inside that."
)


def watch(mark: str, is_running: Callable[[], bool], patience: float = PATIENCE_SECONDS) -> None:
    """Wait until the command has removed the directory ``mark``, or has ended."""
    remind_at = time.monotonic() + patience
    while os.path.isdir(mark) and is_running():
        if time.monotonic() >= remind_at:
            _tell(f"Nothing here has joined the run yet. That is fine while models and data load. {_CAUSES}")
            remind_at = float("inf")
        time.sleep(POLL_SECONDS)
    with contextlib.suppress(OSError):
        os.rmdir(mark)
        _tell("The command has ended without joining the run, so this machine has shared nothing.")


def _tell(text: str) -> None:
    print(f"gradientmail run: {text}", file=sys.stderr, flush=True)


if __name__ == "__main__":
    watch(sys.argv[1], lambda: os.getppid() == int(sys.argv[2]))
