"""Keeps the host's copy equal to the files on the user's computer, without deleting what the script has written."""

from __future__ import annotations

import errno
import glob
import json
import os
import shutil
import threading
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

FILES = "files"
"""The subfolder with the project, in which the script writes."""
TREES = (FILES, "packages")
"""The subfolders that are mirrored."""
SET_ASIDE = "set-aside"
"""The subfolder for what earlier scripts have written. It has a folder for each start, laid out like ``files``."""
RECORD = "received.json"
COMPILED = "__pycache__"
CACHE_TAG = "CACHEDIR.TAG"
"""By a common convention, programs put this file into folders whose contents they can make again."""


class Mirror:
    """The host's copy of the user's files. It tracks their versions, so that only changed files are sent again.

    A transfer calls :meth:`compare`, then :meth:`write` for each piece, :meth:`accept` for whole files, and last
    :meth:`settle`. A file counts as up to date only while its size and modification time on the host stay as they were.
    Any other file of the project is an *output* of the script, until :meth:`mark_fetched`. All file names are relative
    to ``root``.
    """

    def __init__(self, root: Path) -> None:
        self.root = root
        # The files that the user's computer has too: name -> [version, size, modification time], or [] while the file
        # is under way. The version of a fetched file may be None.
        self._received: dict[str, list[Any]] = {}
        self._wanted: dict[str, list[Any]] = {}  # name -> [version, size, modification time, mode] of the original
        self._is_saved = True
        self._lock = threading.RLock()  # each call has a thread, and a stop can come at any time
        with suppress(OSError, ValueError):
            self._received = json.loads((root / RECORD).read_text())

    # -- receiving -----------------------------------------------------------------------------------------

    def compare(self, folders: list[str], wanted: dict[str, list[Any]]) -> tuple[list[str], str | None]:
        """Clear away everything that the user's listing lacks, create its folders, and find the files to send.

        Otherwise a script could pick up an old checkpoint or cache that the user has deleted. Outputs are moved to
        :data:`SET_ASIDE`, and only copies are deleted.

        Args:
            folders: All folders that the host should have.
            wanted: The version, size, modification time and mode of each file that the host should have.

        Returns:
            The names of the files that are missing or outdated, and the folder to which outputs were moved, if any.

        Raises:
            OSError: If these files don't fit on the disk.
        """
        with self._lock:
            self._wanted = wanted
            present = {}
            present_folders = []
            outputs = []
            for name, entry, is_cache in self._walk(*TREES):
                if entry.is_dir(follow_symlinks=False):
                    present_folders.append(name)
                    continue
                size_and_mtime = _size_and_mtime(entry.stat(follow_symlinks=False))
                is_regular = entry.is_file(follow_symlinks=False)
                if (is_regular or entry.is_symlink()) and not is_cache and self._is_output(name, size_and_mtime):
                    outputs.append(name)
                elif is_regular and name in wanted:
                    present[name] = size_and_mtime
                else:
                    os.unlink(entry.path)
            aside = self._set_aside(outputs)
            for name in sorted(set(present_folders).difference(folders), reverse=True):  # the deepest first
                shutil.rmtree(self.root / name)

            # A file stays only if its version is the wanted one, and nothing has changed it since it arrived.
            received = {}
            for name, (version, *_) in wanted.items():
                record = [version, *present.get(name, ())]
                received[name] = record if self._received.get(name) == record else []
            self._is_saved = self._is_saved and received == self._received
            self._received = received
            missing = [name for name, record in received.items() if not record]

            # New size minus old size, because a file overwrites its older version.
            needed_bytes = sum(wanted[name][1] - present.get(name, [0])[0] for name in missing)
            if needed_bytes > shutil.disk_usage(self.root).free:
                raise OSError(errno.ENOSPC, f"the files need {needed_bytes / 1e6:,.0f} MB")
            for name in set(folders).difference(present_folders):
                (self.root / name).mkdir(parents=True, exist_ok=True)
            if missing:
                self.save()  # or half a file would count as an output after a crash
            return missing, aside

    def write(self, name: str, offset: int, piece: bytes | memoryview) -> None:
        """Write bytes into a file at ``offset``, and create the file if needed. Pieces may come in any order."""
        descriptor = os.open(f"{self.root}/{name}", os.O_WRONLY | os.O_CREAT, 0o600)
        with open(descriptor, "wb") as file:
            file.seek(offset)
            file.write(piece)

    def accept(self, sizes: dict[str, int]) -> None:
        """Finish files that have arrived whole: set their mode and time, and record their version.

        Args:
            sizes: The final size of each file, which cuts off the rest of an older version.
        """
        for name, size in sizes.items():
            path = f"{self.root}/{name}"
            version, _, modified, mode = self._wanted[name]
            os.truncate(path, size)
            os.chmod(path, mode)
            os.utime(path, ns=(modified, modified))
            self._note(name, [version, *_size_and_mtime(os.stat(path))])
            if name.endswith(".py"):  # Python doesn't notice an edit within one second that keeps the size
                for compiled in Path(path).parent.glob(f"{COMPILED}/{glob.escape(Path(path).stem)}.*.pyc"):
                    compiled.unlink()

    def settle(self) -> None:
        """End a transfer. From now on, a file that hasn't arrived is an output if it appears."""
        with self._lock:
            for name in [name for name, record in self._received.items() if not record]:
                (self.root / name).unlink(missing_ok=True)  # the user has deleted it meanwhile
                del self._received[name]
                self._is_saved = False
            self.save()

    def save(self) -> None:
        """Write the versions of the received files to disk, so that the next start needn't send them again."""
        with self._lock:
            if not self._is_saved:
                draft = self.root / f"{RECORD}.draft"
                draft.write_text(json.dumps(self._received))
                draft.replace(self.root / RECORD)
                self._is_saved = True

    # -- outputs -------------------------------------------------------------------------------------------

    def find_outputs(self, tree: str, *, follows_links: bool = False) -> dict[str, list[int]]:
        """Return the size and modification time, by name, of each file that a script has written, and only we have.

        Args:
            tree: :data:`FILES` for the last script's, or :data:`SET_ASIDE` for those of earlier ones.
            follows_links: Whether a link to a file counts as that file.
        """
        outputs = {}
        with self._lock:
            for name, entry, is_cache in self._walk(tree):
                with suppress(FileNotFoundError):  # the script may still run
                    if entry.is_file(follow_symlinks=follows_links) and not is_cache:
                        size_and_mtime = _size_and_mtime(entry.stat())
                        if self._is_output(name, size_and_mtime):
                            outputs[name] = size_and_mtime
        return outputs

    def read(self, name: str, offset: int, count: int) -> bytes:
        """Return up to ``count`` bytes of a file, from ``offset`` on; none if it is gone or can't be read."""
        with suppress(FileNotFoundError, PermissionError), open(f"{self.root}/{name}", "rb") as file:
            file.seek(offset)
            return file.read(count)
        return b""

    def mark_fetched(self, records: dict[str, list[Any]]) -> None:
        """Note that the user's computer has these outputs. Those that were set aside are deleted.

        Args:
            records: For each name, its version if the user's project has the file now, or else None. Then the size and
                the modification time from :meth:`find_outputs`. A file that has changed since stays an output.
        """
        with self._lock:
            for name, record in records.items():
                if name.startswith(f"{SET_ASIDE}/"):
                    (self.root / name).unlink(missing_ok=True)
                else:
                    self._note(name, record)
            self._drop_emptied()
            self.save()

    def _note(self, name: str, record: list[Any]) -> None:
        """Record the version, size and modification time of a file that the user's computer has too."""
        with self._lock:
            self._received[name] = record
            self._is_saved = False

    def _is_output(self, name: str, size_and_mtime: list[int]) -> bool:
        """Return whether a file is neither under way, nor a copy of something that the user's computer has had."""
        record = self._received.get(name)
        return record is None or (bool(record) and record[1:] != size_and_mtime)

    def _set_aside(self, names: list[str]) -> str | None:
        """Move files of the project into a new folder below :data:`SET_ASIDE`, and return its name; None for none."""
        if not names:
            return None
        stamp = f"{SET_ASIDE}/{time.strftime('%Y-%m-%d-%H%M')}"
        folder = stamp
        number = 1
        while (self.root / folder).exists():
            number += 1
            folder = f"{stamp}-{number}"
        for name in names:
            target = f"{self.root}/{folder}{name[len(FILES) :]}"
            os.makedirs(os.path.dirname(target), exist_ok=True)
            os.rename(f"{self.root}/{name}", target)
        self._drop_emptied()
        return folder

    def _drop_emptied(self) -> None:
        """Delete each start's folder below :data:`SET_ASIDE` that has only folders and links, and so no data."""
        for folder in (self.root / SET_ASIDE).glob("*"):
            entries = self._walk(f"{SET_ASIDE}/{folder.name}")
            if folder.is_dir() and not any(entry.is_file(follow_symlinks=False) for _, entry, _ in entries):
                shutil.rmtree(folder)
        with suppress(OSError):
            (self.root / SET_ASIDE).rmdir()

    def _walk(self, *folders: str) -> Iterator[tuple[str, os.DirEntry[str], bool]]:
        """Yield everything below these folders, except ``__pycache__``. Links aren't followed.

        Yields:
            The relative name, the entry, and whether it is in a cache. The copied packages count as one.
        """
        unvisited = [(folder, folder.partition("/")[0] not in (FILES, SET_ASIDE)) for folder in folders]
        while unvisited:
            folder, is_cache = unvisited.pop()
            try:
                entries = list(os.scandir(f"{self.root}/{folder}"))
            except (FileNotFoundError, NotADirectoryError):
                continue
            # A folder that the user has sent is no cache, whatever it says: the script may save its results there.
            is_cache = is_cache or any(
                entry.name == CACHE_TAG and f"{folder}/{CACHE_TAG}" not in self._received for entry in entries
            )
            for entry in entries:
                if entry.name != COMPILED:
                    name = f"{folder}/{entry.name}"
                    if entry.is_dir(follow_symlinks=False):
                        unvisited.append((name, is_cache))
                    yield name, entry, is_cache


def _size_and_mtime(status: os.stat_result) -> list[int]:
    """Return a file's size and its modification time in nanoseconds, by which a change is noticed."""
    return [status.st_size, status.st_mtime_ns]
