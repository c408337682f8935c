"""Runs the user's command as one node, and leaves no process of it behind."""

from __future__ import annotations

import math
import os
import shutil
import signal
import subprocess
import tempfile
import threading
import time
from contextlib import ExitStack, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import IO

from gradientmail_core.errors import ConfigurationError
from gradientmail_core.hosts.agent.node_state import NodeState, plan_restart, read_reports

LAUNCHED = "_GRADIENTMAIL_RUN"
REPORT = "_GRADIENTMAIL_REPORT"
HALVINGS = "_GRADIENTMAIL_HALVINGS"
POLL_SECONDS = 0.05
EXIT_SECONDS = 5.0
"""For Python to exit, after a node has used its whole grace period."""
SHORTAGE_SECONDS = 20.0
"""The time that a script gets to end after it has run out of memory in a job. Its other ranks may hang."""

# A watchdog for the process group $0. Its input ends only if this process is killed. It then sends the group SIGTERM,
# waits up to $1 seconds, and sends SIGKILL.
_GUARD = "read _; kill -TERM -$0; n=$1; while [ $n -gt 0 ] && kill -0 -$0; do sleep 1; n=$((n-1)); done; kill -KILL -$0"


@dataclass(frozen=True)
class NodeCommand:
    """Describes how to run the user's command as one node.

    Attributes:
        words: The program and its arguments.
        variables: Its whole environment.
        folder: Its working directory.
        grace: The seconds that it gets to leave the run after a signal.
        log: The file for its output. With None, it uses this process's terminal.
        label: Tells a machine's nodes apart in messages, such as ``"GPU 1"``.
        leaves_if_spare: Whether it is stopped when it reports that the job doesn't need it.
        restarts: Whether it is started again after a crash.
        halves_batch: Whether it is started again with half the batch after it has run out of memory.
    """

    words: list[str]
    variables: dict[str, str]
    folder: str
    grace: float
    log: Path | None = None
    label: str = ""
    leaves_if_spare: bool = False
    restarts: bool = False
    halves_batch: bool = False


