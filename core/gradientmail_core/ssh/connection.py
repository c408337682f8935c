"""Runs ``ssh`` to start a portable program on another machine, and opens a link to that program.

Special cases (Hosts):

* A login may take a minute, plus your ``ConnectTimeout``. For a password or a second factor, keep a login open with
  ``ControlMaster auto``, a ``ControlPath`` and ``ServerAliveInterval 10``.
"""

import io
import os
import signal
import subprocess
import sys
import tempfile
import threading
from collections.abc import Callable, Mapping
from concurrent.futures import Future
from contextlib import suppress
from typing import Final

from gradientmail_core.errors import ConfigurationError, MailboxDenied, MailboxError
from gradientmail_core.ssh.address import Address
from gradientmail_core.ssh.failures import explain_delay, explain_failure
from gradientmail_core.ssh.hops import list_hops
from gradientmail_core.ssh.link import Link, Message, allocate_bytes, refuse, write_all
from gradientmail_core.ssh.program import READY, make_starter, pack_program
from gradientmail_core.ssh.prompts import PROMPT_FILE, make_ssh_environment
from gradientmail_core.ssh.refusals import Refusals
from gradientmail_core.ssh.streams import open_pipe

LOGIN_SECONDS: Final = 60.0
"""A login is given up after this time, plus the user's ``ConnectTimeout``. A slower login waits for something, such as
input to its login script."""
KEPT_BYTES: Final = 4096
"""How much of the end of ssh's output is kept for error messages. Its longest complaint fits."""


