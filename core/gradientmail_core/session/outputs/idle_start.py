"""Keeps a start that trains no step from destroying the files of earlier starts.

Special cases (Failures):

* If a start that trains no step ends with an exception, each earlier file keeps its name, because the new one may be
  half written.
"""

import glob
import os
import re
import shutil
import sys
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from gradientmail_core.engine.run import Host
from gradientmail_core.errors import MailboxError
from gradientmail_core.events import logger
from gradientmail_core.mailbox.base import list_all
from gradientmail_core.protocol.keys import COMMITS, JOB
from gradientmail_core.session.outputs.file_watch import FileWatcher, unwatched, watching
from gradientmail_core.session.outputs.files_set_aside import FilesSetAside, begins_with, find_hidden_path, is_equal
from gradientmail_core.session.runtime.environment_variables import read_switch
from gradientmail_core.session.runtime.signals.program_end import call_at_exit
from gradientmail_core.session.trainings.command_history import find_command_start
from gradientmail_core.utils.launch_environment import CONTINUE_PREVIOUS

SAVING_SECONDS: Final = 15 * 60
"""How long after a job's end its script may still save. A later file is more likely from a run in another mailbox."""
CLOCK_SECONDS: Final = 0.5
"""How far the store's clock may be ahead. With more, a result is still kept, but may lose its name."""
NAMED_FILES: Final = 10
"""How many files the message lists, so that a folder of samples doesn't flood the terminal."""
EARLIER: Final = "earlier"
RESTART: Final = "restart"
"""The suffixes of the version that doesn't get the name."""
_KEPT_NAME: Final = re.compile(rf"\..+\.({EARLIER}|{RESTART})(-\d+)?")


@dataclass(frozen=True, slots=True)
class SavingTime:
    """When the start that finished a job has saved its results, in seconds since 1970."""

    first: float
    last: float


async def read_saving_time(host: Host) -> tuple[float, float]:
    """Return the fields of a finished job's :class:`SavingTime`: from its last commit until the next training."""
    if not read_switch(CONTINUE_PREVIOUS, os.environ):  # with it, the user asks for what a changed script saves
        with suppress(MailboxError):
            end = max((entry.modified or 0.0 for entry in await list_all(host.mailbox, COMMITS)), default=0.0)
            records = await list_all(host.outer or host.mailbox, f"{JOB}trainings/")
            later = [record.modified for record in records if record.modified and record.modified > end]
            return end - CLOCK_SECONDS, min([end + SAVING_SECONDS, *later])
    return 0.0, 0.0


