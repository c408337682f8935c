"""The files of this computer's packages that are laid over those of a host: edits, and whole copies."""

import hashlib
import json
import tempfile
import zipfile
from collections.abc import Callable, Iterable

from gradientmail_core.hosts.files.listing import File
from gradientmail_core.hosts.files.transfer import PIECE_BYTES
from gradientmail_core.ssh.link import Link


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
