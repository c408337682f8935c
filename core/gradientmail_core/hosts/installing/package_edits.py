"""Finds the files that the user has changed, added or removed in installed packages, and lays them over a host's."""

import base64
import csv
import hashlib
import json
import os
import tempfile
import zipfile
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final, NamedTuple

from gradientmail_core.hosts.files.listing import File
from gradientmail_core.hosts.files.transfer import PIECE_BYTES
from gradientmail_core.hosts.installing.packages import Package, Packages
from gradientmail_core.ssh.link import Link

_UNUSED: Final = (".pyc", ".pyi", ".h", ".hpp", ".cuh", ".orig", ".rej", ".bak", ".log", "~")
"""Python doesn't run these files, and PyTorch alone has ten thousand of them."""
_COMPILED_STARTS: Final = (b"\x7fELF", b"\xcf\xfa\xed\xfe", b"\xca\xfe\xba\xbe", b"!<ar")
"""The first bytes of programs and libraries on Linux and macOS."""
LARGEST_HASHED: Final = 30_000_000
"""A larger file is judged by its size alone. In a copied environment, every start would read gigabytes otherwise."""


class _Original(NamedTuple):
    """What an installer has noted about a file: its size if known, and its SHA-256 or an empty string."""

    size: int | None
    digest: str


@dataclass(frozen=True, slots=True)
class Edits:
    """How a package's files differ from the installed ones. All names are relative to its ``site-packages``.

    Attributes:
        written: The files that were changed or added.
        removed: The files that are gone.
    """

    written: tuple[str, ...] = ()
    removed: tuple[str, ...] = ()

    def __bool__(self) -> bool:
        """Return whether anything differs."""
        return bool(self.written or self.removed)


class EditFinder:
    """Compares the packages of an environment with what their installers have noted.

    Only a file that has another size, or is newer than its installation, is read.
    """

    def __init__(self, packages: Packages) -> None:
        self._originals = {name: _read_originals(package) for name, package in packages.by_name.items()}
        # Packages share folders, and some even overwrite each other's files.
        self._owners = defaultdict[str, list[str]](list)
        for owner, originals in self._originals.items():
            for name in originals:
                self._owners[name].append(owner)
        self._of_conda = {name for record in packages.conda_records for name in record.hashes}

    def list_files(self, package: Package) -> list[str]:
        """Return the names of all files that a package has in ``site-packages`` now, without bytecode."""
        names = [name for name in self._originals[package.name] if os.path.isfile(package.site / name)]
        return [*names, *self._find_added(package)]

    def find_edits(self, package: Package) -> Edits:
        """Return how a package's files differ from those that were installed."""
        site = str(package.site)
        installed_at = _read_installation_time(package)
        written = list(self._find_added(package))
        removed = []
        for name, original in self._originals[package.name].items():
            if name.endswith(_UNUSED) or name.partition("/")[0].endswith("-info"):
                continue
            try:
                status = os.stat(f"{site}/{name}")
            except OSError:
                removed.append(name)
                continue
            is_untouched = original.size in (None, status.st_size) and status.st_mtime_ns <= installed_at
            if not is_untouched and not self._is_original(name, f"{site}/{name}", status.st_size):
                written.append(name)
        return Edits(tuple(sorted(written)), tuple(removed))

    def _is_original(self, name: str, path: str, size: int) -> bool:
        """Return whether a file has the content that any package has installed under its ``name``."""
        originals = [self._originals[owner][name] for owner in self._owners[name]]
        if size > LARGEST_HASHED:
            return any(original.size in (None, size) for original in originals)
        try:
            digest = hashlib.sha256(Path(path).read_bytes()).digest()
        except OSError:  # the script can't read it either
            return True
        spellings = (digest.hex(), base64.urlsafe_b64encode(digest).decode().rstrip("="))
        return any(original.digest in spellings for original in originals)

    def _find_added(self, package: Package) -> Iterator[str]:
        """Yield the files in a package's folders that no package has installed."""
        originals = self._originals[package.name]
        own_folders = {name.rpartition("/")[0] for name in originals if name.endswith(".py")}
        # Other packages can have put their files into a folder without an __init__.py, and may have no list of them.
        tops = {folder for folder in own_folders if folder and f"{folder}/__init__.py" in originals}
        site = str(package.site)
        for top in tops:
            for folder, subfolders, files in os.walk(f"{site}/{top}"):
                relative = folder[len(site) + 1 :]
                subfolders[:] = [
                    name
                    for name in subfolders
                    if not name.startswith((".", "__pycache__"))
                    and f"{relative}/{name}/__init__.py" not in self._owners
                ]
                names = (f"{relative}/{name}" for name in files if not (name[0] == "." or name.endswith(_UNUSED)))
                unknown = (name for name in names if name not in self._owners and name not in self._of_conda)
                yield from (name for name in unknown if os.path.isfile(f"{site}/{name}"))