class Connection:
    """One ``ssh`` process that runs a Python module of this library on another machine.

    The constructor starts ``ssh`` without waiting. :meth:`open` then sends the program and returns the link to it.

    Args:
        address: The machine.
        module: The full name of a portable module, which needs only the standard library. The machine calls its
            ``main(**arguments)``.
        arguments: JSON values for that call.
        lost: The failed connection that this one replaces; None for a first connection. Once a login has worked,
            a replacement avoids the user's ssh master connection, which may hang. If ``lost`` was denied, the
            replacement does use the master, which may be the only way in.
        python: A further Python, or its environment, to try if the machine has none of the usual ones.

    Raises:
        ConfigurationError: If ``ssh`` can't be started.
        MailboxDenied: If the login of ``lost`` was refused, and it is too early for another one.
    """

    def __init__(
        self,
        address: Address,
        module: str,
        arguments: Mapping[str, object],
        lost: "Connection | None",
        python: str | None = None,
    ) -> None:
        self._refusals: Refusals = Refusals(address) if lost is None else lost._refusals
        self._refusals.take_turn()
        self._was_denied: bool = False
        self._has_ever_worked: bool = lost is not None and lost._has_ever_worked
        self._given_up_after: float | None = None
        avoids_master = lost is not None and lost._has_ever_worked and not lost._was_denied
        extra_options = ["-oControlPath=none"] if avoids_master else []
        self._address = address
        self._program = pack_program(module, arguments)
        self._stderr_tail = b""
        self._stdout_tail = b""
        variables = make_ssh_environment()
        self._prompts = tempfile.NamedTemporaryFile(prefix="gradientmail-prompt-")  # noqa: SIM115
        variables[PROMPT_FILE] = self._prompts.name

        read_from_ssh, ssh_stdout = os.pipe()
        ssh_stdin, write_to_ssh = os.pipe()
        self._reader = open_pipe(read_from_ssh, "r")
        self._writer = open_pipe(write_to_ssh, "w")
        try:
            self._process = subprocess.Popen(
                [address.command[0], *extra_options, *address.command[1:], make_starter(self._program, python)],
                bufsize=0,
                stdin=ssh_stdin,
                stdout=ssh_stdout,
                stderr=subprocess.PIPE,
                env=variables,
                start_new_session=True,  # after Ctrl-C, a node still publishes its last steps
            )
        except OSError as error:
            self._prompts.close()
            raise ConfigurationError(
                f"{address.name} can't be reached, because ssh can't be started: {error.strerror}.",
                "Install OpenSSH's client, for example with `sudo apt install openssh-client`.",
            ) from error
        finally:
            os.close(ssh_stdin)
            os.close(ssh_stdout)
        self._stderr_reader = threading.Thread(target=self._read_stderr, name="gradientmail-ssh", daemon=True)
        self._stderr_reader.start()

    def open(
        self,
        answer: Callable[[Message], Message | Future[Message]] = refuse,
        allocate: Callable[[int], memoryview] = allocate_bytes,
    ) -> Link:
        """Wait for the login, send the program, and return the link to it once it runs.

        Args:
            answer: Replies to the calls that the remote program makes. By default, they are refused.
            allocate: Returns a buffer of the given size for the body of an incoming message.

        Raises:
            MailboxDenied: If the user must fix something, such as a missing key.
            LinkLost: If the machine can't be reached, or the login takes too long.
        """
        has_ended = threading.Event()
        threading.Thread(target=self._limit_login, args=(has_ended,), name="gradientmail-login", daemon=True).start()
        try:
            self._skip_until_ready()  # the remote Python waits for the program
            write_all(self._writer, self._program)
            self._skip_until_ready()  # the program has loaded
        except (OSError, EOFError):
            self._reader.close()
            self._writer.close()
            error = self._explain_end()
            self._refusals.note_failure(error)
            self._was_denied = isinstance(error, MailboxDenied)
            raise error from None
        finally:
            has_ended.set()
            self._prompts.close()
        self._has_ever_worked = True
        self._refusals.note_success()
        return Link(self._reader, self._writer, answer, self.close, allocate)

    def close(self) -> None:
        """End the ``ssh`` process and its jump hosts. This is safe while another thread is in :meth:`open`."""
        if self._process.poll() is None:
            with suppress(OSError):
                if sys.platform == "win32":
                    self._process.kill()
                else:
                    os.killpg(self._process.pid, signal.SIGTERM)  # with its jump hosts
        with suppress(subprocess.TimeoutExpired):
            self._process.wait(1)
        self._process.kill()

    def _limit_login(self, has_ended: threading.Event) -> None:
        """End ``ssh`` unless the login ends in time. Runs on its own thread."""
        if has_ended.wait(LOGIN_SECONDS):
            return
        allowed_seconds = sum(hop.connect_seconds for hop in list_hops(self._address.arguments))
        if not has_ended.wait(allowed_seconds):
            self._given_up_after = LOGIN_SECONDS + allowed_seconds
            self.close()

    def _explain_end(self) -> MailboxError:
        """Wait for the end of an ``ssh`` that hasn't started the program, and return the error for the user."""
        code = self._process.wait()
        if self._given_up_after is not None:
            return explain_delay(self._address, self._given_up_after)
        self._stderr_reader.join(1)  # a proxy may still hold the pipe
        output = (self._prompts.read() + self._stderr_tail).decode(errors="replace")
        return explain_failure(self._address, code, output, self._stdout_tail.decode(errors="replace"))

    def _skip_until_ready(self) -> None:
        """Discard the remote output up to and including the next ``READY`` marker.

        Raises:
            EOFError: If the output ends first. Its last bytes are kept for the error message.
        """
        while not self._stdout_tail.endswith(READY):
            byte = self._reader.read(1)
            if not byte:
                raise EOFError
            self._stdout_tail = self._stdout_tail[-KEPT_BYTES:] + byte
        self._stdout_tail = b""

    def _read_stderr(self) -> None:
        """Read ssh's error output until it ends, and keep its last bytes. Runs on its own thread."""
        assert self._process.stderr is not None, "it is a pipe"
        with self._process.stderr as stream:
            while text := stream.read(io.DEFAULT_BUFFER_SIZE):
                self._stderr_tail = (self._stderr_tail + text)[-KEPT_BYTES:]
