"""A mailbox with random faults of store and network, for tests.

The faults depend only on the seed and the order of calls, so a failing test can be repeated. They stay within the
promises of :mod:`gradientmail_core.mailbox.base`: a read that breaks off raises an error, and never returns a part of
an object.
"""

import asyncio
import random
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass
from typing import Literal, TypeAlias, TypeVar

from gradientmail_core.errors import MailboxUnavailable
from gradientmail_core.mailbox.base import Body, CreateOutcome, Entry, Mailbox, MailboxWrapper
from gradientmail_core.utils.clock import Clock, consume_exception

T = TypeVar("T")

Fault: TypeAlias = Literal[
    "unavailable", "time_out", "undecided", "lost_answer", "late_write", "broken_read", "missing_read", "slow"
]

_COMMON_FAULTS: tuple[Fault, ...] = ("unavailable", "time_out", "slow")
_WRITE_FAULTS: tuple[Fault, ...] = (*_COMMON_FAULTS, "lost_answer", "late_write")
_CREATE_FAULTS: tuple[Fault, ...] = (*_WRITE_FAULTS, "undecided")
_READ_FAULTS: tuple[Fault, ...] = (*_COMMON_FAULTS, "broken_read", "missing_read")
_LIST_FAULTS: tuple[Fault, ...] = (*_COMMON_FAULTS, "broken_read")


@dataclass(frozen=True, slots=True)
class Faults:
    """Probability of each fault per call, from 0 to 1, and times in seconds.

    ``unavailable``  the call fails at once and does nothing (503, connection reset)
    ``time_out``     the call fails after ``time_out_seconds`` and does nothing
    ``undecided``    a create fails with 409 and writes nothing
    ``lost_answer``  a write succeeds, but the caller gets an error
    ``late_write``   the caller gets an error, and the write happens up to ``late_write_seconds`` later, as after a
                     frozen process or a slow proxy
    ``broken_read``  a body or listing ends early, which raises an error
    ``missing_read`` an existing object is not found
    ``slow``         the call takes up to ``slow_seconds`` longer
    ``repeated``     an entry of a listing appears twice
    ``unlisted``     an entry of a listing is missing
    ``outages``      periods (start, end) of the clock in which every call fails
    """

    unavailable: float = 0.0
    time_out: float = 0.0
    undecided: float = 0.0
    lost_answer: float = 0.0
    late_write: float = 0.0
    broken_read: float = 0.0
    missing_read: float = 0.0
    slow: float = 0.0
    repeated: float = 0.0
    unlisted: float = 0.0
    outages: tuple[tuple[float, float], ...] = ()
    time_out_seconds: float = 30.0
    late_write_seconds: float = 60.0
    slow_seconds: float = 5.0


