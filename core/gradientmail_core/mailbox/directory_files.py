"""Stores a mailbox's objects as files, on a local or shared file system.

An object is written to a hidden temporary file, which then gets its name. Of all processes and machines, at most one
can create a hard link with a name that doesn't exist. File systems without hard links need Linux's ``renameat2`` with
``RENAME_NOREPLACE``.

Flushing a file to disk takes longer than everything else that a merge does with a small model. So on a local file
system, ``put`` returns as soon as others can read the file, and a thread flushes it. The same thread deletes files, one
after the other. So a power cut can't leave a mailbox in which the old parameters are deleted, and the new ones are not
on disk yet. ``create`` always flushes first, because others act on what was created. So does ``put`` on a network file
system, where other machines may not see the data before.

The mailbox never leaves its directory: it checks keys, ignores symbolic links, and reads regular files only.

Other machines run this module with only the standard library of Python 3.8; see :mod:`gradientmail_core.ssh`.
"""

from __future__ import annotations

import ctypes
import errno
import io
import mmap
import os
import re
import secrets
import stat
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Executor, Future
from contextlib import suppress
from pathlib import Path
from typing import TypeVar

from gradientmail_core.errors import (
    ConfigurationError,
    DirectoryNotFound,
    MailboxDenied,
    MailboxError,
    MailboxUnavailable,
    MailboxUnsupported,
)
from gradientmail_core.mailbox.file_arrivals import FileArrivals
from gradientmail_core.mailbox.request_checks import check_key, check_prefix, check_size, is_valid_key

T = TypeVar("T")

_TEMPORARY_NAME = re.compile(r"\.[0-9a-f]{16}\.tmp\Z")
_MAX_ATTEMPTS = 100  # to write into a folder that other processes keep deleting as empty
# Windows refuses to change a file while another process reads it.
_FILE_IN_USE_PAUSES = (0.002, 0.01, 0.05, 0.25)  # seconds
_FILE_IN_USE = (32, 33)  # Windows' error codes for that
_MAX_TRANSFER_BYTES = 1 << 30  # read(2) and write(2) transfer at most 2 GiB
_DENIED_ERRNOS = frozenset(
    {errno.EACCES, errno.EPERM, errno.EROFS, errno.ENOTDIR, errno.EISDIR, errno.ELOOP, errno.ENAMETOOLONG}
)
_NO_HARD_LINK_ERRNOS = frozenset(
    {errno.EPERM, errno.ENOSYS, errno.EOPNOTSUPP, errno.ENOTSUP, errno.EMLINK, errno.EINVAL}
)
_LOCAL_FILE_SYSTEMS = frozenset({"btrfs", "ext2", "ext3", "ext4", "f2fs", "overlay", "tmpfs", "xfs", "zfs"})
_WINDOWS_DEVICES = frozenset(
    {"con", "prn", "aux", "nul", *(f"{port}{n}" for port in ("com", "lpt") for n in range(10))}
)
_READ_FLAGS = os.O_RDONLY | getattr(os, "O_NOFOLLOW", 0) | getattr(os, "O_NONBLOCK", 0) | getattr(os, "O_CLOEXEC", 0)
_READ_FLAGS |= getattr(os, "O_BINARY", 0)
_FOLDER_FLAGS = os.O_RDONLY | getattr(os, "O_DIRECTORY", 0) | getattr(os, "O_CLOEXEC", 0)
_WRITE_FLAGS = os.O_WRONLY | os.O_CREAT | os.O_EXCL | getattr(os, "O_CLOEXEC", 0) | getattr(os, "O_BINARY", 0)


