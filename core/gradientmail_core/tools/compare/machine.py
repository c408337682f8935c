"""Starts and observes one copy of the user's command, which stands for one machine of a run."""

import json
import os
import re
import signal
import socket
import subprocess
import uuid
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from gradientmail_core.errors import ConfigurationError
from gradientmail_core.launcher.process import STARTUP
from gradientmail_core.session.runtime.environment_variables import LAUNCHED
from gradientmail_core.tools.compare.caches import prepare_caches
from gradientmail_core.tools.compare.crash import summarize_crash
from gradientmail_core.tools.compare.disk import Disk
from gradientmail_core.tools.compare.limits import count_processors
from gradientmail_core.tools.compare.protection import DENIAL, Protection, can_enforce
from gradientmail_core.tools.compare.record import Event, Record
from gradientmail_core.tools.compare.startup.gradientmail_observer.recorder import (
    EVENTS,
    ORDERS,
    OUTPUT,
    RUNNING,
    Orders,
)
from gradientmail_core.utils.user_text import ENV_PREFIX

VARIABLES: Final = {
    ENV_PREFIX + "SPLIT_WORK": "1",
    ENV_PREFIX + "RESUME": "1",  # for the machines that start again, or after the end
    ENV_PREFIX + "PREFER": "speed",  # in a short job, the second machine would rest
    **dict.fromkeys(["TORCHDYNAMO_DISABLE", "MLX_DISABLE_COMPILE"], "1"),  # compiled steps can't be observed
    **dict.fromkeys(["PYTHONUNBUFFERED", "CLEARML_OFFLINE_MODE"], "1"),
    **dict.fromkeys(["WANDB_MODE", "SWANLAB_MODE"], "disabled"),
    "NEPTUNE_MODE": "offline",
    "COMET_START_ONLINE": "0",
    "MLFLOW_TRACKING_URI": "",
}
"""Set for every machine. Most of them keep experiment loggers from their servers."""
DROPPED: Final = frozenset(ENV_PREFIX + name for name in ("NODE", "ROLE", "SYNCER", "MIN_NODES"))
"""The user's variables that are removed, because they describe the real machines."""
OUTPUT_LINES: Final = 40
"""The lines of output that a record keeps: enough for the end of a traceback, or for the lines that a loop must add."""


@dataclass(frozen=True, slots=True)
class Command:
    """The user's training command, with its directory, its environment and the comparison's options."""

    words: Sequence[str]
    cwd: Path
    environment: Mapping[str, str]
    start: Callable[..., Any] | None = None
    """Replaces :class:`subprocess.Popen`, for tests. The system doesn't guard what this starts."""
    caches: Sequence[Path] = ()
    """Further folders that the command may write to."""
    keeps_files: bool = True
    """If False, the files that it saves are deleted as soon as the comparison can do without them."""
    stand_ins: Path | None = None
    """The folder for temporary caches, which replace missing or unsafe ones. By default beside the fleet's folder."""
    still_trainings: int = 0
    """Unless this is 0, the weights are held still, and a machine is ended after this number of trainings."""

    def make_disk(self, root: Path, needed: Collection[Path]) -> Disk:
        """Copy the command's directory below ``root``, prepare the caches, and return the copy for one machine.

        Args:
            root: A new folder. Its parent, the fleet's folder, becomes writable for the machine.
            needed: Files and folders to copy in any case, even if they are large.
        """
        stand_ins = self.stand_ins or root.parent.with_name("caches")
        caches = prepare_caches(self.environment, self.cwd, stand_ins, self.caches)
        protection = Protection(root.parent, caches, is_enforced=self.start is None and can_enforce())
        return Disk(root, self.cwd, protection, " ".join(self.words), needed)


