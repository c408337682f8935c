"""Lists the files that hosts get, and leaves out caches, environments and credentials."""

import hashlib
import os
import re
import stat
from collections import Counter, deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from fnmatch import translate
from pathlib import Path
from typing import Final

from gradientmail_core.errors import ConfigurationError
from gradientmail_core.hosts.files.key_search import is_dataset, may_be_key_file, shows_key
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
SEARCHED_ALIKE: Final = 100
"""Of the files with one suffix in one folder, this many are searched for keys. Further ones are a dataset's samples."""
SEARCHED_BYTES: Final = 50_000_000
OPENING_BYTES: Final = 10_000
"""The search of sources, and that of other files, each end after the first number of bytes: about a second.

Each file counts as at least the second number. Files whose name suggests a key are searched in any case.
"""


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
        with_keys: The local paths of listed files that seem to contain a key. The user should know of them, too.
    """

    files: dict[str, File] = field(default_factory=dict)
    folders: frozenset[str] = frozenset()
    left_out: tuple[str, ...] = ()
    with_keys: tuple[str, ...] = ()

    def __or__(self, other: "Listing") -> "Listing":
        """Return the union of two listings. If both have a file of the same name, the left one wins."""
        return Listing(
            other.files | self.files,
            self.folders | other.folders,
            self.left_out + other.left_out,
            self.with_keys + other.with_keys,
        )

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
    exclude: Sequence[str] = (),
    private: Sequence[str] = (),
    *,
    loaded: Mapping[str, str | None] | None = None,
    show: Callable[[int], None] = lambda count: None,
) -> Listing:
    """List a local file or folder recursively, to send it to hosts. Links are followed: they often lead to data.

    Below ``top``, caches, Python environments and files with credentials are skipped.

    Args:
        top: The file or folder on this computer.
        name: Its name on a host.
        exclude: Patterns to skip. A leading slash makes a pattern a path below ``top``; others match any name.
        private: Paths of further files with credentials, which are skipped too.
        loaded: The versions that take the place of the disk's, as in ``ScriptStart.loaded_files``.
        show: Gets the number of files so far, very often.

    Raises:
        UnknownVersion: If ``loaded`` has None for a listed file.
    """
    files: dict[str, File] = {}
    folders = set()
    left_out = []
    with_keys = []
    source_count = 0
    is_excluded = _make_matcher(exclude)
    is_credential = _make_matcher(CREDENTIALS)
    # A folder such as .aws is only named for its keys.
    search = None if is_credential(f"/{top.name}") else _KeySearch()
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
            if relative and (_device_and_inode(status) in private_ids or is_credential(relative)):
                left_out.append(path)
            elif stat.S_ISREG(status.st_mode):
                file = describe_file(path, status, may_read=source_count < SOURCE_COUNT)
                if loaded and (file.content is not None or path.endswith(".py")):
                    file = _take_loaded(file, loaded)
                if file.content is not None:
                    source_count += 1
                text = search.read_if_it_has_key(file) if search and relative else None
                if text is not None and not is_dataset(path, text):
                    left_out.append(path)
                    continue
                if text is not None:
                    with_keys.append(path)
                files[name + relative] = file
            elif stat.S_ISDIR(status.st_mode) and _device_and_inode(status) not in ancestors:
                if relative and is_environment(Path(path)):
                    continue
                children = [f"{relative}/{entry}" for entry in sorted(os.listdir(path)) if entry not in UNNEEDED]
                child_ancestors = ancestors | {_device_and_inode(status)}
                queue.extend((child, child_ancestors) for child in children if not is_excluded(child))
                folders.add(name + relative)
        except PermissionError:
            left_out.append(path)
        except OSError:  # a broken link
            continue
    return Listing(files, frozenset(folders), tuple(left_out), tuple(with_keys))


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


class _KeySearch:
    """Searches the small files of one listing for keys, as far as that doesn't delay the start."""

    def __init__(self) -> None:
        self._searched_bytes = Counter[bool]()  # of sources, and of other files, which must not crowd them out
        self._counts_alike = Counter[tuple[str, str]]()

    def read_if_it_has_key(self, file: File) -> bytes | None:
        """Return a file's content if a key is found in it, and otherwise None."""
        if not 0 < file.size <= SOURCE_BYTES:
            return None
        folder, _, name = file.path.rpartition("/")
        kind = (folder, name.rpartition(".")[2] if "." in name else "")
        is_source = file.content is not None
        is_sample = self._counts_alike[kind] >= SEARCHED_ALIKE and not name.endswith(".py")
        if (is_sample or self._searched_bytes[is_source] >= SEARCHED_BYTES) and not may_be_key_file(name):
            return None

        content = Path(file.path).read_bytes() if file.content is None else file.content
        self._counts_alike[kind] += 1
        # Data must not use up the search, since it is sent whatever is found.
        if is_dataset(name, content) or b"\0" in content:
            content = content[:OPENING_BYTES]
        self._searched_bytes[is_source] += max(len(content), OPENING_BYTES)
        return content if shows_key(file.path, content) else None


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


def _make_matcher(patterns: Sequence[str]) -> Callable[[str], bool]:
    """Return a function that says whether a path below the listed folder, such as ``/data/a.txt``, matches any glob.

    A pattern that begins with a slash is compared with the whole path, and any other with the path's last part.
    """
    never = "(?!)"
    paths = re.compile("|".join(translate(pattern) for pattern in patterns if pattern.startswith("/")) or never)
    names = re.compile("|".join(translate(pattern) for pattern in patterns if not pattern.startswith("/")) or never)
    return lambda relative: bool(paths.match(relative) or names.match(relative.rpartition("/")[2]))


def _device_and_inode(status: os.stat_result) -> tuple[int, int]:
    """Return the device and the inode, which identify a file whatever link leads to it."""
    return status.st_dev, status.st_ino