class FaultyMailbox(MailboxWrapper):
    """Adds random errors and delays to the requests to ``inner``, for tests.

    ``faults`` gives their probabilities. While the attribute ``partitioned`` is True, every request fails.
    """

    def __init__(self, inner: Mailbox, clock: Clock, random: random.Random, faults: Faults) -> None:
        super().__init__(inner)
        self._clock = clock
        self._random = random
        self._faults = faults
        self._late_writes: set[asyncio.Task[None]] = set()
        self.partitioned = False

    def __repr__(self) -> str:
        return f"FaultyMailbox({self._inner!r}, {self._faults!r})"

    async def get(self, key: str, *, limit: int | None = None) -> bytes | None:
        """Read an object from the inner mailbox. At random, be slow, fail, or miss an object that exists."""
        fault = await self._draw_fault(_READ_FAULTS)
        body = await self._inner.get(key, limit=limit)
        if fault == "broken_read":
            raise MailboxUnavailable("The body ended early.")
        return None if fault == "missing_read" else body

    async def put(self, key: str, body: Body) -> None:
        """Write an object to the inner mailbox. At random, be slow, or fail with or without writing it."""
        copy = bytes(body)
        await self._write(_WRITE_FAULTS, lambda: self._inner.put(key, copy))

    async def create(self, key: str, body: Body) -> CreateOutcome:
        """Create an object in the inner mailbox. At random, be slow, or fail with or without creating it."""
        copy = bytes(body)
        return await self._write(_CREATE_FAULTS, lambda: self._inner.create(key, copy))

    async def list(self, prefix: str, *, after: str = "") -> AsyncIterator[Entry]:
        """Yield the inner mailbox's listing, shuffled. At random, repeat or omit entries, be slow, or fail."""
        fault = await self._draw_fault(_LIST_FAULTS)
        entries = [entry async for entry in self._inner.list(prefix, after=after)]
        entries += [entry for entry in entries if self._draw_chance(self._faults.repeated)]
        self._random.shuffle(entries)
        end = self._random.randrange(len(entries) + 1) if fault == "broken_read" else len(entries)
        for entry in entries[:end]:
            if not self._draw_chance(self._faults.unlisted):
                yield entry
        if fault == "broken_read":
            raise MailboxUnavailable("The listing ended early.")

    async def delete(self, key: str) -> None:
        """Delete an object from the inner mailbox. At random, be slow, or fail with or without deleting it."""
        await self._write(_WRITE_FAULTS, lambda: self._inner.delete(key))

    async def close(self) -> None:
        """Cancel late writes and close the inner mailbox."""
        for task in self._late_writes:
            task.cancel()
        await asyncio.gather(*self._late_writes, return_exceptions=True)
        await self._inner.close()

    async def _write(self, possible: tuple[Fault, ...], work: Callable[[], Awaitable[T]]) -> T:
        """Run the write ``work`` with at most one random fault from ``possible``.

        A fault may prevent the write, postpone it, or raise an error although the write has succeeded.
        """
        fault = await self._draw_fault(possible)
        if fault == "late_write":
            self._schedule(work, self._random.uniform(0.0, self._faults.late_write_seconds))
            raise MailboxUnavailable("The connection was reset.")
        if fault == "undecided":
            raise MailboxUnavailable("409 ConditionalRequestConflict: another write is in flight.")
        result = await work()
        if fault == "lost_answer":
            raise MailboxUnavailable("The connection was reset.")
        return result

    async def _draw_fault(self, possible: tuple[Fault, ...]) -> Fault | None:
        """Draw at most one of the ``possible`` faults for a request, and return it; None if there is no fault.

        Faults that precede the request take effect here: this sleeps for a slow request, and raises
        :class:`MailboxUnavailable` for an outage, a timeout or an unavailable store.
        """
        point = self._random.random()
        fault = None
        for candidate in possible:
            probability: float = getattr(self._faults, candidate)
            if fault is None and point < probability:
                fault = candidate
            point -= probability

        now = self._clock.now()
        if self.partitioned or any(start <= now < end for start, end in self._faults.outages):
            raise MailboxUnavailable("No route to the store.")
        if fault == "slow":
            await self._clock.sleep(self._random.uniform(0.0, self._faults.slow_seconds))
        if fault == "time_out":
            await self._clock.sleep(self._faults.time_out_seconds)
        if fault in ("unavailable", "time_out"):
            raise MailboxUnavailable("503 Slow Down." if fault == "unavailable" else "No response.")
        return fault

    def _draw_chance(self, probability: float) -> bool:
        """Return True with the given probability."""
        return self._random.random() < probability

    def _schedule(self, work: Callable[[], Awaitable[object]], seconds: float) -> None:
        """Run ``work`` in the background after ``seconds``, and ignore its errors. :meth:`close` cancels it."""

        async def write() -> None:
            await self._clock.sleep(seconds)
            await work()

        task = asyncio.ensure_future(write())
        self._late_writes.add(task)
        task.add_done_callback(self._late_writes.discard)
        task.add_done_callback(consume_exception)
