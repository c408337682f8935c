"""The temporary folder through which a script and its launcher talk, and notice each other's end."""

import atexit
import json
import os
import shutil
import signal
import sys
import tempfile
import time
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, Literal, Self

from gradientmail_core.script_hosts.reports import report
from gradientmail_core.utils.launch_environment import REPORT, SCRIPT_FOLDER

POLL_SECONDS: Final = 0.02
"""The script's end waits for the launcher's, so this adds to every command's time."""

Side = Literal["script", "launcher"]


@dataclass(frozen=True, slots=True)
class LauncherFolder:
    """The temporary folder through which a script with ``on=`` and its launcher communicate.

    It holds the script's progress reports, and a locked file for each side, which shows that its process is running.
    The system releases such a lock when the process dies, even by ``kill -9``. A pipe wouldn't do: the workers of a
    ``DataLoader`` inherit it, and keep it open. Child processes of the script find the folder in their environment.
    """

    path: Path

    @classmethod
    def find(cls) -> Self | None:
        """Return the folder that this process or a parent process has created; None if there is none."""
        path = os.environ.get(SCRIPT_FOLDER)
        return cls(Path(path)) if path and os.path.isdir(path) else None

    @classmethod
    def create(cls) -> Self:
        """Create the folder, with this process as its script side, and name it in the environment.

        At its exit, this process waits for the launcher, and removes the folder.
        """
        folder = cls(Path(tempfile.mkdtemp(prefix="gradientmail-run-")))
        folder.reports.touch()
        folder.hold("script")
        os.environ[SCRIPT_FOLDER] = str(folder.path)
        os.environ[REPORT] = str(folder.reports)
        atexit.register(folder._end_script, os.getpid())
        return folder

    @property
    def reports(self) -> Path:
        """The file to which the script appends its progress reports."""
        return self.path / "report"

    @property
    def request(self) -> Path:
        """The file with the hosts and the script that a new launcher is to start."""
        return self.path / "request"

    def expect_reply(self, launcher_pid: int) -> None:
        """Note that a launcher has been started, so that any process of the script can wait for its reply."""
        (self.path / "starting").write_text(str(launcher_pid))

    @property
    def is_launcher_starting(self) -> bool:
        """Whether a launcher has been started, and no process has taken its reply yet."""
        return (self.path / "starting").exists()

    def reply(self, value: object) -> None:
        """Store the launcher's only reply, unless the script has ended."""
        with suppress(FileNotFoundError):
            (self.path / "reply.new").write_text(json.dumps(value))
            (self.path / "reply.new").replace(self.path / "reply")

    def take_reply(self) -> Any:
        """Wait for the starting launcher's reply, and return it; None if the launcher has ended without one."""
        starting = self.path / "starting"
        reply = self.path / "reply"
        with suppress(ProcessLookupError):
            while not reply.exists():
                os.kill(int(starting.read_text()), 0)
                time.sleep(POLL_SECONDS)
        starting.unlink()
        try:
            return json.loads(reply.read_text())
        except FileNotFoundError:
            return None
        finally:
            reply.unlink(missing_ok=True)

    def hold(self, side: Side) -> None:
        """Lock the file of ``side`` until this process ends, so that the other side sees that it is running.

        The file gets this process's id. Afterwards, this process must not ask :meth:`is_alive` about its own side.
        """
        descriptor = os.open(self.path / side, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)
        os.write(descriptor, str(os.getpid()).encode())
        os.lseek(descriptor, 0, os.SEEK_SET)
        os.lockf(descriptor, os.F_LOCK, 0)

    def is_alive(self, side: Side) -> bool:
        """Return whether the process of ``side`` is running, by testing its lock. Ask only about the other side."""
        try:
            with (self.path / side).open("r+b") as file:
                os.lockf(file.fileno(), os.F_TEST, 0)
        except (BlockingIOError, PermissionError):
            return True
        except FileNotFoundError:
            pass
        return False

    def wait_for_launcher(self) -> None:
        """Block until the launcher's process has ended. It has no terminal, so Ctrl-C is passed on to it meanwhile."""
        while True:
            try:
                while self.is_alive("launcher"):
                    time.sleep(POLL_SECONDS)
                return
            except KeyboardInterrupt:
                with suppress(OSError, ValueError):
                    os.kill(int((self.path / "launcher").read_text()), signal.SIGINT)

    def remove(self) -> None:
        """Delete the temporary folder with its contents, and ignore errors."""
        shutil.rmtree(self.path, ignore_errors=True)

    def _end_script(self, script_pid: int) -> None:
        """At the script's exit, report its exit code, wait for the launcher, and remove the folder.

        Args:
            script_pid: The id of the script's process. In a forked copy of it, this does nothing.
        """
        if os.getpid() != script_pid:  # a forked copy
            return
        # Python doesn't show the code of sys.exit(). If that comes before the job's end, the reports say so.
        report(code=1 if hasattr(sys, "last_value") else 0)
        with suppress(ValueError):  # Lightning leaves Ctrl-C ignored after the first one
            signal.signal(signal.SIGINT, signal.default_int_handler)
        self.wait_for_launcher()
        self.remove()
