"""Keeps a loop that replays other machines' steps from overwriting the files that those steps have saved."""

import glob
import itertools
import os
import shutil
import time
from contextlib import suppress
from pathlib import Path
from typing import Final

from gradientmail_core.events import logger
from gradientmail_core.session.outputs.file_watch import WRITE, unwatch, watch

EARLIER: Final = "earlier"
SET_ASIDE: Final = "set-aside"
"""The suffixes of a version that is kept for good, and of one that is going to get its name back."""


class EarlierFiles:
    """Sets files aside before the training thread overwrites them, from :meth:`protect` until :meth:`release`.

    A machine that joins late repeats epochs with other weights, so its script may save over a better model.
    """

    def __init__(self) -> None:
        self._joined_at = time.time()
        self._since = 0.0
        self._own_paths: set[Path] = set()
        """The files that the script may overwrite freely."""
        self._overwritten: set[Path] = set()

    def protect(self, since: float = 0.0) -> None:
        """Start to protect the files that were changed at or after ``since``, in seconds since 1970."""
        self.release()
        self._since = since
        watch(self._note, is_first=True)

    def back_up(self) -> None:
        """Start to keep each file from before the join that the script overwrites, under a hidden name."""
        self.release()
        watch(self._keep)

    def release(self) -> None:
        """Stop watching, and give the protected files their names back."""
        unwatch(self._keep)
        if unwatch(self._note):
            while self._overwritten:
                with suppress(FileNotFoundError):  # another process of the machine was faster
                    self._put_back(self._overwritten.pop())

    def _note(self, action: str, path: Path) -> None:
        if action != WRITE or path in self._own_paths or path in self._overwritten:
            return
        if not os.path.isfile(path):
            self._own_paths.add(path)
            return
        self._overwritten.add(path)
        if self._is_protected(path):
            set_aside(path, SET_ASIDE)

    def _keep(self, action: str, path: Path) -> None:
        if action == WRITE and path.is_file() and path.stat().st_size and path.stat().st_mtime < self._joined_at:
            logger.warning(
                "GradientMail: The loop saves %s again, but doesn't know the scores from before its join. The earlier "
                'file is now %s. If the loop keeps its best model, name the best score: split(best="...").',
                os.path.relpath(path),
                set_aside(path, EARLIER).name,
            )

    def _is_protected(self, file: Path) -> bool:
        status = file.stat()
        return status.st_size > 0 and status.st_mtime >= self._since  # an empty file may be a lock

    def _put_back(self, path: Path) -> None:
        """Give ``path`` to the oldest version that is set aside.

        There are several if a killed process has left one, or if other processes replay the same steps. All but the
        oldest were then saved by a replay.
        """
        versions = set(path.parent.glob(f".{glob.escape(path.name)}.{SET_ASIDE}*"))
        oldest = min(filter(self._is_protected, versions), key=os.path.getmtime, default=None)
        if oldest is None:
            self._own_paths.add(path)
        else:
            versions.remove(oldest)
            oldest.replace(path)
        for version in versions:
            if version.stat().st_mtime >= self._joined_at:
                version.unlink()
            else:  # any program may have written it since the kill
                kept = version.replace(reserve_name(path, EARLIER))
                logger.warning("GradientMail: A kill has left two versions of %s. The other is %s.", path, kept.name)


def set_aside(path: Path, suffix: str) -> Path:
    """Move a file or folder to a hidden name, and return that. The script gets an empty one to overwrite or delete."""
    aside = reserve_name(path, suffix)
    if path.is_dir():
        aside.unlink()
        path.rename(aside)
        path.mkdir(exist_ok=True)
    else:
        path.replace(aside)
        path.touch()
    shutil.copymode(aside, path)
    return aside


def reserve_name(path: Path, suffix: str) -> Path:
    """Create an empty file such as ``.best.pt.suffix`` or ``.best.pt.suffix-2``, whose name no other process gets.

    A hidden file doesn't count as a later training's input.
    """
    reserved = path.with_name(f".{path.name}.{suffix}")
    numbers = itertools.count(2)
    while True:
        with suppress(FileExistsError):
            reserved.touch(exist_ok=False)
            return reserved
        reserved = path.with_name(f".{path.name}.{suffix}-{next(numbers)}")
