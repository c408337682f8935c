"""A mailbox on any object store: keys below a prefix, errors in common terms, and credentials renewed once for all.

Each client library is wrapped in a :class:`Transport`, which moves bytes and raises the library's own errors.
:class:`ObjectMailbox` limits the number of concurrent requests and translates those errors. It drops their text,
because it may quote credentials.
"""

import asyncio
import functools
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Protocol, TypeVar
from urllib.parse import quote

from gradientmail_core.errors import MailboxError
from gradientmail_core.mailbox.base import (
    Body,
    CreateOutcome,
    Entry,
    MailboxGone,
    check_key,
    check_prefix,
    is_valid_key,
)
from gradientmail_core.mailbox.objectstore.retryable_errors import (
    ErrorKind,
    ErrorResponse,
    classify_error,
    may_need_credentials,
    to_mailbox_error,
)
from gradientmail_core.mailbox.objectstore.s3_credentials import CredentialSource
from gradientmail_core.mailbox.store_info import StoreInfo, UnfinishedWrites

T = TypeVar("T")

MAX_PARTS = 10_000  # of one multipart upload, on S3 and compatible stores


class Transport(Protocol):
    """The requests of one client library to one bucket, for :class:`ObjectMailbox`.

    Paths are relative to the bucket, so they include the mailbox's prefix. Methods raise the library's own errors,
    which :meth:`parse_error` translates.
    """

    async def get(self, path: str, limit: int | None) -> bytes:
        """Download an object. Raises :class:`PayloadTooLarge` before reading more than ``limit`` bytes."""
        ...

    async def put(self, path: str, body: Body) -> None:
        """Write the object, in parallel parts if it is large."""
        ...

    async def create(self, path: str, body: Body) -> None:
        """Write the object in a single request that fails if it exists."""
        ...

    def list(self, prefix: str, after: str) -> AsyncIterator[Sequence[Entry]]:
        """Yield pages of the objects whose path starts with ``prefix`` and is greater than ``after``.

        The pages may include other objects too, which the caller filters out.
        """
        ...

    async def delete(self, path: str) -> None: ...

    async def find_unfinished_uploads(self, prefix: str, older_than: float, remove: bool) -> UnfinishedWrites:
        """Count the unfinished uploads below ``prefix`` that began at least ``older_than`` seconds ago.

        With ``remove``, also abort them.
        """
        ...

    async def read_store_info(self) -> StoreInfo:
        """Ask the store for its clock and settings. Unknown ones are None."""
        ...

    async def close(self) -> None:
        """Release connections."""
        ...

    def parse_error(self, error: Exception) -> ErrorResponse | None:
        """Return the HTTP status and code behind an error of the library; None if it isn't a failed request."""
        ...


