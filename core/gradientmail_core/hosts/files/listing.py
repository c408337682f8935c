"""Lists the files that hosts get, and leaves out caches, environments and credentials."""

import hashlib
import os
import re
import stat
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from fnmatch import translate
from pathlib import Path
from typing import Final

from gradientmail_core.errors import ConfigurationError
from gradientmail_core.utils.launch_environment import OWN_FOLDER
from gradientmail_core.utils.loaded_files import SOURCE_BYTES, SOURCES

UNNEEDED: Final = frozenset(
    f"{OWN_FOLDER} .git .hg .svn __pycache__ .ipynb_checkpoints .mypy_cache .pytest_cache .ruff_cache node_modules "
    ".DS_Store".split()
)
CREDENTIALS: Final = (
    *(".env", ".env.*", "*.env", ".envrc", ".netrc", ".pypirc", ".git-credentials", ".ssh", ".aws", ".azure", ".kube"),
    *("id_rsa*", "id_ecdsa*", "id_ed25519*", "*.pem", "*.secret", "kaggle.json", "credentials.json"),
    *(".npmrc", ".pgpass", ".s3cfg", ".boto", ".gnupg", "rclone.conf", "secrets.yaml", "secrets.yml", "secrets.toml"),
)
"""Files and folders of these names hold keys by convention. Other files are judged by their content."""
SOURCE_COUNT: Final = 2000
"""So many source files are read at the start, so that a late host gets no later edit. Further ones are data."""
_CREDENTIAL: Final = re.compile("|".join(map(translate, CREDENTIALS)))


class UnknownVersion(ConfigurationError):
    """The script has loaded a file, and nobody knows whether that was before or after the user's edit."""


@dataclass(frozen=True, slots=True)
class File:
    """A file to send to hosts, as it was when the launcher listed it.

    Attributes:
        path: Its path on this computer.
        size: Its size in bytes.
        modified: Its modification time in nanoseconds.
        mode: The permissions that it gets on a host.
        content: Its bytes, if they were read at the listing. With None, the transfer reads them from ``path``.
    """

    path: str
    size: int
    modified: int
    mode: int
    content: bytes | None = None

    @property
    def version(self) -> str:
        """A string that changes when the file does: from its mode and content, or else its mode, size and time."""
        if self.content is None:
            return f"{self.mode}-{self.size}-{self.modified}"
        return f"{self.mode}-{hashlib.sha256(self.content).hexdigest()[:24]}"


@dataclass(frozen=True, slots=True)
class Listing:
    """The files and folders to send to hosts.

    Attributes:
        files: Each file by its name on a host, which is relative to our folder there.
        folders: The names of the folders on a host, including empty folders.
        left_out: The local paths that were skipped as private or unreadable. The user should know of them.
    """

    files: dict[str, File] = field(default_factory=dict)
    folders: frozenset[str] = frozenset()
    left_out: tuple[str, ...] = ()

    def __or__(self, other: "Listing") -> "Listing":
        """Return the union of two listings. If both have a file of the same name, the left one wins."""
        return Listing(other.files | self.files, self.folders | other.folders, self.left_out + other.left_out)

    def list_folders(self) -> list[str]:
        """Return the sorted names of all folders that a host needs for this listing, with their parents."""
        needed = set()
        for name in self.folders | {name.rpartition("/")[0] for name in self.files}:
            while name and name not in needed:
                needed.add(name)
                name = name.rpartition("/")[0]
        return sorted(needed)


