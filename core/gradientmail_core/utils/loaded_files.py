"""Remembers the user's code and configurations as this process has loaded them, whatever is edited afterwards.

``gradientmail run`` loads this file by its path when Python starts, so it imports only the standard library.

Special cases (Hosts):

* With ``on=``, an edit can reach the hosts if your script reads a configuration before it imports GradientMail, or
  outside of Python. A configuration that the script has rewritten itself is sent as it is on the disk.
"""

import os
import re
import sys
import time
from contextlib import suppress
from typing import Any, Final, NamedTuple

SOURCES: Final = (".py", ".sh", ".yaml", ".yml", ".toml", ".json", ".cfg", ".ini", ".gin")
"""The suffixes of code and configurations."""
SOURCE_BYTES: Final = 1 << 18
"""A larger file with such a suffix is data, unless Python runs it."""
MEMORY_BYTES: Final = 1 << 24
OPENING_BYTES: Final = 1 << 13
"""Files that are read, and those that are overwritten, are each remembered up to the first number of bytes.

A file counts as at least the second number. So a dataset of many files delays the start by about 0.2 seconds.
"""
STREAMS: Final = ("/dev/std", "/dev/fd/", "/proc/")
"""These paths may lead to the file into which the shell redirects."""
_STANDARD_LIBRARY: Final = os.path.join(os.path.dirname(os.__file__), "")
_PACKAGE: Final = re.compile(r"[/\\](site-packages|dist-packages|gradientmail_(core|hf|lightning|mlx))[/\\]")
_EVENTS: Final = frozenset({"exec", "open", "os.rename"})


class Overwritten(NamedTuple):
    """What a file held before the script opened it with ``"w"``, and its modification time then."""

    content: bytes
    modified: float


class LoadedFiles:
    """Watches the files that this process runs, reads and overwrites, from :meth:`start` until its first training.

    Attributes:
        versions: The bytes of each file by its real path. None means that the loaded version is unknown.
    """

    def __init__(self) -> None:
        self.versions: dict[str, bytes | None] = {}
        self._read_paths: set[str] = set()
        self._overwritten: dict[str, Overwritten] = {}
        self._read_bytes = 0
        self._overwritten_bytes = 0
        self._has_started = False
        self._events: set[str] = set()

    def start(self, process_start: float | None = None) -> None:
        """Begin to watch. Only the first call in a process counts.

        Args:
            process_start: When the process began, in seconds since 1970, if the script is running already.
        """
        if self._has_started:
            return
        self._has_started = True
        if process_start is not None:
            self._note_earlier_loads(process_start)
        events = self._events
        events.update(_EVENTS)

        # Python calls this even for each id(), and it can't be removed. A bound method would cost several times more.
        def audit(event: str, args: tuple[Any, ...]) -> None:
            if event in events:
                with suppress(OSError, ValueError):  # the script's own call reports it
                    self._note_event(event, args)

        sys.addaudithook(audit)

    def stop(self) -> dict[str, Overwritten]:
        """Stop watching. The first call returns the small files that the script has overwritten, by their real path."""
        self._events.clear()
        overwritten = self._overwritten
        self._overwritten = {}
        return overwritten

    def _note_earlier_loads(self, process_start: float) -> None:
        """Remember the modules that are loaded already, and the configurations that the arguments name."""
        for module in list(sys.modules.values()):
            with suppress(AttributeError, OSError):
                name = object.__getattribute__(module, "__file__")  # which doesn't wake a lazy module
                if isinstance(name, str) and name.endswith(".py") and not is_library(name):
                    path = self._remember(os.path.realpath(name))
                    if process_start < os.path.getmtime(path) <= time.time():  # a later time is a clock's error
                        self.versions[path] = None
        for word in sys.argv[1:]:
            with suppress(OSError, ValueError):
                if named := self._note_read(word.rpartition("=")[2]):
                    self._read_paths.remove(named)  # if the script reads it only later, that version counts

    def _note_event(self, event: str, args: tuple[Any, ...]) -> None:
        """Handle one of Python's audit events."""
        if event == "exec":
            name = getattr(args[0], "co_filename", "")
            if name.endswith(".py") and not is_library(name):
                self._remember(os.path.realpath(name))
        elif event == "os.rename":  # source, destination
            self._note_write(os.fsdecode(args[1]), truncates=False)
        elif not isinstance(args[0], int):  # path, mode, flags
            if args[2] & (os.O_WRONLY | os.O_RDWR):
                self._note_write(os.fsdecode(args[0]), truncates=bool(args[2] & os.O_TRUNC))
            else:
                self._note_read(os.fsdecode(args[0]))

    def _note_read(self, name: str) -> str | None:
        """Remember a small source file at its first reading, and return its real path. Return None for other files."""
        if not name.endswith(SOURCES) or is_library(name) or self._read_bytes > MEMORY_BYTES:
            return None
        path = os.path.realpath(name)
        if path in self._read_paths or not os.path.isfile(path) or (size := os.path.getsize(path)) > SOURCE_BYTES:
            return None
        self._read_bytes += max(size, OPENING_BYTES)
        return self._remember(path)

    def _note_write(self, name: str, *, truncates: bool) -> None:
        """Keep what the script is about to overwrite, and forget the version that it may have read."""
        if name.startswith(STREAMS) or not os.path.isfile(name):
            return
        path = os.path.realpath(name)
        status = os.stat(path)
        has_room = 0 < status.st_size <= MEMORY_BYTES - self._overwritten_bytes
        if truncates and has_room and path not in self._overwritten:
            self._overwritten_bytes += max(status.st_size, OPENING_BYTES)
            self._overwritten[path] = Overwritten(_read(path), status.st_mtime)
        self.versions.pop(path, None)
        self._read_paths.discard(path)

    def _remember(self, path: str) -> str:
        """Keep the present bytes of the file with this real path, and return the path."""
        self._read_paths.add(path)  # first, because the hook sees the reading below
        self.versions[path] = _read(path)
        return path


LOADED_FILES: Final = LoadedFiles()


def read_as_loaded(path: str | os.PathLike[str]) -> bytes | None:
    """Return a file's bytes as this process has loaded them, or else as they are on the disk.

    Returns:
        None for a Python file that was edited between the process's start and the import of GradientMail.

    Raises:
        OSError: If the file wasn't loaded, and can't be read.
    """
    real_path = os.path.realpath(path)
    versions = LOADED_FILES.versions
    return versions[real_path] if real_path in versions else _read(real_path)


def is_library(name: str) -> bool:
    """Return whether a file belongs to Python, to an installed package or to GradientMail."""
    return name.startswith(_STANDARD_LIBRARY) or _PACKAGE.search(name) is not None


def _read(path: str) -> bytes:
    with open(path, "rb") as file:
        return file.read()
