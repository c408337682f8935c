"""Prints the launcher's status messages about each machine, between the output of the user's own script."""

import re
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

from gradientmail_core.hosts.agent.node_state import NodeState
from gradientmail_core.hosts.terminal.memory_lines import describe_halvings
from gradientmail_core.hosts.terminal.script_end import FindRemedy, describe_end
from gradientmail_core.ssh.failures import make_printable
from gradientmail_core.utils.polling import REPORTS
from gradientmail_core.utils.wrapping import wrap_for_terminal

LONGEST_SILENCE: Final = 45.0
"""The most seconds between two lines about a host that isn't training yet. After a minute, people suspect a hang."""
TO_REPLACE: Final = "To replace it, use --on in a second terminal."
TO_RETRY: Final = "If you change only the host, --on in a second terminal is enough."
_printing = threading.Lock()
_rewordings: list[Callable[[str], str]] = []


def reword_with(reword: Callable[[str], str]) -> None:
    """Register a function that rewrites the text of every later launcher message of this process."""
    _rewordings.append(reword)


def tell(text: str) -> None:
    """Print a launcher message to stderr, with the prefix ``GradientMail:``. Any thread may call this.

    On a terminal, the message replaces a progress bar, which is drawn again below it.
    """
    for reword in _rewordings:
        text = reword(text)
    with _printing, suppress(OSError):  # the terminal may be closed
        clear_line = "\r\x1b[K" if sys.stderr.isatty() else ""
        text = re.sub(r"\n (?=\S)", "\n", text)  # the sentence after quoted output begins its line
        message = wrap_for_terminal(f"GradientMail: {make_printable(text)}", sys.stderr)
        sys.stderr.write(f"{clear_line}{message}\n")
        sys.stderr.flush()


class Lines:
    """Prints status messages with a machine's ``name`` in front. It drops repeats, and limits progress updates."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._last_text = ""
        self._last_said_at = time.monotonic()
        self._last_printed_at = self._last_said_at
        self._progress_due_at = 0.0

    def say(self, text: str) -> None:
        """Print a status message about this machine, unless it equals the previous status message."""
        if text != self._last_text:
            self._last_text = text
            self._last_said_at = time.monotonic()
            self._progress_due_at = self._last_said_at + REPORTS.floor
            self._print(text)

    def show_progress(self, text: str) -> None:
        """Print a progress update if one is due. They get rarer as the last status message gets older."""
        now = time.monotonic()
        if now >= self._progress_due_at:
            self._progress_due_at = now + REPORTS.pause(now - self._last_said_at, LONGEST_SILENCE)
            self._print(text)

    def break_silence(self, text: str) -> None:
        """Print what the machine is doing, if no other line about it has come for nearly a minute."""
        if time.monotonic() - self._last_printed_at > LONGEST_SILENCE + REPORTS.floor:
            self._print(text)

    def _print(self, text: str) -> None:
        """Print a line with the machine's name in front."""
        self._last_printed_at = time.monotonic()
        tell(f"{self._name}: {text}")

    def follow(
        self,
        before: NodeState,
        now: NodeState,
        log: Path,
        find_remedy: FindRemedy | None = None,
        *,
        has_closing_line: bool = False,
    ) -> None:
        """Print how a node's state has changed: a restart, its join, a new warning, or its end.

        Args:
            before: The state at the previous poll.
            now: The current state.
            log: The node's output, which is quoted if it has failed.
            find_remedy: Is asked first for the remedy of a failure.
            has_closing_line: Whether the launcher's last line names the steps of a node that finishes a shared job.
        """
        texts = describe_halvings(before, now)
        if now.restarts > before.restarts:
            texts.append("was killed, and starts again.")
        if now.has_joined and not before.has_joined:
            texts.append("has joined the training.")
        if now.warning and now.warning != before.warning:
            texts.append(f"warning: {now.warning}")
        is_left_to_closing = has_closing_line and now.has_result and now.has_finished_job
        if before.is_running and not now.is_running and not is_left_to_closing:
            texts.append(describe_end(now, log, find_remedy))
        for text in texts:
            self.say(f"{now.label}: {text}" if now.label else text)
