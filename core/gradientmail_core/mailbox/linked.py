"""A mailbox in a directory of another machine. ``directory_server.py`` answers its requests there."""

import asyncio
import json
import time
from collections.abc import AsyncIterator
from concurrent.futures import Future
from contextlib import suppress

from gradientmail_core.errors import MailboxDenied, MailboxError, MailboxUnavailable
from gradientmail_core.mailbox.base import Body, CreateOutcome, Entry, MailboxGone, as_bytes
from gradientmail_core.mailbox.daemon_threads import DaemonThreadPool
from gradientmail_core.mailbox.request_checks import check_key, check_prefix, check_size, is_valid_key
from gradientmail_core.mailbox.routes import Route
from gradientmail_core.mailbox.store_info import StoreInfo, UnfinishedWrites
from gradientmail_core.ssh.link import Link, Message
from gradientmail_core.utils.clock import consume_exception


class LinkedMailbox:
    """A mailbox in a directory of another machine, which ``route`` connects to through ssh or a relay.

    If the connection is lost, open requests fail, and the next request connects again.
    """

    def __init__(self, route: Route) -> None:
        self._route = route
        self._connector = DaemonThreadPool(1, "gradientmail-connect")
        self._connection_attempt: Future[Link] | None = None
        self._closed = False

    def __repr__(self) -> str:
        return f"LinkedMailbox({self.url!r})"

    @property
    def url(self) -> str:
        """The mailbox's ``ssh://`` or ``relay://`` address."""
        return self._route.url

    async def get(self, key: str, *, limit: int | None = None) -> bytes | None:
        """Download an object from the remote directory. Return None if it was not found."""
        reply = await self._request("get", key=check_key(key), limit=limit)
        check_size(key, len(reply.body), limit)
        return as_bytes(memoryview(reply.body)) if reply.head.get("is_found") else None

    async def put(self, key: str, body: Body) -> None:
        """Upload an object to the remote directory, replacing any old one."""
        await self._request("put", body, key=check_key(key))

    async def create(self, key: str, body: Body) -> CreateOutcome:
        """Upload an object to the remote directory, unless its key exists there."""
        reply = await self._request("create", body, key=check_key(key))
        return CreateOutcome.CREATED if reply.head.get("is_created") else CreateOutcome.TAKEN

    async def list(self, prefix: str, *, after: str = "") -> AsyncIterator[Entry]:
        """Yield the remote objects whose key starts with ``prefix`` and is greater than ``after``."""
        reply = await self._request("list", prefix=check_prefix(prefix), after=after)
        try:
            rows = json.loads(bytes(reply.body))
            entries = [Entry(key, int(size), float(modified)) for key, size, modified in rows if is_valid_key(key)]
        except (ValueError, TypeError, AttributeError) as error:
            raise MailboxUnavailable(f"{self.url} sent a malformed listing.") from error
        for entry in entries:
            yield entry

    async def delete(self, key: str) -> None:
        """Delete an object from the remote directory, if it exists."""
        await self._request("delete", key=check_key(key))

    async def wait_for(self, key: str) -> bool:
        """Return True as soon as the remote machine reports the object, or False if it can't tell or be reached."""
        if self._route.link is not None:  # a notice isn't worth a login
            with suppress(MailboxError):
                return bool((await self._request("wait_for", key=check_key(key))).head.get("is_found"))
        return False

    async def close(self) -> None:
        """Close the connection. Later requests raise :class:`MailboxGone`."""
        self._closed = True
        self._route.close()
        self._connector.close()

    async def find_unfinished_writes(self, older_than: float, *, remove: bool) -> UnfinishedWrites:
        """Count the temporary files that crashed writers have left in the remote directory, and their bytes.

        Args:
            older_than: Count only files that were last written more than this many seconds ago.
            remove: Also delete them.
        """
        reply = await self._request("find_unfinished_writes", older_than=older_than, remove=remove)
        return UnfinishedWrites(*reply.head["found"])

    async def read_store_info(self) -> StoreInfo:
        """Measure how far the remote clock is from this machine's. It stays unknown to a user who may only read."""
        offset = None
        with suppress(MailboxDenied, MailboxUnavailable):
            offset = float((await self._request("read_time")).head["time"]) - time.time()
        return StoreInfo(offset, versioned=False, expiration_rules=(), object_lock=False, uploads_expire=True)

    async def _request(self, operation: str, body: Body = b"", **arguments: object) -> Message:
        """Send one request to the directory's server, connecting first if necessary, and return the reply."""
        if self._closed:
            raise MailboxGone(f"The mailbox {self.url} is closed.")
        link = self._route.link or await self._connect()
        content = memoryview(body).cast("B") if memoryview(body).nbytes else b""
        head = {"do": operation, **self._route.address_fields, **arguments}
        return await asyncio.wrap_future(link.call(Message(head, content)))

    async def _connect(self) -> Link:
        """Connect on a background thread, and return the link.

        Simultaneous requests share one attempt, which continues even if they are cancelled.
        """
        if self._connection_attempt is None or self._connection_attempt.done():
            self._connection_attempt = self._connector.submit(self._route.connect)
        attempt = asyncio.wrap_future(self._connection_attempt)
        attempt.add_done_callback(consume_exception)
        return await asyncio.shield(attempt)
