"""A folder of a mailbox, as a mailbox of its own."""

from collections.abc import AsyncIterator

from gradientmail_core.mailbox.base import (
    Body,
    CreateOutcome,
    Entry,
    Mailbox,
    SupportsNotices,
    check_key,
    find_web_address,
)


class NestedMailbox:
    """Presents a folder of the mailbox ``outer`` as a mailbox of its own. Closing it closes ``outer``."""

    def __init__(self, outer: Mailbox, folder: str) -> None:
        self.outer = outer
        self._prefix = f"{check_key(folder)}/"

    @property
    def url(self) -> str:
        address, mark, query = self.outer.url.partition("?")
        return f"{address.rstrip('/')}/{self._prefix.rstrip('/')}{mark}{query}"

    @property
    def web_address(self) -> str | None:
        """The folder's address for requests without keys; None if it isn't in a bucket."""
        address = find_web_address(self.outer)
        return address and address + self._prefix

    async def get(self, key: str, *, limit: int | None = None) -> bytes | None:
        """Return the bytes of an object in the folder, or None if it was not found."""
        return await self.outer.get(self._prefix + key, limit=limit)

    async def put(self, key: str, body: Body) -> None:
        """Write an object into the folder."""
        await self.outer.put(self._prefix + key, body)

    async def create(self, key: str, body: Body) -> CreateOutcome:
        """Write an object into the folder, unless its key exists there."""
        return await self.outer.create(self._prefix + key, body)

    async def list(self, prefix: str, *, after: str = "") -> AsyncIterator[Entry]:
        """Yield the folder's objects whose key starts with ``prefix`` and is greater than ``after``.

        All keys are relative to the folder.
        """
        outer_after = self._prefix + after if after else ""
        async for entry in self.outer.list(self._prefix + prefix, after=outer_after):
            yield Entry(entry.key.removeprefix(self._prefix), entry.size, entry.modified)

    async def delete(self, key: str) -> None:
        await self.outer.delete(self._prefix + key)

    async def wait_for(self, key: str) -> bool:
        """Return True as soon as the object seems to be in the folder, or False if the outer mailbox can't tell."""
        return isinstance(self.outer, SupportsNotices) and await self.outer.wait_for(self._prefix + key)

    async def close(self) -> None:
        await self.outer.close()
