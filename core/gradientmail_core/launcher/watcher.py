"""Tells the user if a command doesn't join the run, and the hooks can't see that: in a container, say, or with JAX.

It runs as a small process beside the command, and removes the command's temporary folders after its end. It needs only
the standard library.
"""

import contextlib
import glob
import os
import shutil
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


def remove_folders(mark: str) -> None:
    """Remove what the command's processes have noted for each other. They name their folders after ``mark``."""
    for folder in glob.glob(f"{glob.escape(mark)}-*"):
        shutil.rmtree(folder, ignore_errors=True)


def _outlive(command: int) -> None:
    """Wait for the end of a command, but not as its child or on its pipe: somebody may wait for those."""
    if os.fork():
        sys.exit()
    os.close(sys.stderr.fileno())
    with contextlib.suppress(OSError):
        while True:
            os.kill(command, 0)
            time.sleep(POLL_SECONDS)


def _tell(text: str) -> None:
    print(f"gradientmail run: {text}", file=sys.stderr, flush=True)


def _accompany(mark: str, command: int) -> None:
    watch(mark, lambda: os.getppid() == command)
    if os.getppid() == command:
        _outlive(command)
    remove_folders(mark)


if __name__ == "__main__":
    _accompany(sys.argv[1], int(sys.argv[2]))
