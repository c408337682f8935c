"""Lets a second ``gradientmail run --on`` hand its hosts to the one that runs, so that one terminal has them all."""

import fcntl
import hashlib
import json
import os
import secrets
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import asdict
from typing import Final

from gradientmail_core.errors import ConfigurationError
from gradientmail_core.hosts.options.host_request import HostRequest, make_request
from gradientmail_core.hosts.options.settings import MachineSettings, Settings, make_own_folder

ANSWER_SECONDS: Final = 10.0
"""How long a second command waits for an answer. A running launcher looks ten times a second, unless it is ending."""


class Inbox:
    """A folder through which a second ``gradientmail run --on`` passes its hosts to the launcher that is running.

    There is one folder for each project and mailbox. The constructor tries to lock it, and the lock lasts until the
    process ends.

    Attributes:
        is_owner: Whether this process has the lock. The owner calls :meth:`take`, and others :meth:`hand_over`.
    """

    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        self._folder = make_own_folder("inbox", _digest(settings.mailbox))
        self._lock = os.open(self._folder / "lock", os.O_RDWR | os.O_CREAT, 0o600)
        self._command_digest = _digest(_normalize_command(settings.words))
        self.is_owner = self._try_lock()
        while not self.is_owner and (self._folder / "ending").exists():
            time.sleep(0.05)
            self.is_owner = self._try_lock()
        if self.is_owner:
            for path in (*self._folder.glob("*.json"), self._folder / "ending"):  # of an earlier owner
                path.unlink(missing_ok=True)
            (self._folder / "command").write_text(self._command_digest)

    def _try_lock(self) -> bool:
        try:
            fcntl.flock(self._lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            return not isinstance(error, BlockingIOError)  # or else a file system without locks
        return True

    def announce_end(self) -> None:
        """Let the next start wait for this launcher's end, instead of being refused."""
        with suppress(OSError):
            (self._folder / "ending").touch()

    def hand_over(self) -> None:
        """Pass this command's hosts to the launcher that is already running, and wait until it has taken them.

        Raises:
            ConfigurationError: If this is no ``gradientmail run --on`` with that launcher's command and a new host, or
                the launcher doesn't take the request in time.
        """
        refusal = ConfigurationError(
            "An earlier start of this project is still training in this mailbox.",
            "For another training, stop that one, or name another mailbox. To add a host to it, repeat its command "
            "with `gradientmail run --on NEW_HOST`.",
        )
        is_same_command = (self._folder / "command").read_text() == self._command_digest
        if self._settings.script is not None or not self._settings.hosts or not is_same_command:
            raise refusal

        draft = self._folder / secrets.token_hex(8)
        draft.write_text(json.dumps(asdict(make_request(self._settings))))
        request = draft.rename(draft.with_suffix(".json"))
        deadline = time.monotonic() + ANSWER_SECONDS
        try:
            while request.exists():
                if time.monotonic() > deadline:
                    raise ConfigurationError("The running training is about to end.", "Start again after its end.")
                time.sleep(0.05)
        finally:
            request.unlink(missing_ok=True)
        if (refused := request.with_suffix(".refused")).exists():
            refused.unlink()
            raise refusal

    def take(self, is_new: Callable[[HostRequest], bool]) -> list[HostRequest]:
        """Return the requests that other terminals have left since the last call, and refuse those without a new host.

        Args:
            is_new: Returns whether a request would start any host.
        """
        requests = []
        for path in self._folder.glob("*.json"):
            with suppress(FileNotFoundError):  # its terminal has given up
                fields = json.loads(path.read_text())
                request = HostRequest(**fields | {"machine": MachineSettings(**fields["machine"])})
                if is_new(request):
                    path.unlink()
                    requests.append(request)
                else:
                    path.rename(path.with_suffix(".refused"))
        return requests


def _normalize_command(words: list[str]) -> list[str]:
    """Return a command in a form in which two spellings of the same command are equal.

    The program loses its folder and version, and arguments lose a leading ``./`` or current folder. A script knows its
    command with the whole path of Python, whereas the user types ``python3``.
    """
    program = os.path.basename(words[0]).rstrip("0123456789.")
    return [program, *(word.removeprefix("./").removeprefix(f"{os.getcwd()}/") for word in words[1:])]


def _digest(value: object) -> str:
    """Return a hash of a JSON value, as 16 hexadecimal digits."""
    return hashlib.sha256(json.dumps(value).encode()).hexdigest()[:16]