class Machine:
    """A running copy of the user's command that stands for one machine, with the events that it has logged so far.

    Creating it starts the process. The functions in ``fleet.py`` then call :meth:`poll` in a loop, and :meth:`end` to
    kill it and get its record.

    Args:
        folder: A new folder for its output, events and temporary files. Its name is the machine's name.
        disk: The copy of the project in which it runs.
        orders: Further fields of the :class:`Orders` that the observer in the process follows.

    Raises:
        ConfigurationError: If the program can't be started.
    """

    def __init__(self, command: Command, folder: Path, disk: Disk, **orders: Any) -> None:
        self.disk = disk
        self._folder = folder
        writable = [str(path) for path in disk.protection.writable]
        self._still_trainings = command.still_trainings
        if command.still_trainings:
            orders |= {"is_still": True, "drops_optimizers": command.still_trainings == 1 and not command.keeps_files}
        self.orders = Orders(str(folder), str(disk.root), str(disk.original), os.getpid(), writable, **orders)
        self.events: list[Event] = []
        self.is_stopped = False
        """Whether the comparison has stopped it on purpose, to start another in its place."""
        self._read_bytes = 0
        self._trainings_by_rank = Counter[int]()
        self._record: Record | None = None

        (folder / "tmp").mkdir(parents=True)
        # multiprocessing puts sockets there, whose paths may have only 104 bytes.
        self._temporary = Path("/tmp", f"gm-{uuid.uuid4().hex}")
        self._temporary.symlink_to(folder / "tmp")
        (folder / EVENTS).touch()
        (folder / RUNNING).touch()

        # An argument with an absolute path into the project gets the copy's path instead.
        project_path = re.compile(rf"(^|(?<==)){re.escape(str(disk.original))}(?=/|$)")
        words = [command.words[0], *(project_path.sub(lambda _: str(disk.cwd), word) for word in command.words[1:])]
        with (folder / OUTPUT).open("w") as output:
            streams = {"stdin": subprocess.DEVNULL, "stdout": output, "stderr": output}
            variables = self._make_environment(command.environment)
            start = command.start or disk.protection.start
            try:
                self._process = start(words, cwd=disk.cwd, env=variables, start_new_session=True, **streams)
            except OSError as error:
                self._temporary.unlink()
                raise ConfigurationError(f"{words[0]} can't be started: {error.strerror}.") from error

    def poll(self) -> int | None:
        """Read the new events, and return the exit code, or None while the command or one of its trainers still runs.

        A machine with still weights counts as ended with 0 as soon as its last training has ended.
        """
        import fcntl

        code: int | None = self._process.poll()
        with (self._folder / EVENTS).open("rb") as file:
            # Each training process holds a shared lock, also if the command that started it has ended.
            try:
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                code = None
            file.seek(self._read_bytes)
            for line in file.read().split(b"\n")[:-1]:
                event = Event(**json.loads(line))
                if event.kind == "begin":
                    self._trainings_by_rank[event.rank] += 1
                event.training = self._trainings_by_rank[event.rank]
                self._read_bytes += len(line) + 1
                if event.kind == "end":
                    self._drop_earlier_end(event)
                self.events.append(event)

        finished_trainings = sum(not end.rank and not end.may_continue for end in self.find("end"))
        if 0 < self._still_trainings <= finished_trainings:
            return 0  # the rest of the script expects a trained model
        return code

    def _drop_earlier_end(self, later: Event) -> None:
        """Remove the ``end`` events that ``later`` replaces: those of the same rank and training."""
        for end in self.find("end"):
            if (end.rank, end.training) == (later.rank, later.training):
                self.events.remove(end)

    @property
    def has_ended(self) -> bool:
        return self._record is not None

    def find(self, kind: str) -> list[Event]:
        """Return the events of a kind that :meth:`poll` has read so far, from all ranks."""
        return [event for event in self.events if event.kind == kind]

    def send(self, signal_number: int) -> None:
        """Send a signal to all process groups of the machine. Launchers such as torchrun give each process its own."""
        for group in {self._process.pid, *(process.group for process in self.find("process"))}:
            with suppress(ProcessLookupError, PermissionError):
                os.killpg(group, signal_number)

    def stop(self, signal_number: int) -> None:
        """Send a signal that ends the machine. Its record then says that it was replaced."""
        self.is_stopped = True
        self.send(signal_number)

    def end(self) -> Record:
        """Kill the machine's remaining processes, and return the record of its events, output and saved files.

        Later calls return the same record.
        """
        if self._record is None:
            (self._folder / RUNNING).unlink(missing_ok=True)
            code = self.poll()
            self.send(signal.SIGKILL)
            self._process.kill()
            self._process.wait()
            self._temporary.unlink(missing_ok=True)

            whole_output = (self._folder / OUTPUT).read_bytes()
            lines = whole_output.decode(errors="replace").strip().splitlines()
            output = "\n".join(lines[-OUTPUT_LINES:])
            needs_files = not self.orders.is_still or self.find("loop without names")
            files = self.disk.read_saved() if code is not None and needs_files else {}
            is_replaced = self.is_stopped or (self.orders.is_replaced and bool(self.find("call")))
            denials = [line.strip() for line in lines if self.disk.protection.is_enforced and DENIAL.search(line)]
            self._record = Record(
                self._folder.name,
                self.events,
                code,
                output,
                files,
                is_replaced,
                self.orders.disk,
                denial="".join(denials[-1:]),
                copied_bytes=self.disk.copied_bytes,
                whole_output=whole_output,
                crash=summarize_crash("\n".join(lines), str(self.disk.cwd)) if code else "",
            )
        return self._record

    def _make_environment(self, user_environment: Mapping[str, str]) -> dict[str, str]:
        """Return the user's environment, plus the variables that load the observer and isolate this machine.

        It gets its own port and temporary folder, the fleet's mailbox, and offline experiment loggers.
        """
        with socket.create_server(("127.0.0.1", 0)) as server:
            free_port = str(server.getsockname()[1])
        return {
            "PYTHONHASHSEED": "0",
            "OMP_NUM_THREADS": str(max(count_processors() // 2, 1)),
            **{name: value for name, value in user_environment.items() if name not in DROPPED},
            **VARIABLES,
            **self.disk.protection.caches.variables,
            **_keep_uv_environment(self.disk, user_environment),
            **dict.fromkeys(["MASTER_PORT", "PET_MASTER_PORT"], free_port),
            "PYTHONPATH": os.pathsep.join(filter(None, [str(STARTUP), user_environment.get("PYTHONPATH")])),
            LAUNCHED: str(self._folder / "command"),
            "PWD": str(self.disk.cwd),
            **dict.fromkeys(["TMPDIR", "WANDB_DATA_DIR"], str(self._temporary)),  # even a disabled W&B stages files
            ENV_PREFIX + "MAILBOX": str(self._folder.parent / "runs"),
            ENV_PREFIX + "PREEMPTION_FILE": str(self._folder / "notice"),
            "_GRADIENTMAIL_HOOKS": str(Path(__file__).with_name("startup") / "gradientmail_observer"),
            ORDERS: json.dumps(self.orders._asdict()),
        }


def _keep_uv_environment(disk: Disk, user_environment: Mapping[str, str]) -> dict[str, str]:
    """Return the variables with which ``uv run`` doesn't try to install the copy into the user's environment."""
    name = user_environment.get("UV_PROJECT_ENVIRONMENT") or ".venv"
    projects = [folder for folder in (disk.original, *disk.original.parents) if os.path.exists(folder / "uv.lock")]
    if projects and os.path.isdir(projects[0] / name):
        return {"UV_NO_SYNC": "1"}
    return {}
