"""Keeps the host's copy equal to the files on the user's computer."""

from __future__ import annotations

import errno
import glob
import json
import os
import shutil
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

TREES = ("files", "packages")
COMPILED = "__pycache__"


class Mirror:
    """The files below ``root``. It remembers which version each one has, for as long as nothing here changes it."""

    def __init__(self, root: Path) -> None:
        self._root = root
        self._record = root / "received.json"
        self._received: dict[str, list[Any]] = {}
        self._wanted: dict[str, list[Any]] = {}
        with suppress(OSError, ValueError):
            self._received = json.loads(self._record.read_text())

    def compare(self, folders: list[str], wanted: dict[str, list[Any]]) -> list[str]:
        """Return the files to send. ``wanted`` has the version, size, time and mode of each.

        All else is deleted: a script could take an old checkpoint or cache that the user has deleted for its own.
        """
        self._wanted = wanted
        kept = set(folders)
        present = {}
        for name, entry in self._walk():
            if entry.is_dir(follow_symlinks=False):
                if name not in kept:
                    shutil.rmtree(entry.path)
            elif name in wanted and entry.is_file(follow_symlinks=False):
                present[name] = _identify(entry.stat())
            else:
                os.unlink(entry.path)
        self._received = {
            name: [wanted[name][0], *found]
            for name, found in present.items()
            if self._received.get(name) == [wanted[name][0], *found]
        }
        missing = [name for name in wanted if name not in self._received]
        needed = sum(wanted[name][1] - present.get(name, [0])[0] for name in missing)
        if needed > shutil.disk_usage(self._root).free:
            raise OSError(errno.ENOSPC, f"the files need {needed / 1e6:,.0f} MB")
        for name in folders:
            (self._root / name).mkdir(parents=True, exist_ok=True)
        return missing

    def write(self, name: str, offset: int, piece: bytes | memoryview) -> None:
        """Write a piece of a file. They may come in any order."""
        descriptor = os.open(self._root / name, os.O_WRONLY | os.O_CREAT, 0o600)
        with open(descriptor, "wb") as file:
            file.seek(offset)
            file.write(piece)

    def accept(self, sizes: dict[str, int | None]) -> None:
        """Note that these files have arrived whole. A size cuts off the rest of an older version."""
        for name, size in sizes.items():
            path = self._root / name
            version, _, modified, mode = self._wanted[name]
            if size is not None:
                os.truncate(path, size)
            path.chmod(mode)
            os.utime(path, ns=(modified, modified))
            self._received[name] = [version, *_identify(path.stat())]
            if path.suffix == ".py":  # Python doesn't notice an edit within one second that keeps the size
                for compiled in path.parent.glob(f"{COMPILED}/{glob.escape(path.stem)}.*.pyc"):
                    compiled.unlink()

    def save(self) -> None:
        """Remember the versions for the next start."""
        self._record.write_text(json.dumps(dict(self._received)))

    def find_outputs(self) -> dict[str, int]:
        """Return the size of each file that the script has made or changed."""
        files = [(name, entry.stat()) for name, entry in self._walk(TREES[:1]) if entry.is_file()]
        return {name: one.st_size for name, one in files if self._received.get(name, [])[1:] != _identify(one)}

    def read(self, name: str, offset: int, count: int) -> bytes:
        """Return a piece of a file."""
        with (self._root / name).open("rb") as file:
            file.seek(offset)
            return file.read(count)

    def _walk(self, folders: tuple[str, ...] = TREES) -> Iterator[tuple[str, os.DirEntry[str]]]:
        for folder in folders:
            if not (self._root / folder).is_dir():
                continue
            for entry in list(os.scandir(self._root / folder)):
                if entry.name != COMPILED:
                    yield f"{folder}/{entry.name}", entry
                    if entry.is_dir(follow_symlinks=False):
                        yield from self._walk((f"{folder}/{entry.name}",))


def _identify(status: os.stat_result) -> list[int]:
    return [status.st_size, status.st_mtime_ns]
