"""A simulated object store: requests take virtual time and can fail in every way that real stores fail.

If a request or its response is lost, the caller gets :class:`MailboxUnavailable` in both cases and can't know whether
a write took effect.
"""

import asyncio
import random
from collections.abc import AsyncIterator, Callable, Coroutine, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

from gradientmail_core.errors import MailboxUnavailable
from gradientmail_core.mailbox.base import Body, CreateOutcome, Entry, Mailbox, MailboxThrottled, list_all
from gradientmail_core.mailbox.memory import MemoryMailbox
from gradientmail_core.utils.clock import Clock, DeadlineExceeded

MAX_WRITE_DELAY_SECONDS = 15.0
HANG_SECONDS = 10.0
THROTTLED_SECONDS = 1.0  # the pause that a throttled node is asked to make
LARGE_BYTES = 1 << 16  # bodies of at least this size share the bandwidth
PAGE_KEYS = 1000  # entries in one response to a LIST request
STALE_COPIES = (0, 1, 2)  # how often a stale listing may contain an entry
STALE_WEIGHTS = (2, 7, 1)  # how likely each of these counts is
UPLOAD = 0
DOWNLOAD = 1


@dataclass(frozen=True, slots=True)
class NetworkConditions:
    """A node's connection to the store: ``latency`` in seconds, ``bandwidth`` in bytes per second, and faults.

    Each fault is a probability per request.
    """

    latency: float = 0.01
    bandwidth: float = 1e8
    request_lost: float = 0.0  # the request has no effect
    response_lost: float = 0.0  # the request takes effect, but the caller gets an error
    write_delayed: float = 0.0  # the caller gets an error, and the write takes effect seconds later
    listing_stale: float = 0.0  # a listing misses some entries and repeats others
    create_conflict: float = 0.0  # a create fails with status 409, which says nothing about its outcome
    throttled: float = 0.0  # the store asks the node to slow down (status 429 or 503)
    request_hangs: float = 0.0  # the response takes many seconds
    get_misses: float = 0.0  # an existing object isn't found
    ordered: bool = False  # listings are sorted by key, as in most stores
    write_latency: float | None = None  # of a put or a create, if these take longer than other requests

    def without_faults(self) -> "NetworkConditions":
        """Return a copy with the same latencies, bandwidth and order of listings, in which no request fails."""
        return NetworkConditions(self.latency, self.bandwidth, ordered=self.ordered, write_latency=self.write_latency)


@dataclass(slots=True)
class Traffic:
    """Number of requests by kind, and bytes sent and received."""

    gets: int = 0
    puts: int = 0
    lists: int = 0
    deletes: int = 0
    bytes_up: int = 0
    bytes_down: int = 0

    @property
    def requests(self) -> int:
        """Number of requests of all kinds."""
        return self.gets + self.puts + self.lists + self.deletes

    def __add__(self, other: "Traffic") -> "Traffic":
        return Traffic(*(getattr(self, name) + getattr(other, name) for name in self.__slots__))

    def __sub__(self, other: "Traffic") -> "Traffic":
        return Traffic(*(getattr(self, name) - getattr(other, name) for name in self.__slots__))


class SharedStore(MemoryMailbox):
    """The in-memory store that all simulated nodes share. It reports writes and deletions to an observer.

    It has no latency and no faults. Each node reaches it through a :class:`SimulatedStore`, which adds both.

    Args:
        on_write: Called with the key and the body of every object that is created or replaced.
        on_delete: Called with a key when a node first decides to delete that object.
    """

    def __init__(
        self,
        name: str = "",
        on_write: Callable[[str, bytes], None] = lambda key, body: None,
        on_delete: Callable[[str], None] = lambda key: None,
    ) -> None:
        super().__init__(name)
        self._on_write = on_write
        self._on_delete = on_delete
        self._delete_requested: set[str] = set()
        self._delayed_creates: dict[str, bytes] = {}

    def delay_create(self, key: str, body: bytes) -> None:
        """Hold back the creation of an object until :meth:`complete_create` is called.

        If another create of the same key comes first, the held one takes effect just before it. That is the worst
        moment for it to take effect.
        """
        self._delayed_creates[key] = body

    async def complete_create(self, key: str) -> None:
        """Carry out the create that :meth:`delay_create` holds back for this key, if there is one."""
        if key in self._delayed_creates:
            await self.create(key, self._delayed_creates.pop(key))

    async def put(self, key: str, body: Body) -> None:
        """Store an object, replacing any earlier one, and report it to ``on_write``."""
        await super().put(key, body)
        self._on_write(key, bytes(body))

    async def list_all(self, prefix: str, *, after: str = "") -> Sequence[Entry]:
        """Return all entries whose key starts with ``prefix`` and sorts after ``after``."""
        return self._list_entries(prefix, after)

    async def create(self, key: str, body: Body) -> CreateOutcome:
        """Store an object unless its key is taken, and report a new object to ``on_write``.

        A delayed create of the same key takes effect first, and so wins.
        """
        await self.complete_create(key)
        outcome = await super().create(key, body)
        if outcome is CreateOutcome.CREATED:
            self._on_write(key, bytes(body))
        return outcome

    def request_delete(self, key: str) -> None:
        """Report to ``on_delete`` that a node has decided to delete an object, once per key. Nothing is deleted."""
        if key not in self._delete_requested:
            self._delete_requested.add(key)
            self._on_delete(key)


