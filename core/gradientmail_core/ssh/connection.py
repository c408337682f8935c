"""One process of ``ssh``, with a program of ours at its other end."""

import io
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Mapping
from concurrent.futures import Future
from contextlib import suppress
from typing import Final

from gradientmail_core.errors import ConfigurationError, MailboxDenied
from gradientmail_core.ssh.address import Address
from gradientmail_core.ssh.failures import explain_failure
from gradientmail_core.ssh.link import Link, Message, allocate_bytes, refuse, write_all
from gradientmail_core.ssh.program import READY, make_starter, pack_program
from gradientmail_core.ssh.streams import open_pipe

LOGIN_SECONDS: Final = 60.0
"""A login that takes longer waits for something, such as an answer to its script."""
KEPT_BYTES: Final = 4096
"""Enough for the longest of ssh's complaints."""


def make_ssh_environment() -> dict[str, str]:
    """Return the variables for ``ssh``. Its options don't reach a jump host, which could open a window to prompt."""
    return os.environ | {"SSH_ASKPASS_REQUIRE": "never"}


class Connection:
    """Begins to connect at once. The host will call ``main(**arguments)`` of the portable ``module``.

    If it replaces a ``lost`` one, it avoids the user's master connection, which may hang, unless only that is let in.
    """

    def __init__(
        self,
        address: Address,
        module: str,
        arguments: Mapping[str, object],
        lost: "Connection | None",
        python: str | None = None,
    ) -> None:
        self._was_denied: bool = False
        own = ["-oControlPath=none"] if lost is not None and not lost._was_denied else []
        self._address = address
        self._program = pack_program(module, arguments)
        self._complaint = b""
        self._noise = b""
        own_input, its_output = os.pipe()
        its_input, own_output = os.pipe()
        self._reader = open_pipe(own_input, "r")
        self._writer = open_pipe(own_output, "w")
        try:
            self._process = subprocess.Popen(
                [address.command[0], *own, *address.command[1:], make_starter(self._program, python)],
                bufsize=0,
                stdin=its_input,
                stdout=its_output,
                stderr=subprocess.PIPE,
                env=make_ssh_environment(),
                start_new_session=True,  # after Ctrl-C, a node still publishes its last steps
            )
        except OSError as error:
            raise ConfigurationError(
                f"{address.name} can't be reached, because ssh can't be started: {error.strerror}.",
                "Install OpenSSH's client, for example with `sudo apt install openssh-client`.",
            ) from error
        finally:
            os.close(its_input)
            os.close(its_output)
        self._listener = threading.Thread(target=self._read_complaints, name="gradientmail-ssh", daemon=True)
        self._listener.start()

    def open(
        self,
        answer: Callable[[Message], Message | Future[Message]] = refuse,
        allocate: Callable[[int], memoryview] = allocate_bytes,
    ) -> Link:
        """Wait until the program runs, and return the link to it. Raises the errors of :func:`explain_failure`."""
        deadline = threading.Timer(LOGIN_SECONDS, self.close)
        deadline.daemon = True
        deadline.start()
        try:
            self._skip_until_ready()
            write_all(self._writer, self._program)
            self._skip_until_ready()
        except (OSError, EOFError):
            self._reader.close()
            self._writer.close()
            code = self._process.wait()
            self._listener.join(1)  # a proxy may still hold the pipe
            output = (self._noise + b"\n" + self._complaint).decode(errors="replace")
            error = explain_failure(self._address, code, output)
            self._was_denied = isinstance(error, MailboxDenied)
            raise error from None
        finally:
            deadline.cancel()
        return Link(self._reader, self._writer, answer, self.close, allocate)

    def close(self) -> None:
        """End the connection, also while another thread opens it."""
        if self._process.poll() is None:
            with suppress(OSError):
                if sys.platform == "win32":
                    self._process.kill()
                else:
                    os.killpg(self._process.pid, signal.SIGTERM)  # with its jump hosts
        with suppress(subprocess.TimeoutExpired):
            self._process.wait(1)
        self._process.kill()

    def _skip_until_ready(self) -> None:
        while not self._noise.endswith(READY):
            byte = self._reader.read(1)
            if not byte:
                raise EOFError
            self._noise = self._noise[-KEPT_BYTES:] + byte
        self._noise = b""

    def _read_complaints(self) -> None:
        assert self._process.stderr is not None, "it is a pipe"
        with self._process.stderr as stream:
            while text := stream.read(io.DEFAULT_BUFFER_SIZE):
                self._complaint = (self._complaint + text)[-KEPT_BYTES:]