class DirectoryFiles:
    """Reads and writes a mailbox's objects as files below a directory. All methods block.

    :class:`DirectoryMailbox` and :class:`DirectoryServer` call them on worker threads. They raise :class:`OSError`, so
    call them within :meth:`translate_errors`.

    Args:
        path: The mailbox's directory.
        must_exist: If True, a missing directory is an error. If False, it is created.
        flusher: An executor with one thread, which flushes written files to disk. :meth:`delete` must run on it too.
    """

    def __init__(self, path: str | os.PathLike[str], must_exist: bool, flusher: Executor) -> None:
        self.root = _prepare_root(Path(path).expanduser().absolute(), must_exist)
        self._flusher = flusher
        self._is_local = is_on_local_file_system(self.root)
        # Only Linux tells the kind of a file system. Elsewhere, a directory is most likely on the computer's own disk.
        self._arrivals = FileArrivals() if self._is_local or sys.platform != "linux" else None

    def translate_errors(self, work: Callable[[], T]) -> T:
        """Return the result of ``work``. An error of the file system becomes a :class:`MailboxError`."""
        try:
            return work()
        except OSError as error:
            raise _to_mailbox_error(error, self.root) from error

    def get(
        self, key: str, limit: int | None, allocate: Callable[[int], memoryview], may_map: bool = False
    ) -> memoryview | None:
        """Return an object's content, or None if it is missing or isn't a regular file.

        Args:
            key: The object's key.
            limit: A file with more bytes raises :class:`PayloadTooLarge`. None accepts any size.
            allocate: Returns a buffer of the given size, into which the file is read.
            may_map: Allows mapping a local file into memory instead of reading it.
        """
        path = self._resolve_path(key)
        file = self._open_file(path)
        if file is None and not self._is_local:
            self._forget_misses(path.parent)
            file = self._open_file(path)
        if file is None:
            return None
        try:
            info = os.fstat(file)
            if not stat.S_ISREG(info.st_mode):
                return None
            check_size(str(path), info.st_size, limit)
            # Another machine could delete a mapped file of a network file system, which would end this process.
            if may_map and self._is_local and info.st_size > mmap.PAGESIZE:
                return memoryview(mmap.mmap(file, info.st_size, access=mmap.ACCESS_READ))
            buffer = allocate(info.st_size)
            with open(file, "rb", buffering=0, closefd=False) as source:
                return buffer[: _read_into(source, buffer)]
        finally:
            os.close(file)

    def put(self, key: str, body: bytes | bytearray | memoryview) -> None:
        """Write an object atomically, replacing any old one. A local file is flushed to disk only afterwards."""
        self._write_file(self._resolve_path(key), body, _replace, flush_first=not self._is_local)

    def create(self, key: str, body: bytes | bytearray | memoryview) -> bool:
        """Write an object and flush it to disk, unless its key exists. Return True if this call has written it."""
        path = self._resolve_path(key)
        if not os.path.lexists(path) and self._write_file(path, body, _link_exclusively, flush_first=True):
            return True
        with suppress(FileNotFoundError):  # deleted in the meantime
            if not stat.S_ISREG(os.lstat(path).st_mode):
                raise OSError(errno.EISDIR, "not a regular file", str(path))
        return False

    def list(self, prefix: str, after: str) -> tuple[tuple[str, int, float], ...]:
        """Return the objects whose key starts with ``prefix`` and is greater than ``after``, sorted by key.

        Each is a tuple of its key, its size in bytes, and its modification time in seconds since 1970.
        """
        directory, _, name_prefix = check_prefix(prefix).rpartition("/")
        self._check_root()
        if not self._is_local:
            self._forget_misses((self.root / directory).parent if directory else self.root)
        if self._has_symlink(self.root / directory):
            return ()
        return tuple(sorted(self._walk(directory, name_prefix, after)))

    def delete(self, key: str) -> None:
        """Delete an object if it exists, and the folders that are empty afterwards."""
        path = self._resolve_path(key)
        if self._has_symlink(path.parent):
            return
        try:
            _retry_while_in_use(lambda: os.unlink(path))
        except (FileNotFoundError, NotADirectoryError):
            self._check_root()
        with suppress(OSError):  # stops at the first folder that isn't empty
            folder_depth = len(path.relative_to(self.root).parts) - 1
            for directory in tuple(path.parents)[:folder_depth]:
                os.rmdir(directory)

    def watch(self, key: str) -> Future[bool] | None:
        """Return a future that gets True when an object appears, without blocking. It may be cancelled.

        Returns None on a network file system, where each look would be a request, and misses are cached.
        """
        return self._arrivals.watch(str(self._resolve_path(key))) if self._arrivals else None

    def _check_root(self) -> None:
        """Raise :class:`OSError` if the mailbox's whole directory is missing, for example because it isn't mounted."""
        os.stat(self.root)

    def _resolve_path(self, key: str) -> Path:
        """Return the path of an object's file.

        Raises :class:`ConfigurationError` if the key is invalid, or wouldn't be a valid file name on Windows.
        """
        for segment in check_key(key).split("/"):
            if segment.endswith(".") or segment.split(".")[0].lower() in _WINDOWS_DEVICES:
                raise ConfigurationError(f"{segment!r} isn't a valid file name on Windows.", "Choose another name.")
        return self.root / key

    def _open_file(self, path: Path) -> int | None:
        """Open a file for reading, and return its descriptor. None if it is missing or behind a symbolic link."""
        if self._has_symlink(path.parent):
            return None
        try:
            return _retry_while_in_use(lambda: os.open(path, _READ_FLAGS))
        except OSError as error:
            if error.errno not in (errno.ENOENT, errno.ENOTDIR, errno.ELOOP, errno.ENXIO):
                raise
        self._check_root()
        return None

    def _forget_misses(self, directory: Path) -> None:
        """Clear NFS's cache of missing names, by opening each folder from the root down to ``directory``.

        NFS remembers for up to a minute that a name was missing. Opening its folder makes it ask the server again.
        """
        folders = directory.relative_to(self.root).parts
        with suppress(OSError):
            for depth in range(len(folders) + 1):
                os.close(os.open(self.root.joinpath(*folders[:depth]), _FOLDER_FLAGS))

    def _has_symlink(self, directory: Path) -> bool:
        """Whether ``directory`` or a folder between it and the root is a symbolic link."""
        folders = directory.relative_to(self.root).parts
        return any(self.root.joinpath(*folders[: n + 1]).is_symlink() for n in range(len(folders)))

    def _write_file(
        self,
        path: Path,
        body: bytes | bytearray | memoryview,
        publish: Callable[[Path, Path], bool],
        *,
        flush_first: bool,
    ) -> bool:
        """Write ``body`` to a temporary file, give it the name ``path``, and return whether it got that name.

        Args:
            path: The file's final name.
            body: The file's content.
            publish: Renames or links the temporary file to ``path``. Returns False if it leaves an existing file there.
            flush_first: Flush the content to disk before the file gets its name. If False, the flusher thread does that
                later, except on Windows. The folder is always flushed later.
        """
        flush_first = flush_first or sys.platform == "win32"  # opening it again would block its next writer there
        temporary, file = self._create_temporary(path)
        try:
            try:
                _write_all(file, body)
                if flush_first:
                    os.fsync(file)
            finally:
                # Close it before it gets its name, because Windows can't rename or delete an open file.
                os.close(file)
            return publish(temporary, path)
        finally:
            with suppress(OSError):
                os.unlink(temporary)
            self._flusher.submit(_flush_all, [path.parent] if flush_first else [path, path.parent])

    def _create_temporary(self, path: Path) -> tuple[Path, int]:
        """Create a hidden temporary file beside ``path``, and return its path and its open descriptor.

        Creates missing folders, and tries again if another process deletes them as empty.
        """
        temporary = path.with_name(f".{secrets.token_hex(8)}.tmp")
        for _ in range(_MAX_ATTEMPTS):
            if self._has_symlink(path.parent):
                raise OSError(errno.ELOOP, "a symbolic link", str(path.parent))
            with suppress(FileNotFoundError):
                return temporary, os.open(temporary, _WRITE_FLAGS, 0o666)
            self._make_directory(path.parent)
            if path.parent == self.root:
                raise _make_unwritable_error(self.root)
        raise OSError(errno.EAGAIN, "other processes keep deleting the folder", str(path.parent))

    def _make_directory(self, directory: Path) -> None:
        """Create missing folders below the root, but not the root itself, which may be an absent mount."""
        self._check_root()
        folders = directory.relative_to(self.root).parts
        for depth in range(len(folders)):
            try:
                os.mkdir(self.root.joinpath(*folders[: depth + 1]))
                _flush_all([self.root.joinpath(*folders[:depth])])
            except FileExistsError:
                if not self._is_local:
                    self._forget_misses(self.root.joinpath(*folders[:depth]))
            except FileNotFoundError as error:
                if depth == 0:
                    raise _make_unwritable_error(self.root) from error

    def _walk(self, directory: str, name_prefix: str, after: str) -> Iterator[tuple[str, int, float]]:
        """Yield the key, size and modification time of each object in a folder and its subfolders.

        Args:
            directory: The folder, relative to the root. Empty for the root itself.
            name_prefix: Only files and subfolders of ``directory`` whose name starts with this are included.
            after: Only greater keys are included.
        """
        for item in _scan_directory(self.root / directory):
            key = f"{directory}/{item.name}" if directory else item.name
            if not item.name.startswith(name_prefix) or not is_valid_key(key):
                continue
            with suppress(FileNotFoundError):
                if item.is_dir(follow_symlinks=False):
                    may_hold_later_keys = key + "/" > after or after.startswith(key + "/")
                    if may_hold_later_keys:
                        yield from self._walk(key, "", after)
                elif item.is_file(follow_symlinks=False) and key > after:
                    info = item.stat(follow_symlinks=False)
                    yield key, info.st_size, info.st_mtime

    def find_unfinished_writes(self, older_than: float, remove: bool) -> tuple[int, int]:
        """Return the number and the total bytes of the temporary files that crashed writers have left.

        Args:
            older_than: Count only files that were last written more than this many seconds ago.
            remove: Also delete them.
        """
        begun_before = self.read_time() - older_than
        sizes = []
        for path in self.root.rglob(".*.tmp"):
            with suppress(FileNotFoundError):  # its writer has just finished
                info = path.lstat()
                if _TEMPORARY_NAME.match(path.name) and info.st_mtime < begun_before:
                    if remove:
                        path.unlink()
                    sizes.append(info.st_size)
        return len(sizes), sum(sizes)

    def read_time(self) -> float:
        """Return the file system's time in seconds since 1970, by creating and deleting a temporary file."""
        probe, file = self._create_temporary(self.root / "probe")
        with open(file, "wb"):
            now = os.fstat(file).st_mtime
        os.unlink(probe)
        return now


