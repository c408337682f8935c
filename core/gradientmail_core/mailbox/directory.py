"""A mailbox in a directory of this machine; :mod:`~gradientmail_core.mailbox.directory_files` says how it is stored."""

import asyncio
import os
import time
from collections.abc import AsyncIterator, Callable
from typing import TypeVar

from gradientmail_core.mailbox.base import Body, CreateOutcome, Entry, MailboxGone, as_bytes
from gradientmail_core.mailbox.daemon_threads import DaemonThreadPool
from gradientmail_core.mailbox.directory_files import DirectoryFiles
from gradientmail_core.mailbox.store_info import StoreInfo, UnfinishedWrites
from gradientmail_core.utils import large_arrays

T = TypeVar("T")

CLOSE_SECONDS = 5.0
_THREADS = 4


class DirectoryMailbox:
    """Objects as files below ``path``. The directory is created if it is missing.

    With ``must_exist``, nothing is created, and permission to read is enough. Raises :class:`ConfigurationError` if
    ``path`` isn't a directory, and :class:`MailboxDenied` without permission.
    """

    def __init__(self, path: str | os.PathLike[str], *, must_exist: bool = False) -> None:
        self._threads = DaemonThreadPool(_THREADS, "gradientmail-directory")
        self._flusher = DaemonThreadPool(1, "gradientmail-flush")
        self._files = DirectoryFiles(path, must_exist, self._flusher)
        self._closed = False

    def __repr__(self) -> str:
        return f"DirectoryMailbox({str(self._files.root)!r})"

    @property
    def url(self) -> str:
        """The directory as a URL, ``file:///path``."""
        return self._files.root.as_uri()

    async def get(self, key: str, *, limit: int | None = None) -> bytes | None:
        """Return an object's bytes, or None if it is missing. Raises :class:`PayloadTooLarge` above ``limit``."""
        return await self._run(lambda: self._read(key, limit))

    async def put(self, key: str, body: Body) -> None:
        """Write an object's file atomically, replacing any old one."""
        await self._run(lambda: self._files.put(key, body))

    async def create(self, key: str, body: Body) -> CreateOutcome:
        """Write an object's file unless it exists, atomically among all processes and machines.

        Raises :class:`MailboxUnsupported` if the file system has no exclusive create.
        """
        is_created = await self._run(lambda: self._files.create(key, body))
        return CreateOutcome.CREATED if is_created else CreateOutcome.TAKEN

    async def list(self, prefix: str, *, after: str = "") -> AsyncIterator[Entry]:
        """Yield the objects whose key starts with ``prefix`` and is greater than ``after``.

        Reads only the folders that can contain such keys.
        """
        for entry in await self._run(lambda: self._files.list(prefix, after)):
            yield Entry(*entry)

    async def delete(self, key: str) -> None:
        """Delete an object if it exists, and the folders that are empty afterwards."""
        await self._run(lambda: self._files.delete(key), self._flusher)

    async def wait_for(self, key: str) -> bool:
        """Return True as soon as the object's file exists, or False if this can't tell."""
        arrival = self._files.watch(key)
        return arrival is not None and await asyncio.wrap_future(arrival)

    async def close(self) -> None:
        """Wait until everything is written to disk, at most :data:`CLOSE_SECONDS`, and release the threads."""
        if not self._closed:
            self._closed = True
            deadline = time.monotonic() + CLOSE_SECONDS
            for threads in (self._threads, self._flusher):  # the last writes have yet to be flushed
                remaining_seconds = max(deadline - time.monotonic(), 0.0)
                await asyncio.wait([asyncio.wrap_future(threads.close())], timeout=remaining_seconds)

    async def find_unfinished_writes(self, older_than: float, *, remove: bool) -> UnfinishedWrites:
        """Count the temporary files that crashed writers have left, and their bytes.

        Args:
            older_than: Count only files that were last written more than this many seconds ago.
            remove: Also delete them.
        """
        return UnfinishedWrites(*await self._run(lambda: self._files.find_unfinished_writes(older_than, remove)))

    async def read_store_info(self) -> StoreInfo:
        """Measure how far the file server's clock is from this machine's. A directory has no harmful settings."""
        offset = await self._run(lambda: self._files.read_time() - time.time())
        return StoreInfo(offset, versioned=False, expiration_rules=(), object_lock=False, uploads_expire=True)

    async def _run(self, work: Callable[[], T], threads: DaemonThreadPool | None = None) -> T:
        """Run blocking file operations on ``threads`` (default: the worker pool), and return their result.

        Errors of the file system become a :class:`MailboxError`. Raises :class:`MailboxGone` after :meth:`close`.
        """
        if self._closed:
            raise MailboxGone(f"The mailbox {self.url} is closed.")
        return await asyncio.get_running_loop().run_in_executor(
            threads or self._threads, self._files.translate_errors, work
        )

    def _read(self, key: str, limit: int | None) -> bytes | None:
        """Read an object's file, and return None if it is missing. Blocks."""
        buffer = self._files.get(key, limit, lambda size: large_arrays.empty_bytes(size).data)
        return None if buffer is None else as_bytes(buffer)