class SharedLink:
    """One direction of a connection. Its running transfers share the bandwidth equally, as TCP connections do."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._running = 0
        self._changed = asyncio.Event()

    async def transfer(self, seconds: float) -> None:
        """Wait until a transfer has finished. It takes longer while other transfers share the link.

        Args:
            seconds: How long the transfer would take if it had the link to itself.
        """
        self._add_transfers(1)
        try:
            while True:
                # Wait at the current share of the bandwidth, and start over whenever a transfer begins or ends.
                started_at = self._clock.now()
                sharing = self._running
                try:
                    await self._clock.within(seconds * sharing, self._changed.wait())
                except DeadlineExceeded:
                    return
                seconds -= (self._clock.now() - started_at) / sharing
        finally:
            self._add_transfers(-1)

    def _add_transfers(self, change: int) -> None:
        """Add ``change`` to the number of running transfers, and wake them so that they adjust their speed."""
        self._running += change
        self._changed.set()
        self._changed = asyncio.Event()


class SimulatedStore:
    """One node's connection to the shared store: a mailbox that adds latency, limited bandwidth and faults.

    Args:
        inner: The store that holds the objects.
        seed: Decides the latencies, and which requests fail.
        simulated_size: Returns the number of bytes that an object counts for, given its key and body. It lets a tiny
            model cause the traffic of a real one.

    Attributes:
        is_online: Set it to False to simulate an outage.
        traffic: The requests and bytes so far.
        on_next_commit: Called once, while the node's next commit record is on its way to the store. The record then
            arrives late, which simulates a crash during a commit.
    """

    def __init__(
        self,
        inner: Mailbox,
        clock: Clock,
        seed: int,
        network: NetworkConditions | None = None,
        simulated_size: Callable[[str, Body], int] = lambda key, body: len(body),
    ) -> None:
        self._inner = inner
        self._simulated_size = simulated_size
        self._clock = clock
        self._random = random.Random(seed)
        self.network = network or NetworkConditions()
        self.is_online = True
        self.traffic = Traffic()
        self.on_next_commit: Callable[[], None] | None = None
        self._links = SharedLink(clock), SharedLink(clock)
        self._delayed_writes: set[asyncio.Task[None]] = set()

    @property
    def url(self) -> str:
        """The shared store's URL."""
        return self._inner.url

    async def get(self, key: str, *, limit: int | None = None) -> bytes | None:
        """Return an object's bytes after a simulated delay, or None if it is missing or a fault hides it."""
        self.traffic.gets += 1
        await self._send_request()
        body = await self._inner.get(key, limit=limit)
        if self.network.get_misses and self._random.random() < self.network.get_misses:
            body = None
        size = self._simulated_size(key, body) if body else 0
        self.traffic.bytes_down += size
        await self._receive_response(size)
        return body

    async def put(self, key: str, body: Body) -> None:
        """Store an object after a simulated delay.

        Raises:
            MailboxUnavailable: If a fault hits the request. The write may still take effect, even seconds later.
        """
        content = bytes(body)
        self.traffic.puts += 1
        size = self._simulated_size(key, content)
        self.traffic.bytes_up += size
        await self._send_write(size)
        if self._random.random() < self.network.write_delayed:
            await self._fail_and_write_later(lambda: self._inner.put(key, content))
        await self._inner.put(key, content)
        await self._receive_response()

    async def create(self, key: str, body: Body) -> CreateOutcome:
        """Store an object unless its key is taken, after a simulated delay, and return which of the two happened.

        Raises:
            MailboxUnavailable: If a fault hits the request. The write may still take effect, even seconds later.
        """
        content = bytes(body)
        self.traffic.puts += 1
        size = self._simulated_size(key, content)
        self.traffic.bytes_up += size
        await self._send_write(size)

        # Each of these three faults ends the request with an exception.
        if self.on_next_commit is not None and key.startswith("commits/") and isinstance(self._inner, SharedStore):
            on_commit = self.on_next_commit
            self.on_next_commit = None
            on_commit()
            self._inner.delay_create(key, content)
            await self._fail_and_write_later(partial(self._inner.complete_create, key))
        if self._random.random() < self.network.write_delayed:
            await self._fail_and_write_later(lambda: self._inner.create(key, content))
        if self.network.create_conflict and self._random.random() < self.network.create_conflict:
            raise MailboxUnavailable("The simulated store answered a create with 409 (conflict).")

        outcome = await self._inner.create(key, content)
        await self._receive_response()
        return outcome

    async def list(self, prefix: str, *, after: str = "") -> AsyncIterator[Entry]:
        """Yield the entries below ``prefix`` one by one, with the delay and the faults of :meth:`list_all`."""
        for entry in await self.list_all(prefix, after=after):
            yield entry

    async def list_all(self, prefix: str, *, after: str = "") -> Sequence[Entry]:
        """Return the entries whose key starts with ``prefix`` and sorts after ``after``, after a simulated delay.

        A stale listing misses some entries and repeats others. The entries are shuffled unless the network is
        ``ordered``.
        """
        self.traffic.lists += 1
        await self._send_request()
        entries = await list_all(self._inner, prefix, after=after)
        self.traffic.lists += max(len(entries) - 1, 0) // PAGE_KEYS  # one more request for each further page
        if self._random.random() < self.network.listing_stale:
            entries = [entry for entry in entries for _ in range(self._random.choices(STALE_COPIES, STALE_WEIGHTS)[0])]
        if not self.network.ordered:
            entries = list(entries)
            self._random.shuffle(entries)
        await self._receive_response()
        return entries

    async def delete(self, key: str) -> None:
        """Delete an object after a simulated delay. The shared store hears of it even if the request fails."""
        self.traffic.deletes += 1
        if isinstance(self._inner, SharedStore):
            self._inner.request_delete(key)
        await self._send_request()
        await self._inner.delete(key)
        await self._receive_response()

    async def close(self) -> None:
        """Do nothing, because a simulated connection has nothing to release."""

    async def _fail_and_write_later(self, write: Callable[[], Coroutine[Any, Any, object]]) -> None:
        """Schedule ``write`` for later, and raise :class:`MailboxUnavailable` as if the connection had failed.

        The write takes effect even if the caller has crashed meanwhile.
        """

        async def complete() -> None:
            await asyncio.sleep(self._random.uniform(0.1, MAX_WRITE_DELAY_SECONDS))
            await write()

        task = asyncio.ensure_future(complete())
        self._delayed_writes.add(task)
        task.add_done_callback(self._delayed_writes.discard)
        raise MailboxUnavailable("The simulated store did not confirm a write.")

    async def _send_write(self, size: int) -> None:
        """Simulate sending a write of ``size`` bytes: like any request, plus the extra latency of writes."""
        await self._send_request(size)
        extra_seconds = (self.network.write_latency or 0.0) - self.network.latency
        if extra_seconds > 0:
            await self._clock.sleep(extra_seconds)  # the store makes the object durable before any node can read it

    async def _send_request(self, size: int = 0) -> None:
        """Wait while a request of ``size`` bytes travels to the store, where it may hang for some seconds.

        Raises:
            MailboxUnavailable: If the node is offline or the request is lost.
            MailboxThrottled: If the store asks the node to slow down.
        """
        network = self.network
        await self._transfer(size, UPLOAD)
        chance = self._random.random()
        if not self.is_online or chance < network.request_lost:
            raise MailboxUnavailable("The simulated store did not receive the request.")
        if chance > 1.0 - network.throttled:
            raise MailboxThrottled("The simulated store asks to slow down.", THROTTLED_SECONDS)
        if network.request_hangs and self._random.random() < network.request_hangs:
            await self._clock.sleep(HANG_SECONDS)

    async def _receive_response(self, size: int = 0) -> None:
        """Wait while a response of ``size`` bytes travels back to the node.

        Raises:
            MailboxUnavailable: If the node is offline or the response is lost.
        """
        network = self.network  # the conditions may be replaced during the transfer
        await self._transfer(size, DOWNLOAD)
        if not self.is_online or self._random.random() < network.response_lost:
            raise MailboxUnavailable("The response of the simulated store was lost.")

    async def _transfer(self, size: int, direction: int) -> None:
        """Wait for the transfer of ``size`` bytes, plus a random delay of half the latency on average.

        Large bodies in the same ``direction`` (``UPLOAD`` or ``DOWNLOAD``) slow each other down; small ones don't.
        """
        seconds = size / self.network.bandwidth
        is_large = size >= LARGE_BYTES
        if is_large:
            await self._links[direction].transfer(seconds)
        await self._clock.sleep(self._random.expovariate(2 / self.network.latency) + (0.0 if is_large else seconds))