def is_compiled(path: Path) -> bool:
    """Return whether a file is a compiled program or library, which may not run on another machine."""
    with path.open("rb") as file:
        return file.read(4) in _COMPILED_STARTS


def _read_originals(package: Package) -> Mapping[str, _Original]:
    """Return the files that were installed for a package in ``site-packages``, by name, without bytecode."""
    if package.conda is not None:
        originals = {name: _Original(None, digest) for name, digest in package.conda.hashes.items()}
    else:
        record = package.installed.read_text("RECORD") if package.installed else None
        lines = [line for line in (record or "").splitlines() if not line.endswith(".pyc,,")]  # nearly half of them
        originals = {
            row[0]: _Original(int(row[2]) if row[2].isdigit() else None, row[1].partition("=")[2])
            for row in csv.reader(lines)
            if len(row) == 3
        }
    return {
        name: file for name, file in originals.items() if not (name.startswith((".", "/")) or name.endswith(".pyc"))
    }


def _read_installation_time(package: Package) -> int:
    """Return when a package's installation ended, in nanoseconds; 0 if that is unknown. RECORD is written last."""
    if package.conda is not None:
        return package.conda.installed_at
    with suppress(OSError):
        return (package.site / package.metadata_folder / "RECORD").stat().st_mtime_ns
    return 0


class PackageOverlay:
    """Files to put into a host's ``site-packages``, and files to take away there.

    Attributes:
        files: Each file by its name in that folder.
        removed: The names of the files to take away.
    """

    def __init__(self) -> None:
        self.files: dict[str, File] = {}
        self.removed: list[str] = []

    @property
    def digest(self) -> str:
        """A string that changes when the overlay does; empty for an empty one."""
        if not self.files and not self.removed:
            return ""
        versions = sorted((name, file.version) for name, file in self.files.items())
        return hashlib.sha256(json.dumps([versions, sorted(self.removed)]).encode()).hexdigest()

    def add(self, files: dict[str, File], removed: Iterable[str] = ()) -> None:
        self.files |= files
        self.removed += removed

    def send(self, link: Link, show: Callable[[int, int], None]) -> None:
        """Send the overlay to a host, where it replaces the earlier one.

        Args:
            link: The link to the host's agent.
            show: Gets the bytes sent so far, and their total.
        """
        with tempfile.TemporaryFile() as packed:
            with zipfile.ZipFile(packed, "w") as archive:
                for name, file in self.files.items():
                    entry = zipfile.ZipInfo(name)
                    entry.external_attr = file.mode << 16
                    archive.writestr(entry, _read(file), zipfile.ZIP_DEFLATED, compresslevel=1)
            size = packed.tell()
            packed.seek(0)
            for offset in range(0, size, PIECE_BYTES):
                show(offset, size)
                link.ask("receive_overlay", packed.read(PIECE_BYTES), offset=offset)
        link.ask("apply_overlay", json.dumps(self.removed).encode(), digest=self.digest)


def _read(file: File) -> bytes:
    """Return a file's content from the listing, or else from the disk."""
    if file.content is not None:
        return file.content
    with open(file.path, "rb") as source:
        return source.read()