def _prepare_root(root: Path, must_exist: bool) -> Path:
    """Check that the mailbox's directory can be used, and return it. Creates it unless ``must_exist`` is set.

    Raises:
        ConfigurationError: If it isn't a directory, or must exist and doesn't.
        MailboxDenied: Without permission. With ``must_exist``, permission to read is enough.
    """
    try:
        if must_exist and not root.exists():
            raise DirectoryNotFound(
                f"There is no directory {root}.",
                "The first node creates it. If one has started, check the path, and that its file system is mounted.",
            )
        root.mkdir(parents=True, exist_ok=True)
    except (FileExistsError, NotADirectoryError) as error:
        raise ConfigurationError(f"{root} is not a directory.", "Use the path of a directory.") from error
    except OSError as error:
        raise _to_mailbox_error(error, root) from error
    if not os.access(root, os.R_OK | os.X_OK | (0 if must_exist else os.W_OK)):
        raise _to_mailbox_error(PermissionError(errno.EACCES, "no permission"), root)
    return root


def is_on_local_file_system(path: Path) -> bool:
    """Return True if the file system at ``path`` is known to be on a disk of this machine or in its memory."""
    try:
        mounts = Path("/proc/self/mountinfo").read_text(errors="replace").splitlines()
    except OSError:  # not Linux
        return False
    types_by_mount_point: dict[str, str] = {}
    for mount in mounts:  # the last one that is mounted on a folder counts
        mount_fields, _, file_system_fields = mount.partition(" - ")
        escaped_mount_point = mount_fields.split()[4]  # characters such as spaces are written in octal
        mount_point = re.sub(r"\\(\d{3})", lambda code: chr(int(code[1], 8)), escaped_mount_point)
        types_by_mount_point[mount_point] = file_system_fields.split()[0]

    for folder in (path.resolve(), *path.resolve().parents):
        if str(folder) in types_by_mount_point:
            return types_by_mount_point[str(folder)] in _LOCAL_FILE_SYSTEMS
    return False


