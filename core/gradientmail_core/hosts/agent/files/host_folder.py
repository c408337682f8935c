"""Knows which parts of a host's folder are ours. With ``--host-folder /workspace``, the user's own are beside them."""

from __future__ import annotations

import fcntl
import math
import os
import re
import socket
import stat
import time
from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import Path

from gradientmail_core.hosts.agent.files.mirror import RECORD

MARK = ".made-by-gradientmail"
"""This file is in each folder that we have made. In a slot, the agent locks it, and writes its machine and process."""
CACHES = ("cache", "pythons", "script-cache")
"""The subfolders that projects share. ``gradientmail clean`` knows only these."""

LENT = "lent.txt"
"""In a slot, it lists the files that the host's Hugging Face cache has got from the user's computer."""

_PROJECT = re.compile(r"[a-z0-9-]+-[0-9a-f]{8}")


class HostFolder:
    """The folder of ``--host-folder``, by default ``~/.gradientmail``.

    It has caches, and a *slot* ``PROJECT/HOST`` for each project and host name, which is one agent's folder.

    Attributes:
        is_default: Whether the folder has our name, so that its caches are ours even without a mark.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self.is_default = path.name == ".gradientmail"
        self._claim: int | None = None
        self._installed_sizes: dict[str, dict[tuple[int, int], int]] = {}

    def claim(self, slot: Path) -> None:
        """Mark a slot as in use until this process ends. Create the missing caches, marked as ours."""
        if self._claim is not None:
            return
        self._claim = _lock(slot, fcntl.LOCK_SH)
        (slot / MARK).write_text(f"{socket.gethostname()} {os.getpid()}")
        for cache in (self.path / name for name in CACHES):
            with suppress(OSError):  # it has the user's files, or ours from before
                cache.mkdir(exist_ok=True)
                if not os.listdir(cache) and not cache.is_symlink():
                    (cache / MARK).touch()

    def list_slots(self) -> list[Path]:
        """Return the slots of all projects."""
        projects = [path for path in self.path.glob("*") if _PROJECT.fullmatch(path.name)]
        folders = [path for project in projects for path in project.glob("*") if not path.is_symlink()]
        # Earlier releases have left no mark.
        return sorted(path for path in folders if os.path.exists(path / MARK) or os.path.exists(path / RECORD))

    def list_caches(self) -> list[Path]:
        """Return the caches that we have made."""
        caches = [self.path / name for name in CACHES]
        caches = [cache for cache in caches if cache.is_dir() and not cache.is_symlink()]
        return [cache for cache in caches if self.is_default or os.path.exists(cache / MARK)]

    def measure_project(self, slot: Path, seconds: float) -> tuple[int, bool]:
        """Return what :func:`measure` does, for a slot, and for the caches unless another project uses them."""
        is_only_project = all(other.parent == slot.parent for other in self.list_slots())
        return measure([slot, *(self.list_caches() if is_only_project else ())], seconds, self._installed_sizes)

    def measure_installation(self, slot: Path) -> None:
        """Remember the sizes in the folders that a script doesn't change. They have nearly all of a slot's files."""
        folders = (slot / "environment", self.path / "cache", self.path / "pythons")
        self._installed_sizes = {str(folder): _list_sizes([folder], math.inf, {})[0] for folder in folders}


def lock_if_unused(slot: Path) -> int | None:
    """Keep agents out of a slot until the returned descriptor is closed. Return None if one is using it."""
    try:
        return _lock(slot, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return None


def measure(
    folders: Iterable[Path], seconds: float = math.inf, known: Mapping[str, dict[tuple[int, int], int]] | None = None
) -> tuple[int, bool]:
    """Return the bytes of all files below these folders, and whether these ``seconds`` sufficed to count them.

    A file with several names counts once: uv links its environments to its cache. The ``known`` folders aren't read
    again.
    """
    sizes, is_complete = _list_sizes(folders, seconds, known or {})
    return sum(sizes.values()), is_complete


def _list_sizes(
    folders: Iterable[Path], seconds: float, known: Mapping[str, dict[tuple[int, int], int]]
) -> tuple[dict[tuple[int, int], int], bool]:
    """Return the size of each file below these folders by its device and inode, and whether the time sufficed."""
    deadline = time.monotonic() + seconds
    sizes: dict[tuple[int, int], int] = {}
    for folder in folders:
        for parent, subfolders, names in os.walk(folder):
            if parent in known:
                sizes.update(known[parent])
                subfolders.clear()
                continue
            if time.monotonic() > deadline:
                return sizes, False
            for name in names:
                with suppress(OSError):
                    status = os.lstat(f"{parent}/{name}")
                    sizes[status.st_dev, status.st_ino] = status.st_size if stat.S_ISREG(status.st_mode) else 0
    return sizes, True


def _lock(slot: Path, operation: int) -> int:
    """Lock a slot's mark with this operation of ``flock``, creating both if needed, and return the descriptor.

    Raises:
        BlockingIOError: If the operation doesn't wait, and an agent is using the slot.
    """
    while True:
        slot.mkdir(0o700, parents=True, exist_ok=True)
        descriptor = os.open(slot / MARK, os.O_RDWR | os.O_CREAT, 0o600)
        try:
            fcntl.flock(descriptor, operation)
        except OSError as error:
            # Some file systems of clusters have no locks.
            if isinstance(error, BlockingIOError) or (operation & fcntl.LOCK_NB and _may_be_running(slot)):
                os.close(descriptor)
                raise BlockingIOError from error
        with suppress(FileNotFoundError):  # a cleaning has removed the slot meanwhile
            if os.path.samestat(os.fstat(descriptor), os.stat(slot / MARK)):
                return descriptor
        os.close(descriptor)


def _may_be_running(slot: Path) -> bool:
    """Return whether the agent that a slot's mark names is alive, or on another machine, where we can't tell."""
    machine, _, process = (slot / MARK).read_text().rpartition(" ")
    if machine != socket.gethostname():
        return bool(machine)
    try:
        os.kill(int(process), 0)
    except (OSError, ValueError):
        return False
    return True
