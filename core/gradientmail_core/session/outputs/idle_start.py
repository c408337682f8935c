"""Keeps a start that trains no step from destroying the files of earlier starts.

Special cases (Failures):

* A start that only gets a finished model keeps no earlier file that it edits in place, or writes in another thread or
  process. Before it reaches its training, it keeps the first 16 MB of the files that Python overwrites, and none that
  the script deletes.
"""

import filecmp
import os
import shutil
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

from gradientmail_core.errors import RunFinished, RunUnfinished
from gradientmail_core.events import join_names, logger
from gradientmail_core.session.outputs.earlier_files import EARLIER, reserve_name, set_aside
from gradientmail_core.session.outputs.file_watch import CACHES, LISTING, unwatch, watch
from gradientmail_core.session.runtime.signals.program_end import call_at_exit
from gradientmail_core.session.trainings.command_history import find_command_start
from gradientmail_core.utils.launch_environment import PROJECT_COPY
from gradientmail_core.utils.loaded_files import LOADED_FILES


class IdleStart:
    """Keeps each earlier file that a script overwrites or deletes without having trained, as ``.NAME.earlier``.

    Such a script has the job's model, but lacks what only training makes, such as a moving average or a log.
    """

    def __init__(self) -> None:
        self._started_at = 0.0
        self._kept: dict[Path, Path] = {}
        """Where each earlier file or folder is now, by its own path."""

    def begin(self) -> None:
        """Keep the files that the script has overwritten, and watch this thread until :meth:`end` or the exit."""
        self._started_at = find_command_start()
        for name, (content, modified) in LOADED_FILES.stop().items():
            path = Path(name)
            if self._is_earlier(modified) and CACHES.isdisjoint(path.parts) and not _is_sent_copy(path):
                with suppress(OSError):  # the script may have deleted the folder
                    kept = reserve_name(path, EARLIER)
                    kept.write_bytes(content)
                    os.utime(kept, (modified, modified))
                    self._kept[path] = kept
                    shutil.copymode(path, kept)
        watch(self._note)
        call_at_exit(self.end)

    @contextmanager
    def finding_run(self) -> Iterator[None]:
        """Call :meth:`begin` if this context refuses the start because of a training that has no machines."""
        try:
            yield
        except (RunFinished, RunUnfinished):
            self.begin()
            raise

    def end(self) -> None:
        """Stop watching, and name the kept files. If an exception ends the program, they get their names back."""
        if not unwatch(self._note):
            return
        for path in list(self._kept):
            self._settle(path, puts_back=hasattr(sys, "last_value"))
        if self._kept:
            logger.warning(
                "GradientMail: This start trained no step, so its files may lack a moving average or logs. The earlier "
                "ones are kept as %s.",
                join_names([os.path.relpath(kept) for kept in self._kept.values()]),
            )
        self._kept = {}

    def _note(self, action: str, path: Path) -> None:
        if action == LISTING:  # so that a copy or an upload of the folder doesn't have an unchanged file twice
            for inner in [inner for inner in self._kept if inner.parent == path]:
                self._settle(inner, puts_back=False)
        elif path not in self._kept and not _is_sent_copy(path):
            for inner in [inner for inner in self._kept if path in inner.parents] if os.path.isdir(path) else []:
                self._settle(inner, puts_back=True)
            statuses = map(os.stat, _list_files(path))
            if any(status.st_size and self._is_earlier(status.st_mtime) for status in statuses):  # no empty lock file
                self._kept[path] = set_aside(path, EARLIER)

    def _is_earlier(self, modified: float) -> bool:
        """Return whether a file of this time isn't this command's own. A time in the future is a clock's error."""
        return not self._started_at <= modified <= time.time()

    def _settle(self, path: Path, *, puts_back: bool) -> None:
        """Delete the kept files of ``path`` that were saved again unchanged. With ``puts_back``, restore them all."""
        kept = self._kept[path]
        filecmp.clear_cache()  # which would miss a quick change of equal size
        for earlier in _list_files(kept):
            new = path / earlier.relative_to(kept)
            with suppress(OSError):  # it stays where it is kept
                if puts_back:
                    new.parent.mkdir(parents=True, exist_ok=True)
                    earlier.replace(new)
                elif filecmp.cmp(earlier, new, shallow=False):
                    shutil.copystat(earlier, new)  # so it is kept if it is overwritten again
                    earlier.unlink()
        for folder, _, _ in os.walk(kept, topdown=False):
            with suppress(OSError):  # it isn't empty
                os.rmdir(folder)
        if not kept.exists():
            del self._kept[path]


IDLE_START: Final = IdleStart()
"""The process has one, because a script saves after its trainer and its session have ended."""


def _is_sent_copy(path: Path) -> bool:
    """Return whether ``path`` is in a host's copy of the project, whose earlier files the user's computer has too."""
    copy = os.environ.get(PROJECT_COPY)
    return copy is not None and path.resolve().is_relative_to(Path(copy).resolve())


def _list_files(path: Path) -> list[Path]:
    """Return ``path`` if it is a file, and otherwise the files below it."""
    below = (Path(parent, name) for parent, _, names in os.walk(path) for name in names)
    return list(filter(os.path.isfile, [path, *below]))
