"""Represents this computer's node if the script has started the launcher, instead of the other way round."""

import os
import signal
import sys
from dataclasses import replace

from gradientmail_core.hosts.agent.node_state import KILLED, NodeState, read_reports
from gradientmail_core.script_hosts.launcher_folder import LauncherFolder


class ScriptMachine:
    """The launcher's view of a script that has started it with ``on=``. It stands in for :class:`LocalMachine`.

    It only watches the script, which isn't the launcher's child. If the script is interrupted, or ends without the
    job's result, the launcher gets a signal, and so stops the hosts.

    Attributes:
        states: One entry: the script's state at the last :meth:`poll`.
    """

    code = 0

    def __init__(self, folder: LauncherFolder) -> None:
        self._folder = folder
        self._reports = folder.reports.open("rb")
        self._had_terminal = os.isatty(sys.stderr.fileno())
        self.states = [NodeState()]

    @property
    def is_running(self) -> bool:
        """Whether the script was running at the last :meth:`poll`, and :meth:`stop` hasn't been called."""
        return self.states[0].is_running

    def poll(self) -> None:
        """Update ``states`` from the script's new reports, and notice if the script has died.

        If it was interrupted, raise SIGINT in this process. If it has ended without the result, raise SIGTERM, or
        SIGHUP if the terminal was closed.
        """
        if not self.is_running:
            return
        is_alive = self._folder.is_alive("script")  # before the reports, so that its last ones are read
        state = read_reports(self._reports, self.states[0])
        if state.is_running and not is_alive:
            state = replace(state, code=KILLED)
        self.states = [state]
        has_ended_without_result = not (state.is_running or state.has_result)
        if state.is_stopped:
            signal.raise_signal(signal.SIGINT)
        elif has_ended_without_result:
            is_terminal_closed = self._had_terminal and not os.isatty(sys.stderr.fileno())
            signal.raise_signal(signal.SIGHUP if is_terminal_closed else signal.SIGTERM)

    def stop(self, number: int) -> None:
        """Record the script as ended by the signal ``number``, so that the launcher stops waiting for it.

        No signal is sent: whether the script ends is its own decision.
        """
        if self.is_running:
            self.states = [replace(self.states[0], code=128 + number, is_stopped=True)]

    def suspend(self, *_: object) -> None:
        """Do nothing: Ctrl-Z reaches the script, and never this process."""

    def release(self, command: str) -> None:
        """Do nothing: with ``on=``, the command of ``when_done`` runs only on the hosts."""