class IdleStart(FileWatcher):
    """Keeps both versions of each file that a script replaces although it has trained nothing.

    Such a script has the job's model, but lacks what only training makes, such as a moving average. From :meth:`begin`,
    each file of an earlier command is renamed before the script overwrites or deletes it. So the script reads back what
    it has written. :meth:`end` then decides which version gets the name:

    * If the new one has all of the earlier one's bytes, nothing else is kept.
    * A result of the start that finished the job gets its name back.
    * Any other file, such as that of an interrupted start or of another training, gives way to the new one.
    """

    def __init__(self) -> None:
        self.is_watching = False
        self._saving_time = SavingTime(0.0, 0.0)
        self._started_at = 0.0
        self._process = 0
        self._watch = ExitStack()
        self._set_aside = FilesSetAside()
        self._own_paths: set[Path] = set()
        """The files that this start has made. A copy may have the time of its original."""
        self._origins: dict[Path, Path] = {}
        """For each earlier file or folder that the script has renamed, its first path."""

    def begin(self, saving_time: SavingTime) -> None:
        """Watch the current thread's files until :meth:`end` or the program's end. A further call sets the time."""
        self._saving_time = saving_time
        if self.is_watching and self._process == os.getpid():
            return
        self.is_watching = True
        self._started_at = find_command_start()
        self._process = os.getpid()
        self._set_aside = FilesSetAside()
        self._own_paths = set()
        self._origins = {}
        self._watch.enter_context(watching(self))
        call_at_exit(self.end)

    def end(self) -> None:
        """Stop watching, give each name to one version, and tell the user of the others."""
        if not self.is_watching or self._process != os.getpid():
            return
        self.is_watching = False
        self._watch.close()
        lines: list[str] = []
        with unwatched():
            for path, aside in self._set_aside.take_all():
                try:
                    lines += self._settle(path, aside)
                except OSError as error:
                    lines.append(f"The earlier {_show(path)} is still {aside.name}: {error.strerror}.")
        if len(lines) > NAMED_FILES:
            lines[NAMED_FILES:] = [f"Likewise for {len(lines) - NAMED_FILES:,} more."]
        if lines:
            logger.warning(
                "GradientMail: This start trained no step, so it may lack a moving average or logs.\n"
                "No file is lost. To use the other version of one, rename it.\n  %s",
                "\n  ".join(lines),
            )

    def note_write(self, path: Path) -> None:
        """Set an earlier file aside, because the script is about to overwrite it."""
        if path not in self._set_aside and self._is_earlier(path):
            self._add(path, path)
        elif not os.path.lexists(path):
            self._own_paths.add(path)

    def note_rename(self, source: Path, path: Path) -> None:
        """Set aside what the rename would replace, and remember where an earlier file or folder came from."""
        if source == path:
            return
        is_earlier = source not in self._set_aside and self._holds_earlier(source)
        self.note_write(path)
        if is_earlier:
            self._origins[path] = self._origins.pop(source, source)
            self._own_paths.discard(path)

    def note_removal(self, path: Path) -> None:
        """Set an earlier file or folder aside, because a script may delete it in order to save it again."""
        home = self._origins.pop(path, path)
        if home in self._set_aside:
            home = path
        if path.is_dir():
            self._set_aside.put_back(below=path)
        if home not in self._set_aside and self._holds_earlier(path):
            self._add(path, home)

    def note_listing(self, folder: Path) -> None:
        """Delete the earlier files that were saved again unchanged, so that a copy of ``folder`` has them once."""
        for path, aside in self._set_aside.list_in(folder):
            with suppress(OSError):
                if path.is_file() and aside.is_file() and is_equal(path, aside):
                    shutil.copystat(aside, path)  # so it counts as the earlier file, if it is overwritten again
                    aside.unlink()
                    self._set_aside.forget(path)
                    self._own_paths.discard(path)

    def _add(self, path: Path, home: Path) -> None:
        """Set aside what is at ``path`` and belongs at ``home``, or warn if that fails."""
        try:
            self._set_aside.add(path, home)
        except FileNotFoundError:  # another process of the machine has just set it aside
            pass
        except OSError as error:
            self._own_paths.add(path)
            logger.warning("GradientMail: The earlier %s can't be kept: %s.", _show(path), error.strerror)

    def _is_earlier(self, path: Path) -> bool:
        """Return whether ``path`` is a file from before this command. An empty one doesn't count: it may be a lock."""
        with suppress(OSError):  # the script's own call reports it
            status = path.stat()
            is_old = status.st_mtime < self._started_at and path not in self._own_paths
            return is_old and status.st_size > 0 and path.is_file()
        return False

    def _holds_earlier(self, path: Path) -> bool:
        """Return whether ``path`` is an earlier file, or a folder that has one."""
        return any(map(self._is_earlier, _list_files(path) if path.is_dir() else [path]))

    def _keeps_name(self, path: Path, aside: Path) -> bool:
        """Return whether the earlier file ``aside`` is a result of the job, or the new one may be half written."""
        has_crashed = hasattr(sys, "last_value")
        is_result = self._saving_time.first <= aside.stat().st_mtime <= self._saving_time.last
        return (is_result or has_crashed) and not path.is_dir()

    def _settle(self, path: Path, aside: Path) -> list[str]:
        """Give ``path`` to one of its versions, or each file of a folder. Return the lines that tell the user."""
        if not aside.exists():
            return []
        lines = []
        is_folder = aside.is_dir()
        for earlier in _list_files(aside) if is_folder else [aside]:
            new = path / earlier.relative_to(aside) if is_folder else path
            if earlier.is_symlink():
                continue
            if is_folder and _KEPT_NAME.fullmatch(new.name) and not new.exists():  # of an earlier restart
                _put_back(new, earlier)
            elif new.is_file() and begins_with(new, earlier):
                earlier.unlink()
            elif self._keeps_name(new, earlier):
                lines.append(_put_back(new, earlier))
        if is_folder:
            for folder, _, _ in os.walk(aside, topdown=False):
                with suppress(OSError):  # it isn't empty
                    os.rmdir(folder)
        if aside.exists():
            lines.append(f"The earlier {_show(path)} is now {_keep(aside, path, EARLIER).name}.")
        return lines


IDLE_START: Final = IdleStart()
"""The process has one, because a script saves after its trainer and its session have ended."""


def _put_back(path: Path, earlier: Path) -> str:
    """Give ``path`` back to the file ``earlier``, keep any new file beside it, and return the line that says so."""
    text = f"{_show(path)} stays as it was."
    if path.exists():
        text += f" This start's is {_keep(path, path, RESTART).name}."
    path.parent.mkdir(parents=True, exist_ok=True)
    earlier.rename(path)
    return text


def _keep(version: Path, path: Path, suffix: str) -> Path:
    """Give a version of ``path`` a hidden name, and return that. It replaces an equal one from another restart."""
    kept = path.parent.glob(f".{glob.escape(path.name)}.{suffix}*")
    equal = (other for other in kept if version.is_file() and other.is_file() and is_equal(version, other))
    return version.replace(next(equal, None) or find_hidden_path(path, suffix))


def _list_files(folder: Path) -> Iterator[Path]:
    """Yield the files below ``folder``, without following links."""
    for parent, _, names in os.walk(folder):
        yield from (Path(parent, name) for name in sorted(names))


def _show(path: Path) -> Path:
    """Return ``path`` relative to the working directory, if it is in there."""
    with suppress(OSError, ValueError):
        return path.relative_to(Path.cwd())
    return path
