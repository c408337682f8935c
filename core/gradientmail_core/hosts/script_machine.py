"""This computer, if the script has started the launcher instead of the other way round."""

import os
import signal
import sys
from dataclasses import replace

from gradientmail_core.hosts.agent.node_state import KILLED, NodeState, read_reports
from gradientmail_core.script_hosts.launcher_folder import LauncherFolder


class ScriptMachine:
    """Stands in for :class:`LocalMachine`. It only watches the script, which isn't its child.

    If the script is interrupted, or ends without the job's result, the launcher gets a signal, and so stops the hosts.
    """

    code = 0

    def __init__(self, folder: LauncherFolder) -> None:
        self._folder = folder
        self._reports = folder.reports.open("rb")
        self._had_terminal = os.isatty(sys.stderr.fileno())
        self.states = [NodeState()]

    @property
    def is_running(self) -> bool:
        return self.states[0].is_running

    def poll(self) -> None:
        """Read the script's new reports."""
        if not self.is_running:
            return
        is_alive = self._folder.is_alive("script")  # before the reports, so that its last ones are read
        state = read_reports(self._reports, self.states[0])
        if state.is_running and not is_alive:
            state = replace(state, code=KILLED)
        self.states = [state]
        if state.is_stopped or not (state.is_running or state.has_result):
            is_terminal_closed = self._had_terminal and not os.isatty(sys.stderr.fileno())
            signal.raise_signal(signal.SIGHUP if is_terminal_closed else signal.SIGTERM)

    def stop(self, number: int) -> None:
        """Stop waiting for the script. Whether that ends is its own decision."""
        if self.is_running:
            self.states = [replace(self.states[0], code=128 + number, is_stopped=True)]

    def suspend(self, *_: object) -> None:
        """Ctrl-Z reaches the script, and never this process."""

    def release(self, command: str) -> None:
        """The command of ``when_done`` is for the hosts."""
