"""Redirects requests to the converted run, if ``gradientmail migrate`` has made one in the mailbox.

The old manifest is never replaced. So the converted run has a folder of its own, and scripts keep their URL.
"""

from collections.abc import AsyncIterator
from typing import Final

from gradientmail_core.mailbox.base import Body, CreateOutcome, Entry, Mailbox, MailboxWrapper, list_all
from gradientmail_core.mailbox.nested import NestedMailbox
from gradientmail_core.mailbox.protected import ProtectedMailbox
from gradientmail_core.migrate.older_manifests import is_tape_manifest
from gradientmail_core.protocol.create_once import bounded_get
from gradientmail_core.protocol.keys import MANIFEST
from gradientmail_core.protocol.records import MAX_MANIFEST_BYTES

CONVERTED_FOLDER: Final = "format-1"


def follow_conversion(mailbox: Mailbox) -> Mailbox:
    """Wrap ``mailbox`` so that its requests go to the run that ``gradientmail migrate`` has made, if there is one.

    A mailbox with a secret is returned unchanged.
    """
    # Old runs had no secret, and nobody without it may lead nodes elsewhere.
    return mailbox if isinstance(mailbox, ProtectedMailbox) else ConvertedMailbox(mailbox)


async def has_converted_run(mailbox: Mailbox) -> bool:
    """Return True if ``gradientmail migrate`` has finished here, and no new run has replaced the old one."""
    key = f"{CONVERTED_FOLDER}/{MANIFEST}"
    if not any(entry.key == key for entry in await list_all(mailbox, key)):
        return False
    manifest = await bounded_get(mailbox, MANIFEST, MAX_MANIFEST_BYTES)
    return manifest is None or is_tape_manifest(manifest)


class ConvertedMailbox(MailboxWrapper):
    """Redirects all requests to the folder of a migrated run if there is one, and otherwise passes them on.

    It decides once, before its first request, which costs one listing.
    """

    def __init__(self, outer: Mailbox) -> None:
        super().__init__(outer)
        self._chosen: Mailbox | None = None

    async def get(self, key: str, *, limit: int | None = None) -> bytes | None:
        """Read an object from the migrated run's folder if there is one, and else from the mailbox itself."""
        return await (await self._choose()).get(key, limit=limit)

    async def put(self, key: str, body: Body) -> None:
        """Write an object to the migrated run's folder if there is one, and else to the mailbox itself."""
        await (await self._choose()).put(key, body)

    async def create(self, key: str, body: Body) -> CreateOutcome:
        """Create an object in the migrated run's folder if there is one, and else in the mailbox itself."""
        return await (await self._choose()).create(key, body)

    async def list(self, prefix: str, *, after: str = "") -> AsyncIterator[Entry]:
        """List objects in the migrated run's folder if there is one, and else in the mailbox itself."""
        async for entry in (await self._choose()).list(prefix, after=after):
            yield entry

    async def delete(self, key: str) -> None:
        """Delete an object from the migrated run's folder if there is one, and else from the mailbox itself."""
        await (await self._choose()).delete(key)

    async def _choose(self) -> Mailbox:
        """Return the migrated run's folder if there is one, and else the inner mailbox. The first answer is kept."""
        is_converted = self._chosen is None and await has_converted_run(self._inner)
        if self._chosen is None:  # another request may have chosen meanwhile
            self._chosen = NestedMailbox(self._inner, CONVERTED_FOLDER) if is_converted else self._inner
        return self._chosen