def list_tree(
    top: Path,
    name: str,
    is_excluded: Callable[[str], bool] = lambda path: False,
    private: Sequence[str] = (),
    *,
    loaded: Mapping[str, str | None] | None = None,
    show: Callable[[int], None] = lambda count: None,
) -> Listing:
    """List a local file or folder recursively, to send it to hosts. Links are followed: they often lead to data.

    Below ``top``, caches, Python environments and files that are named like credentials are skipped.

    Args:
        top: The file or folder on this computer.
        name: Its name on a host.
        is_excluded: Returns whether to skip a path below ``top``. That of a folder ends with a slash.
        private: Paths of further files with credentials, which are skipped too.
        loaded: The versions that take the place of the disk's, as in ``ScriptStart.loaded_files``.
        show: Gets the number of files so far, very often.

    Raises:
        UnknownVersion: If ``loaded`` has None for a listed file.
    """
    files: dict[str, File] = {}
    folders = set()
    left_out = []
    source_count = 0
    private_ids = {_device_and_inode(os.stat(path)) for path in private if os.path.exists(path)}
    # Each entry has a path below the top, and the folders above that path. A link to one of those would be a cycle.
    queue = deque([("", frozenset(_device_and_inode(parent.stat()) for parent in top.resolve().parents))])
    top_path = str(top)
    while queue:
        relative, ancestors = queue.popleft()
        path = top_path + relative
        show(len(files))
        try:
            status = os.stat(path)
            entry = relative.rpartition("/")[2]
            if relative and (is_excluded(f"{path}/" if stat.S_ISDIR(status.st_mode) else path) or entry in UNNEEDED):
                continue
            if relative and (_device_and_inode(status) in private_ids or is_credential(entry)):
                left_out.append(path)
            elif stat.S_ISREG(status.st_mode):
                file = describe_file(path, status, may_read=source_count < SOURCE_COUNT)
                if loaded and (file.content is not None or path.endswith(".py")):
                    file = _take_loaded(file, loaded)
                if file.content is not None:
                    source_count += 1
                files[name + relative] = file
            elif stat.S_ISDIR(status.st_mode) and _device_and_inode(status) not in ancestors:
                if relative and is_environment(Path(path)):
                    continue
                child_ancestors = ancestors | {_device_and_inode(status)}
                queue.extend((f"{relative}/{child}", child_ancestors) for child in sorted(os.listdir(path)))
                folders.add(name + relative)
        except PermissionError:
            left_out.append(path)
        except OSError:  # a broken link
            continue
    return Listing(files, frozenset(folders), tuple(left_out))


def _take_loaded(file: File, loaded: Mapping[str, str | None]) -> File:
    """Return a listed file in the version that the script has loaded, if it has loaded it."""
    real_path = os.path.realpath(file.path)
    if real_path not in loaded:
        return file
    if (text := loaded[real_path]) is None:
        raise UnknownVersion(
            f"{os.path.relpath(file.path)} was edited while the script started, so hosts might train other code.",
            "To train with them, start again.",
        )
    content = text.encode("latin-1")
    if content == file.content:
        return file
    # With the edit's size and time in seconds, a host would still use this version's bytecode once it has the edit.
    return replace(file, size=len(content), modified=file.modified - 1_000_000_000, content=content)


def describe_file(path: str, status: os.stat_result, *, may_read: bool) -> File:
    """Return the :class:`File` for a path. With ``may_read``, a small source file's content is read into it.

    Raises:
        PermissionError: If the file can't be read.
    """
    mode = 0o755 if status.st_mode & stat.S_IXUSR else 0o644
    if may_read and path.endswith(SOURCES) and status.st_size <= SOURCE_BYTES:
        content = Path(path).read_bytes()
        return File(path, len(content), status.st_mtime_ns, mode, content)
    if not os.access(path, os.R_OK):
        raise PermissionError(path)
    return File(path, status.st_size, status.st_mtime_ns, mode)


def is_environment(folder: Path) -> bool:
    """Return whether a folder is a Python virtual environment or a conda environment."""
    return os.path.exists(folder / "pyvenv.cfg") or os.path.exists(folder / "conda-meta")


def is_credential(name: str) -> bool:
    """Return whether a file or folder of this name holds keys by convention."""
    return _CREDENTIAL.match(name) is not None


def _device_and_inode(status: os.stat_result) -> tuple[int, int]:
    """Return the device and the inode, which identify a file whatever link leads to it."""
    return status.st_dev, status.st_ino