def _make_unwritable_error(root: Path) -> MailboxDenied:
    """Return the error for a directory such as /proc, which exists but can't store files."""
    return MailboxDenied(f"No file can be created in {root}.", "Use a directory on another file system.")


def _scan_directory(directory: Path) -> list[os.DirEntry[str]]:
    """Return the entries of a directory, or an empty list if there is no such directory."""
    try:
        with os.scandir(directory) as entries:
            return list(entries)
    except (FileNotFoundError, NotADirectoryError):
        return []


def _write_all(file: int, body: bytes | bytearray | memoryview) -> None:
    """Write all of ``body`` to a file descriptor, in as many system calls as that takes."""
    unwritten = memoryview(body).cast("B")
    while unwritten:
        count = os.write(file, unwritten[:_MAX_TRANSFER_BYTES])
        unwritten = unwritten[count:]


def _read_into(source: io.RawIOBase, buffer: memoryview) -> int:
    """Read from ``source`` until ``buffer`` is full or the file ends. Return the number of bytes read."""
    position = 0
    while position < len(buffer):
        count = source.readinto(buffer[position : position + _MAX_TRANSFER_BYTES])
        if not count:
            break
        position += count
    return position


def _retry_while_in_use(call: Callable[[], T]) -> T:
    """Return ``call()``. On Windows, repeat it for a moment while another process has the file open."""
    for pause in _FILE_IN_USE_PAUSES if sys.platform == "win32" else ():
        with suppress(PermissionError):
            return call()
        time.sleep(pause)
    return call()


