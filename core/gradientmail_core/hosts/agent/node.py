"""Runs the user's command as one node, and leaves no process of it behind."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import tempfile
import threading
import time
from contextlib import ExitStack
from dataclasses import dataclass, replace
from pathlib import Path
from typing import IO

from gradientmail_core.errors import ConfigurationError
from gradientmail_core.hosts.agent.node_state import NodeState, read_reports

LAUNCHED = "_GRADIENTMAIL_RUN"
REPORT = "_GRADIENTMAIL_REPORT"
POLL_SECONDS = 0.05
EXIT_SECONDS = 5.0
"""For Python to exit, after a node has used its whole grace period."""
MAX_RESTARTS = 3
"""A node that is killed more often probably lacks memory, and each crash holds the others up."""

# It waits for the end of its input, which comes only if this process is killed, and then ends the node.
_GUARD = "read _; kill -TERM -$0; n=$1; while [ $n -gt 0 ] && kill -0 -$0; do sleep 1; n=$((n-1)); done; kill -KILL -$0"


@dataclass(frozen=True)
class NodeCommand:
    """``words`` run in ``folder``. After a signal, they have ``grace`` seconds. Without a ``log``, they print here."""

    words: list[str]
    variables: dict[str, str]
    folder: str
    grace: float
    log: Path | None = None
    label: str = ""
    leaves_if_spare: bool = False
    restarts: bool = False


class Node:
    """Starts the command in a process group of its own. A thread keeps ``state`` up to date."""

    def __init__(self, command: NodeCommand) -> None:
        self.command = command
        self.state = NodeState(command.label)
        self._signal: int | None = None
        self._cleanup = ExitStack()
        if command.log is not None:
            command.log.write_bytes(b"")
        self._process, self._reports = self._start()
        threading.Thread(target=self._supervise, name="gradientmail-node", daemon=True).start()

    def stop(self, number: int = signal.SIGTERM) -> None:
        """Send the signal to all its processes, and kill them after the grace period. Returns at once."""
        if self._signal is None or number == signal.SIGKILL:
            self._signal = number

    def pause(self, is_paused: bool) -> None:
        """Suspend its processes, or let them continue."""
        if self.state.is_running:
            self._signal_all(signal.SIGSTOP if is_paused else signal.SIGCONT)

    def _start(self) -> tuple[subprocess.Popen[bytes], IO[bytes]]:
        command = self.command
        with ExitStack() as cleanup:
            # A host's model is fetched only if its reports arrive, so they share a disk with it.
            parent = command.log.parent.absolute() if command.log else None
            folder = Path(tempfile.mkdtemp(prefix="gradientmail-run-", dir=parent))
            cleanup.callback(shutil.rmtree, folder, ignore_errors=True)
            reports = cleanup.enter_context((folder / "report").open("w+b"))
            log = cleanup.enter_context(command.log.open("ab")) if command.log else None
            try:
                process = subprocess.Popen(
                    command.words,
                    cwd=command.folder,
                    env={**command.variables, LAUNCHED: str(folder / "command"), REPORT: str(folder / "report")},
                    stdin=subprocess.DEVNULL if log else None,
                    stdout=log,
                    stderr=log,
                    start_new_session=True,
                )
            except OSError as error:
                raise ConfigurationError(
                    f"{command.words[0]} can't be started: {error.strerror}.",
                    "Install it. If it is a script, write python or bash in front of it.",
                ) from error
            words = ["/bin/sh", "-c", _GUARD, str(process.pid), str(round(command.grace + EXIT_SECONDS))]
            quiet = subprocess.DEVNULL
            guard = subprocess.Popen(words, stdin=subprocess.PIPE, stdout=quiet, stderr=quiet, start_new_session=True)
            cleanup.enter_context(guard)
            cleanup.callback(guard.kill)
            self._cleanup = cleanup.pop_all()
        return process, reports

    def _supervise(self) -> None:
        while True:
            with self._cleanup:
                code = self._wait()
            ended = replace(self.state, code=code if code >= 0 else 128 - code)
            if not (ended.has_crashed and self.command.restarts and ended.restarts < MAX_RESTARTS):
                break
            try:
                self._process, self._reports = self._start()
            except (OSError, ConfigurationError):
                break
            self.state = NodeState(ended.label, steps=ended.steps, restarts=ended.restarts + 1)
        self.state = ended

    def _wait(self) -> int:
        while self._process.poll() is None and self._signal is None:
            time.sleep(POLL_SECONDS)
            self._read_reports()
            if self.state.is_unneeded and self.command.leaves_if_spare:
                self.state = replace(self.state, is_released=True)
                self.stop()
        self.state = replace(self.state, is_stopped=self._process.poll() is None)
        # A tool's first process may end before its child, which trains and has yet to publish its last steps.
        self._signal_all(self._signal or signal.SIGTERM)
        deadline = time.monotonic() + self.command.grace + EXIT_SECONDS
        while self._signal != signal.SIGKILL and time.monotonic() < deadline and self._signal_all(0):
            time.sleep(POLL_SECONDS)
        self._signal_all(signal.SIGKILL)
        self._read_reports()
        return self._process.wait()

    def _signal_all(self, number: int) -> bool:
        """Return whether a process was there to get the signal."""
        self._process.poll()
        try:
            os.killpg(self._process.pid, number)
        except OSError:
            return False
        return True

    def _read_reports(self) -> None:
        self.state = read_reports(self._reports, self.state)