class ObjectMailbox:
    """A mailbox below a prefix of a bucket, on any object store.

    It limits concurrent requests, turns the client library's errors into :class:`MailboxError`, and renews credentials
    that the store refuses. Temporary faults are left to :class:`RetryingMailbox`.

    Args:
        transport: Sends the requests with one client library.
        url: The mailbox's address, without credentials.
        prefix: The mailbox's folder in the bucket. May be empty.
        max_concurrency: The most requests at the same time.
        credentials: Supplies and renews the credentials. None if the client library finds its own.
        reopen: Makes a new transport after a refusal, because such a library reads its credentials only once.
        bucket_address: The HTTP address at which anybody could read the bucket, if it were public.
    """

    def __init__(
        self,
        transport: Transport,
        url: str,
        prefix: str,
        *,
        max_concurrency: int,
        credentials: CredentialSource | None = None,
        reopen: Callable[[], Transport] | None = None,
        bucket_address: str | None = None,
    ) -> None:
        self._transport = transport
        self._url = url
        self._root = f"{prefix}/" if prefix else ""
        self.web_address = bucket_address and f"{bucket_address}/{quote(self._root)}"
        self._slots = asyncio.Semaphore(max_concurrency)
        self._credentials = credentials
        self._reopen = reopen
        self._reopenings = 0
        self._reopening = asyncio.Lock()
        self._closed = False

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self._url!r})"

    @property
    def url(self) -> str:
        """The store's address, without credentials."""
        return self._url

    async def get(self, key: str, *, limit: int | None = None) -> bytes | None:
        """Download an object, or return None if it is missing. Raises :class:`PayloadTooLarge` above ``limit``."""
        path = self._root + check_key(key)
        body = await self._request_expecting(f"GET {key}", ErrorKind.MISSING, lambda: self._transport.get(path, limit))
        return None if isinstance(body, ErrorKind) else body

    async def put(self, key: str, body: Body) -> None:
        """Upload an object, replacing any old one."""
        path = self._root + check_key(key)
        await self._request(f"PUT {key}", lambda: self._transport.put(path, body))

    async def create(self, key: str, body: Body) -> CreateOutcome:
        """Upload a small object with a conditional write. Return ``TAKEN`` if its key exists."""
        path = self._root + check_key(key)
        result = await self._request_expecting(
            f"PUT {key}", ErrorKind.TAKEN, lambda: self._transport.create(path, body)
        )
        return CreateOutcome.CREATED if result is None else CreateOutcome.TAKEN

    async def list(self, prefix: str, *, after: str = "") -> AsyncIterator[Entry]:
        """Yield the objects whose key starts with ``prefix`` and is greater than ``after``.

        Objects whose names aren't valid keys are left out.
        """
        path_prefix = self._root + check_prefix(prefix)
        after_path = self._root + after if after else ""
        async for page in self._list_pages(path_prefix, after_path):
            for entry in page:
                key = entry.key.removeprefix(self._root)
                if entry.key.startswith(path_prefix) and is_valid_key(key) and key > after:
                    yield Entry(key, entry.size, entry.modified)

    async def delete(self, key: str) -> None:
        path = self._root + check_key(key)
        await self._request_expecting(f"DELETE {key}", ErrorKind.MISSING, lambda: self._transport.delete(path))

    async def find_unfinished_writes(self, older_than: float, *, remove: bool) -> UnfinishedWrites:
        """Count the multipart uploads that were never finished, at most a thousand per call, and their bytes.

        Args:
            older_than: Count only uploads that began at least this many seconds ago.
            remove: Also abort them.

        Raises:
            MailboxUnsupported: If the store can't list them.
        """
        return await self._request(
            "LIST uploads", lambda: self._transport.find_unfinished_uploads(self._root, older_than, remove)
        )

    async def read_store_info(self) -> StoreInfo:
        """Ask the store for its clock and the bucket's settings. Unknown ones are None."""
        return await self._request("GET settings", self._transport.read_store_info)

    async def close(self) -> None:
        """Release connections. Safe to call twice."""
        if not self._closed:
            self._closed = True
            await self._transport.close()

    async def _list_pages(self, prefix: str, after: str) -> AsyncIterator[Sequence[Entry]]:
        """Yield the pages of a listing. If credentials are renewed on the way, the listing starts again, once."""
        pages = self._transport.list(prefix, after)
        generation = await self._credential_generation()
        may_renew = True
        while True:
            page = await self._send(functools.partial(_next_page, pages))
            if page is None:
                return
            if not isinstance(page, ErrorResponse):
                yield page
            elif may_renew and await self._renew_credentials(generation, page):
                pages = self._transport.list(prefix, after)
                may_renew = False
            else:
                raise to_mailbox_error(page, f"LIST {prefix} at {self._url}")

    async def _request(self, description: str, work: Callable[[], Awaitable[T]]) -> T:
        """Send the request ``work``, and return its result.

        An error response raises a :class:`MailboxError` that quotes ``description``, such as ``PUT key``.
        """
        result = await self._send_with_renewal(work)
        if isinstance(result, ErrorResponse):
            raise to_mailbox_error(result, f"{description} at {self._url}")
        return result

    async def _request_expecting(
        self, description: str, expected: ErrorKind, work: Callable[[], Awaitable[T]]
    ) -> T | ErrorKind:
        """Send the request ``work``, and return its result, or ``expected`` if it fails with that kind of error.

        Any other error response raises a :class:`MailboxError` that quotes ``description``.
        """
        result = await self._send_with_renewal(work)
        if not isinstance(result, ErrorResponse):
            return result
        if classify_error(result) is expected:
            return expected
        raise to_mailbox_error(result, f"{description} at {self._url}")

    async def _send_with_renewal(self, work: Callable[[], Awaitable[T]]) -> T | ErrorResponse:
        """Run ``work``, and once more if the store refuses it and the credentials could be renewed.

        Returns the result, or the store's last error response.
        """
        generation = await self._credential_generation()
        result = await self._send(work)
        if isinstance(result, ErrorResponse) and await self._renew_credentials(generation, result):
            result = await self._send(work)
        return result

    async def _credential_generation(self) -> int:
        """Return the version number of the credentials for the next request. Refreshes them if they expire soon."""
        if self._credentials is None:
            return self._reopenings
        await self._credentials.current()
        return self._credentials.generation

    async def _renew_credentials(self, generation: int, response: ErrorResponse) -> bool:
        """Read the credentials again if they may have caused an error. Return True to repeat the request now.

        Args:
            generation: The version of the credentials that the failed request has used. If another request has renewed
                them since, they aren't read again.
            response: The store's error response.
        """
        if not may_need_credentials(response):
            return False
        if self._credentials is not None:
            return await self._credentials.renew(generation) or classify_error(response) is ErrorKind.EXPIRED
        async with self._reopening:
            if self._reopen is not None and generation == self._reopenings:
                with suppress(Exception):  # the file may be half written, and each library has its own errors for that
                    self._transport = await asyncio.to_thread(self._reopen)
                    self._reopenings += 1
        return generation != self._reopenings

    async def _send(self, work: Callable[[], Awaitable[T]]) -> T | ErrorResponse:
        """Run ``work`` when a slot is free, and return its result or the store's error response."""
        if self._closed:
            raise MailboxGone(f"The mailbox {self._url} is closed.")
        async with self._slots:
            try:
                return await work()
            except MailboxError:
                raise
            except Exception as error:
                response = self._transport.parse_error(error)
                if response is None:
                    raise
                return response


def choose_part_size(size: int, preferred_size: int) -> int:
    """Return the bytes per part for a multipart upload of ``size`` bytes.

    This is ``preferred_size``, or more if the upload would otherwise have more than :data:`MAX_PARTS` parts.
    """
    smallest_size = (size + MAX_PARTS - 1) // MAX_PARTS
    return max(preferred_size, smallest_size)


async def _next_page(pages: AsyncIterator[Sequence[Entry]]) -> Sequence[Entry] | None:
    """Return the next page of a listing, or None at its end."""
    return await anext(pages, None)
