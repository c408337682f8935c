"""The interface of every store: five operations on small keys, which are all that nodes share.

The protocol relies on these promises of each implementation:

* An object appears as a whole or not at all. A reader never sees a part of a write in progress.
* Of all processes that ``create`` the same key, at most one succeeds. ``CREATED`` means that this call's bytes are
  stored, ``TAKEN`` that an object existed. If the store leaves that open (a time-out, a reset, a 409), the call raises
  :class:`MailboxUnavailable`. Since client libraries may send a request twice when a connection breaks, ``TAKEN`` can
  also mean this call's own object. :func:`~gradientmail_core.protocol.commit_log.create_once` reads the object back to
  tell the two apart.
* ``put`` may be repeated, because it is used only for keys that determine their content.
* ``list`` may lag behind writes and returns entries in any order. An object missing from a listing, or a ``None`` from
  ``get``, doesn't prove that it doesn't exist.
* Keys consist of segments of ``[A-Za-z0-9._-]`` separated by ``/`` (:func:`check_key`), so they can't leave the prefix.
  Listings leave out objects with other names.
* No key is also the folder of another: ``a`` and ``a/b`` never exist together.

Temporary faults raise :class:`MailboxUnavailable`, refusals :class:`MailboxDenied`.
"""

import enum
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass, field
from typing import Literal, Protocol, TypeAlias, cast, runtime_checkable

from gradientmail_core.errors import MailboxDenied, MailboxUnavailable
from gradientmail_core.mailbox.request_checks import check_key as check_key
from gradientmail_core.mailbox.request_checks import check_prefix as check_prefix
from gradientmail_core.mailbox.request_checks import check_size as check_size
from gradientmail_core.mailbox.request_checks import is_valid_key as is_valid_key

Body: TypeAlias = bytes | bytearray | memoryview

CreateGuarantee: TypeAlias = Literal["atomic", "racy", "none"]
"""What a store guarantees when several processes create the same key.

``atomic``  exactly one create succeeds
``racy``    a later create fails, but several at the same moment may all succeed
``none``    a create may overwrite an existing object, or the store refuses conditional writes

The node that creates a run measures this (:func:`~gradientmail_core.mailbox.probe_store`) and writes it to the
manifest, so that all nodes use the store in the same way (:mod:`gradientmail_core.membership.store_capabilities`).
"""

LARGE_OBJECT_BYTES = 2**23
"""Only payloads and saved states are as large as this."""


class CreateOutcome(enum.Enum):
    """The result of a create that the store has decided."""

    CREATED = "created"
    TAKEN = "taken"


class MailboxGone(MailboxDenied):
    """The mailbox is closed, or its bucket doesn't exist. New credentials wouldn't help."""


class MailboxThrottled(MailboxUnavailable):
    """The store asks for a wait of ``seconds`` before the next request."""

    def __init__(self, cause: str, seconds: float) -> None:
        super().__init__(cause)
        self.seconds = seconds


@dataclass(frozen=True, slots=True)
class Entry:
    """One object of a listing: its key below the mailbox's prefix and its size in bytes.

    ``modified`` is when it was written, in seconds since 1970 by the store's clock, or None if unknown. Nodes of a run
    don't use it: it is for ``gradientmail status`` and ``gradientmail gc``.
    """

    key: str
    size: int
    modified: float | None = field(default=None, compare=False)


Page: TypeAlias = list[Entry]


class Mailbox(Protocol):
    """An object store under one prefix. All methods may be called concurrently on one event loop."""

    @property
    def url(self) -> str:
        """The mailbox's address, without credentials."""
        ...

    async def get(self, key: str, *, limit: int | None = None) -> bytes | None:
        """The object's bytes, or None if it was not found. For large objects see :func:`as_bytes`.

        Raises :class:`PayloadTooLarge`, without reading the object, if it has more than ``limit`` bytes.
        """
        ...

    async def put(self, key: str, body: Body) -> None:
        """Write an object whose key determines its content. Safe to repeat."""
        ...

    async def create(self, key: str, body: Body) -> CreateOutcome:
        """Write a small object if ``key`` doesn't exist, atomically among all processes."""
        ...

    def list(self, prefix: str, *, after: str = "") -> AsyncIterator[Entry]:
        """All objects whose key starts with ``prefix`` and is greater than ``after``, in any order."""
        ...

    async def delete(self, key: str) -> None:
        """Delete an object, if it exists."""
        ...

    async def close(self) -> None:
        """Release connections and threads. Safe to call twice."""
        ...


class MailboxWrapper:
    """Base class of mailboxes that add behavior to an ``inner`` mailbox. By default, every call is passed on."""

    def __init__(self, inner: Mailbox) -> None:
        self._inner = inner

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self._inner!r})"

    @property
    def url(self) -> str:
        return self._inner.url

    @property
    def web_address(self) -> str | None:
        """What :func:`find_web_address` returns for the inner mailbox."""
        return find_web_address(self._inner)

    async def get(self, key: str, *, limit: int | None = None) -> bytes | None:
        """Return an object's bytes from the inner mailbox, or None if it was not found."""
        return await self._inner.get(key, limit=limit)

    async def put(self, key: str, body: Body) -> None:
        await self._inner.put(key, body)

    async def create(self, key: str, body: Body) -> CreateOutcome:
        """Write an object to the inner mailbox, unless its key exists."""
        return await self._inner.create(key, body)

    async def list(self, prefix: str, *, after: str = "") -> AsyncIterator[Entry]:
        """Yield the inner mailbox's objects whose key starts with ``prefix`` and is greater than ``after``."""
        async for entry in self._inner.list(prefix, after=after):
            yield entry

    async def delete(self, key: str) -> None:
        await self._inner.delete(key)

    async def close(self) -> None:
        await self._inner.close()


@runtime_checkable
class SupportsFullListing(Protocol):
    """A mailbox that can return a whole listing at once."""

    async def list_all(self, prefix: str, *, after: str = "") -> Sequence[Entry]:
        """Return all objects whose key starts with ``prefix`` and is greater than ``after``, in any order."""
        ...


@runtime_checkable
class SupportsNotices(Protocol):
    """A mailbox that may be able to tell when an object arrives. That only shortens a wait: readers still poll."""

    async def wait_for(self, key: str) -> bool:
        """Return True as soon as the object seems to exist, or False at any time if this can't tell."""
        ...


def find_web_address(mailbox: Mailbox) -> str | None:
    """Return the HTTP address to which a key is appended to read an object without keys; None if it isn't a bucket."""
    return cast("str | None", getattr(mailbox, "web_address", None))


def as_bytes(buffer: memoryview) -> bytes:
    """Return a buffer from :mod:`~gradientmail_core.utils.large_arrays` as the result of :meth:`Mailbox.get`.

    If the object is large, this is the buffer itself, because it can't become bytes without a copy in other memory. The
    few readers of large objects accept both types.
    """
    return cast(bytes, buffer) if len(buffer) >= LARGE_OBJECT_BYTES else bytes(buffer)


async def list_all(mailbox: Mailbox, prefix: str, *, after: str = "") -> Sequence[Entry]:
    """All objects whose key starts with ``prefix`` and is greater than ``after``, in any order."""
    if isinstance(mailbox, SupportsFullListing):
        return await mailbox.list_all(prefix, after=after)
    return [entry async for entry in mailbox.list(prefix, after=after)]