def _replace(temporary: Path, path: Path) -> bool:
    """Rename ``temporary`` to ``path``, replacing any file there. Always returns True."""
    _retry_while_in_use(lambda: os.replace(temporary, path))
    return True


def _link_exclusively(temporary: Path, path: Path) -> bool:
    """Give the file ``temporary`` the name ``path``, atomically. Return False if that name exists already.

    Uses a hard link, or an exclusive rename on a file system without hard links.
    """
    try:
        os.link(temporary, path)
    except OSError as error:
        if os.stat(temporary).st_nlink == 2:
            return True  # the link was created, and a file server's response was lost
        if error.errno in _NO_HARD_LINK_ERRNOS:
            return _rename_exclusively(temporary, path)
        if error.errno != errno.EEXIST:
            raise
        return False
    return True


def _rename_exclusively(temporary: Path, path: Path) -> bool:
    """Rename ``temporary`` to ``path`` with Linux's ``renameat2``. Return False if that name exists already.

    This is the fallback for file systems without hard links. Raises :class:`MailboxUnsupported` if it isn't available
    either.
    """
    code = errno.ENOSYS
    if sys.platform == "linux":
        libc = ctypes.CDLL(None, use_errno=True)
        current_directory = -100  # AT_FDCWD
        no_replace = 1  # RENAME_NOREPLACE
        status = libc.renameat2(
            current_directory, os.fsencode(temporary), current_directory, os.fsencode(path), no_replace
        )
        if status == 0:
            return True
        code = ctypes.get_errno()
    if code == errno.EEXIST:
        return False
    if code not in _NO_HARD_LINK_ERRNOS:
        raise OSError(code, os.strerror(code), str(path))
    raise MailboxUnsupported(
        f"The file system of {path.parent} supports neither hard links nor exclusive renames.",
        "Use a directory on another file system, or an object store.",
    )


def _flush_all(paths: Sequence[Path]) -> None:
    """Flush files and folders to disk. Errors are ignored, because others may have read the object."""
    for path in paths:
        with suppress(OSError):  # it may be gone, and Windows can't open a folder
            file = os.open(path, _READ_FLAGS & ~getattr(os, "O_NOFOLLOW", 0))
            try:
                os.fsync(file)
            finally:
                os.close(file)


def _to_mailbox_error(error: OSError, root: Path) -> MailboxError:
    """Translate an error of the file system into :class:`MailboxDenied` or :class:`MailboxUnavailable`.

    A missing permission or an unusable path is a refusal. Everything else, also a full disk or a missing mount, counts
    as temporary.
    """
    reason = f"{os.strerror(error.errno) if error.errno else error} ({error.filename or root})"
    if error.errno in _DENIED_ERRNOS and getattr(error, "winerror", None) not in _FILE_IN_USE:
        return MailboxDenied(
            f"The directory {root} refuses access: {reason}.", "Check owner, permissions and mount options."
        )
    if not root.is_dir():
        return MailboxUnavailable(  # for example while a network file system is mounted again
            f"The directory {root} is missing: {reason}.", "Check that its file system is mounted."
        )
    if error.errno in (errno.ENOSPC, errno.EDQUOT):
        return MailboxUnavailable(
            f"The directory {root} is full: {reason}.", "Free some space; the run continues then."
        )
    return MailboxUnavailable(f"The directory {root} can't be used right now: {reason}.")