class Node:
    """Runs the user's command in a process group of its own, and supervises it.

    The constructor starts the command. A thread then reads the script's progress reports, restarts the command after a
    crash or a lack of memory if that is allowed, and finally kills all its leftover processes. A host's agent and the
    user's computer both run their nodes with this class.

    Attributes:
        command: The command and its options.
        state: The latest progress and exit code, which the thread keeps up to date.
    """

    def __init__(self, command: NodeCommand) -> None:
        self.command = command
        self.state = NodeState(command.label)
        self._signal: int | None = None
        self._cleanup = ExitStack()
        if command.log is not None:
            command.log.write_bytes(b"")
        self._process, self._reports = self._start(self.state)
        threading.Thread(target=self._supervise, name="gradientmail-node", daemon=True).start()

    def stop(self, number: int = signal.SIGTERM) -> None:
        """Have the signal ``number`` sent to all the node's processes, and SIGKILL after the grace period.

        Returns at once. After the first call, only SIGKILL has a further effect.
        """
        if self._signal is None or number == signal.SIGKILL:
            self._signal = number

    def pause(self, is_paused: bool) -> None:
        """Suspend all the node's processes with SIGSTOP, or with False let them continue."""
        if self.state.is_running:
            self._signal_all(signal.SIGSTOP if is_paused else signal.SIGCONT)

    def _start(self, state: NodeState) -> tuple[subprocess.Popen[bytes], IO[bytes]]:
        """Start the command, and a watchdog that ends it if this process is killed.

        Args:
            state: The state with which it begins. Its earlier lacks of memory tell the script which batches to halve.

        Returns:
            The command's process, and the open file to which the script appends its progress reports.

        Raises:
            ConfigurationError: If the program can't be started.
        """
        command = self.command
        variables = {**command.variables, HALVINGS: " ".join(shortage["work"] for shortage in state.earlier_shortages)}
        # Otherwise torchrun kills its ranks 30 seconds after a signal, however long the grace period is.
        variables.setdefault("TORCH_ELASTIC_SHUTDOWN_TIMEOUT", str(round(command.grace + EXIT_SECONDS)))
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
                    env={**variables, LAUNCHED: str(folder / "command"), REPORT: str(folder / "report")},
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

            guard_words = ["/bin/sh", "-c", _GUARD, str(process.pid), str(round(command.grace + EXIT_SECONDS))]
            guard = subprocess.Popen(
                guard_words,
                stdin=subprocess.PIPE,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                start_new_session=True,
            )
            cleanup.enter_context(guard)
            cleanup.callback(guard.kill)
            self._cleanup = cleanup.pop_all()
        return process, reports

    def _supervise(self) -> None:
        """Wait for the command's end, restart it if that is allowed and may help, and set the final ``state``.

        Runs on the node's own thread.
        """
        while True:
            with self._cleanup:
                code = self._wait()
            shell_code = code if code >= 0 else 128 - code  # Python reports a fatal signal as its negative number
            ended = replace(self.state, code=shell_code)
            restarted = plan_restart(ended, after_crash=self.command.restarts, halves_batch=self.command.halves_batch)
            if restarted is None:
                break
            try:
                self._process, self._reports = self._start(restarted)
            except (OSError, ConfigurationError):
                break
            self.state = restarted
        self.state = ended

    def _wait(self) -> int:
        """Follow the script's reports until it exits or is to stop, then end its whole process group.

        The processes get a signal, the grace period, and then SIGKILL. A node that may leave when it is spare is
        stopped once it reports that. One that hangs after it has run out of memory is ended, too.

        Returns:
            The exit code of the first process; negative if a signal has ended it.
        """
        give_up_at = math.inf
        while self._process.poll() is None and self._signal is None and time.monotonic() < give_up_at:
            time.sleep(POLL_SECONDS)
            self._read_reports()
            if self.state.is_unneeded and self.command.leaves_if_spare:
                self.state = replace(self.state, is_released=True)
                self.stop()
            if self.command.halves_batch and self.state.is_stuck:
                give_up_at = min(give_up_at, time.monotonic() + SHORTAGE_SECONDS)
        self.state = replace(self.state, is_stopped=self._process.poll() is None and self._signal is not None)

        # A tool's first process may end before its child, which trains and has yet to publish its last steps.
        self._signal_all(self._signal or signal.SIGTERM)
        deadline = time.monotonic() + self.command.grace + EXIT_SECONDS
        while self._signal != signal.SIGKILL and time.monotonic() < deadline and self._signal_all(0):
            time.sleep(POLL_SECONDS)
        self._signal_all(signal.SIGKILL)
        self._read_reports()
        return self._process.wait()

    def _signal_all(self, number: int) -> bool:
        """Send a signal to the node's processes, and return whether any was there to get it. 0 only checks that."""
        self._process.poll()
        is_sent = _signal_group(self._process.pid, number)
        # torchrun passes on a request to end, and a second Ctrl-C would mean something else to its ranks.
        if is_sent and number not in (signal.SIGKILL, signal.SIGSTOP, signal.SIGCONT):
            return True
        for group in _list_rank_groups(self._reports.name):
            is_sent |= _signal_group(group, number)
        return is_sent

    def _read_reports(self) -> None:
        """Update ``state`` with the reports that the script has written since the last call."""
        self.state = read_reports(self._reports, self.state)


def _signal_group(group: int, number: int) -> bool:
    """Send a signal to a process group, and return whether it has a process."""
    try:
        os.killpg(group, number)
    except OSError:
        return False
    return True


def _list_rank_groups(report: str) -> set[int]:
    """Return the process groups of the ranks that write to a node's ``report`` file. torchrun gives each its own.

    Only Linux shows the variables of other processes.
    """
    groups = set()
    for path in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            variables = (path / "environ").read_bytes()
            if os.fsencode(f"{REPORT}={report}\0") in variables and b"LOCAL_RANK=" in variables:
                groups.add(os.getpgid(int(path.name)))
    return groups
