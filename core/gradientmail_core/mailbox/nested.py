"""A mailbox inside another one."""

from collections.abc import AsyncIterator

from gradientmail_core.mailbox.base import Body, CreateOutcome, Entry, Mailbox, check_key


class NestedMailbox:
    """The objects of ``outer`` whose keys start with ``folder`` and a slash. Closing it closes ``outer``."""

    def __init__(self, outer: Mailbox, folder: str) -> None:
        self.outer = outer
        self._prefix = f"{check_key(folder)}/"

    @property
    def url(self) -> str:
        """The address of the folder."""
        address, mark, query = self.outer.url.partition("?")
        return f"{address.rstrip('/')}/{self._prefix.rstrip('/')}{mark}{query}"

    async def get(self, key: str, *, limit: int | None = None) -> bytes | None:
        """See :meth:`Mailbox.get`."""
        return await self.outer.get(self._prefix + key, limit=limit)

    async def put(self, key: str, body: Body) -> None:
        """See :meth:`Mailbox.put`."""
        await self.outer.put(self._prefix + key, body)

    async def create(self, key: str, body: Body) -> CreateOutcome:
        """See :meth:`Mailbox.create`."""
        return await self.outer.create(self._prefix + key, body)

    async def list(self, prefix: str, *, after: str = "") -> AsyncIterator[Entry]:
        """See :meth:`Mailbox.list`."""
        start = self._prefix + after if after else ""
        async for entry in self.outer.list(self._prefix + prefix, after=start):
            yield Entry(entry.key.removeprefix(self._prefix), entry.size, entry.modified)

    async def delete(self, key: str) -> None:
        """See :meth:`Mailbox.delete`."""
        await self.outer.delete(self._prefix + key)

    async def close(self) -> None:
        """See :meth:`Mailbox.close`."""
        await self.outer.close()
