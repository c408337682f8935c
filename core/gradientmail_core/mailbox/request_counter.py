"""Counts a mailbox's requests and bytes, and estimates their price."""

from collections.abc import AsyncIterator
from dataclasses import dataclass, replace
from typing import Literal, TypeAlias

from gradientmail_core.mailbox.base import Body, CreateOutcome, Entry, Mailbox, MailboxWrapper, SupportsNotices
from gradientmail_core.mailbox.prices import S3

CounterName: TypeAlias = Literal["gets", "puts", "creates", "lists", "deletes", "bytes_up", "bytes_down"]

LIST_PAGE_SIZE = 1000  # entries of one LIST request on S3, GCS and Azure


@dataclass(frozen=True, slots=True)
class Usage:
    """Number of requests by kind, and bytes of the objects sent and received."""

    gets: int = 0
    puts: int = 0
    creates: int = 0
    lists: int = 0
    deletes: int = 0
    bytes_up: int = 0
    bytes_down: int = 0

    @property
    def requests(self) -> int:
        """Number of requests of all kinds."""
        return self.gets + self.puts + self.creates + self.lists + self.deletes

    @property
    def dollars(self) -> float:
        """Price of the requests on Amazon S3, without traffic and storage."""
        return S3.cost(self.puts + self.creates + self.lists, self.gets, 0)

    def since(self, earlier: "Usage") -> "Usage":
        """Return the requests and bytes that were added since the ``earlier`` reading."""
        return Usage(*(getattr(self, name) - getattr(earlier, name) for name in Usage.__slots__))


class MeteredMailbox(MailboxWrapper):
    """Counts the requests to ``inner`` as they are sent, because stores also charge for failed ones."""

    def __init__(self, inner: Mailbox) -> None:
        super().__init__(inner)
        self._usage = Usage()
        self.transferred_bytes = 0
        """Bytes of the uploads and downloads that have succeeded."""

    @property
    def usage(self) -> Usage:
        """The requests and bytes counted so far."""
        return self._usage

    async def get(self, key: str, *, limit: int | None = None) -> bytes | None:
        """Read an object from the inner mailbox, and count the request and the bytes received."""
        self._count("gets")
        body = await self._inner.get(key, limit=limit)
        self._count("bytes_down", len(body or b""))
        self.transferred_bytes += len(body or b"")
        return body

    async def put(self, key: str, body: Body) -> None:
        """Count the request and its bytes, and write the object to the inner mailbox."""
        self._count("puts")
        self._count("bytes_up", memoryview(body).nbytes)
        await self._inner.put(key, body)
        self.transferred_bytes += memoryview(body).nbytes

    async def create(self, key: str, body: Body) -> CreateOutcome:
        """Count the request and its bytes, and create the object in the inner mailbox unless it exists."""
        self._count("creates")
        self._count("bytes_up", memoryview(body).nbytes)
        return await self._inner.create(key, body)

    async def list(self, prefix: str, *, after: str = "") -> AsyncIterator[Entry]:
        """Yield the inner mailbox's listing, and count one request per page of :data:`LIST_PAGE_SIZE` entries."""
        self._count("lists")
        entry_count = 0
        async for entry in self._inner.list(prefix, after=after):
            entry_count += 1
            starts_next_page = entry_count > LIST_PAGE_SIZE and entry_count % LIST_PAGE_SIZE == 1
            if starts_next_page:
                self._count("lists")
            yield entry

    async def delete(self, key: str) -> None:
        """Count the request, and delete the object from the inner mailbox."""
        self._count("deletes")
        await self._inner.delete(key)

    async def wait_for(self, key: str) -> bool:
        """Return True as soon as the object seems to exist, or False if the inner mailbox can't tell. It is free."""
        return isinstance(self._inner, SupportsNotices) and await self._inner.wait_for(key)

    def _count(self, name: CounterName, amount: int = 1) -> None:
        self._usage = replace(self._usage, **{name: getattr(self._usage, name) + amount})
