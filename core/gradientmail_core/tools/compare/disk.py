"""A machine's copy of the working directory, and the files that it saves there."""

import os
from collections.abc import Collection, Iterator
from pathlib import Path

from gradientmail_core.tools.compare.project_copy import ProjectCopy
from gradientmail_core.tools.compare.protection import Protection
from gradientmail_core.tools.compare.record import SavedFile
from gradientmail_core.tools.compare.saved_tensors import read_file


class Disk:
    """A simulated machine's temporary copy of the user's project folder, which tracks the files written to it.

    Creating it makes the copy. A replacement machine may get the same disk as its predecessor.

    Args:
        root: The folder that stands for the machine's root directory. The copy has the original's path below it.
        original: The user's project folder.
        command: The command line. Folders beside the project that it names are made available too.
        needed: Files and folders to copy in any case, even if they are large.

    Attributes:
        cwd: The copy of ``original``, in which the command runs.
        find_absent: Returns the paths beside the project that a text mentions, and that this copy lacks.
    """

    def __init__(
        self, root: Path, original: Path, protection: Protection, command: str, needed: Collection[Path]
    ) -> None:
        copy = ProjectCopy(root, original, protection)
        copy.make(command, needed)
        self.root = root
        self.original = original
        self.protection = protection
        self.cwd = copy.locate(original)
        self.copied_bytes = copy.copied_bytes
        self.find_absent = copy.find_absent
        self._links = copy.links
        self._copied = set(_list_files(root))
        self._saved: dict[tuple[Path, float], SavedFile] = {}
        # Resets the access times, from which find_used_originals tells that a link was followed.
        for link in self._links:
            os.utime(link, (0, 0), follow_symlinks=False)

    def read_saved(self) -> dict[str, SavedFile]:
        """Return the files that were written since the copy was made, by their paths from ``cwd``.

        This computes the checksums of their tensors. Python's bytecode and lock files are left out.
        """
        files = {}
        for path, time in sorted(set(_list_files(self.root)) - self._copied):
            if path.suffix not in (".pyc", ".lock"):
                if (path, time) not in self._saved:
                    self._saved[path, time] = read_file(path)
                files[os.path.relpath(path, self.cwd)] = self._saved[path, time]
        return files

    def find_used_originals(self) -> set[Path]:
        """Return the user's files that this copy only links to, and that the command has tried to open.

        Following a link sets its access time. On a file system without access times, all linked files are returned.
        """
        if not self._links or os.statvfs(self.root).f_flag & os.ST_NOATIME:
            return set(self._links.values())
        return {source for link, source in self._links.items() if link.is_symlink() and link.lstat().st_atime}


def _list_files(folder: Path) -> Iterator[tuple[Path, float]]:
    """Yield each file with the time of its last change. Unlike ``os.walk``, this follows no link."""
    for entry in list(os.scandir(folder)):
        if entry.is_dir(follow_symlinks=False):
            yield from _list_files(Path(entry))
        elif entry.is_file(follow_symlinks=False):
            yield Path(entry), entry.stat().st_mtime
