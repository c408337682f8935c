"""Runs the programs that prepare a host, so that they can be watched and ended."""

from __future__ import annotations

import errno
import os
import signal
import subprocess
import threading
from contextlib import suppress

from gradientmail_core.errors import GradientMailError


class ToolFailed(GradientMailError):
    """``cause`` is what the program has printed."""


class Tools:
    """``last_line`` is the newest output of the program that runs."""

    def __init__(self) -> None:
        self.last_line = ""
        self.is_stopped = False
        self._running: set[int] = set()
        self._lock = threading.Lock()

    def run(self, *words: object, variables: dict[str, str] | None = None) -> str:
        """Return the program's output. Raises :class:`ToolFailed`, or OSError if the disk is full."""
        lines = []
        with self._start([str(word) for word in words], variables or {}) as process:
            for line in process.stdout or ():
                lines.append(line.decode(errors="replace"))
                self.last_line = lines[-1].strip()
        self._running.discard(process.pid)
        self.last_line = ""
        output = "".join(lines).strip()
        if process.returncode == 0:
            return output
        for number in (errno.ENOSPC, errno.EDQUOT):
            if os.strerror(number) in output:
                raise OSError(number, "the packages don't fit")
        raise ToolFailed(output or f"exit code {process.returncode}")

    def stop(self) -> None:
        """End the programs, and start no further ones."""
        with self._lock:
            self.is_stopped = True
        for group in list(self._running):
            with suppress(OSError):
                os.killpg(group, signal.SIGKILL)

    def _start(self, words: list[str], variables: dict[str, str]) -> subprocess.Popen[bytes]:
        with self._lock:
            if self.is_stopped:
                raise GradientMailError("The host was stopped.")
            try:
                process = subprocess.Popen(
                    words,
                    cwd="/",  # where no project of the user's configures a tool
                    env={**os.environ, **variables},
                    stdin=subprocess.DEVNULL,
                    stdout=subprocess.PIPE,
                    stderr=subprocess.STDOUT,
                    start_new_session=True,
                )
            except OSError as error:
                raise ToolFailed(f"{words[0]}: {error.strerror}") from error
            self._running.add(process.pid)
        return process


def quote_end(output: str, count: int = 8) -> str:
    """Return the last lines of a program's output, indented, for the middle of a message."""
    lines = [line.rpartition("\r")[2].rstrip() for line in output.replace("\r\n", "\n").split("\n")]
    shown = [f"    {line:.600}\n" for line in lines if line]
    return "\n" + "".join(shown[-count:])
