"""A machine's copy of the working directory, and the files that it saves there."""

import itertools
import os
import shutil
from contextlib import suppress
from pathlib import Path
from typing import Final

from gradientmail_core.cli.compare.record import SavedFile
from gradientmail_core.cli.compare.saved_tensors import digest_tensors

COPIED_BYTES: Final = 1 << 20
"""Code and settings are smaller. Larger files are linked, and the guard copies one before it is changed."""
COPIED_FILES: Final = 2000
"""A folder with more files is a dataset or an environment. It is linked as a whole, and can only be read."""


class Disk:
    """A ``root`` that holds a copy of the directory ``original`` under the same path, as ``cwd``."""

    def __init__(self, root: Path, original: Path) -> None:
        self.root, self.original, self.cwd = root, original, root.joinpath(*original.parts[1:])
        self._copy(original, self.cwd)
        for parent, copy in zip(original.parents, self.cwd.parents, strict=False):  # for paths such as ../data
            with suppress(PermissionError):
                for name in {*os.listdir(parent)} - {*os.listdir(copy)}:
                    (copy / name).symlink_to(parent / name)
        self._copied = self._list()

    def read_saved(self) -> dict[str, SavedFile]:
        """Return the files that were written since the copy was made, by their paths from ``cwd``."""
        return {
            os.path.relpath(path, self.cwd): SavedFile(time, digest_tensors(path))
            for path, time in sorted(self._list().items() - self._copied.items())
            if path.suffix not in (".pyc", ".lock")
        }

    def _list(self) -> dict[Path, float]:
        paths = (Path(folder, name) for folder, _, names in os.walk(self.root) for name in names)
        return {path: path.stat().st_mtime for path in paths if not path.is_symlink()}

    def _copy(self, source: Path, target: Path) -> None:
        target.mkdir(parents=True)
        for path in source.iterdir():
            is_copied = os.access(path, os.R_OK) and not path.is_symlink() and path not in self.root.parents
            if is_copied and path.is_dir() and not any(itertools.islice(path.rglob("*"), COPIED_FILES, None)):
                self._copy(path, target / path.name)
            elif is_copied and path.is_file() and path.stat().st_size <= COPIED_BYTES:
                shutil.copy2(path, target)
            else:
                (target / path.name).symlink_to(path)
