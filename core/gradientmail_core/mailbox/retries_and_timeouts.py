"""Repeats failed requests until the store responds, so that an outage only takes time.

Requests that fail with :class:`MailboxUnavailable` or miss their deadline are sent again after a random, growing wait.
There is no last attempt: the owner is notified of a long outage and decides. All requests of a node share one budget of
retries, so a store that is down for a minute receives about ``retry_burst + 60 * retries_per_second`` of them.

Once the store has accepted a write, a refusal is an outage, too: keys are renewed, and quotas are raised.
Other errors pass through. A repeated create may report this node's own object as ``TAKEN``; see
:mod:`gradientmail_core.mailbox.base`.
"""

import asyncio
import itertools
import mmap
import random
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import nullcontext, suppress
from dataclasses import dataclass
from typing import TypeVar

from gradientmail_core.errors import MailboxDenied, MailboxError, MailboxUnavailable
from gradientmail_core.events import StoreStalled, logger
from gradientmail_core.mailbox.access import Access
from gradientmail_core.mailbox.base import (
    Body,
    CreateOutcome,
    Entry,
    Mailbox,
    MailboxGone,
    MailboxThrottled,
    MailboxWrapper,
    Page,
    SupportsFullListing,
)
from gradientmail_core.utils.clock import Clock, DeadlineExceeded, consume_exception

T = TypeVar("T")

UNBOUNDED_READ_BYTES = 1 << 30  # the size that the deadline of a get without a limit allows for
MAX_REPORT_INTERVAL_SECONDS = 60.0
CLOSE_SECONDS = 10.0
LARGE_BODY_BYTES = 16 * 2**20
PARALLEL_LARGE_TRANSFERS = 4  # in each direction
MAX_DEADLINE_DOUBLINGS = 4
CONNECT_SECONDS = 30.0
"""A node assumes a wrong address if the store has never responded within this time."""
DELETE_ATTEMPTS = 3
"""Enough for a broken connection. A delete mustn't last a whole outage: heartbeats and merges wait for it."""
MAX_POSTPONED_DELETES = 100_000  # some megabytes of keys; ``gradientmail gc`` finds the others


@dataclass(frozen=True, slots=True)
class RetryPolicy:
    """The deadlines of requests to a store, and the waits between retries. Times are in seconds.

    Attributes:
        deadline: Time for a small request. It doubles with each attempt that misses it.
        min_bytes_per_second: Extends the deadline of large bodies: the slowest expected connection.
        first_wait: Longest wait before the first retry; it doubles with each retry.
        max_wait: Longest wait before any retry.
        retry_burst: Retries that may start without waiting for others.
        retries_per_second: Retries after that, for all requests together.
        report_after: Duration of an outage before the owner is notified.
        connect_timeout: Time until requests fail if the store has never responded. None waits forever.
        postpones_deletes: Whether a delete that fails returns, and is repeated after a later one has succeeded.
    """

    deadline: float = 30.0
    min_bytes_per_second: float = 1e6
    first_wait: float = 0.2
    max_wait: float = 15.0
    retry_burst: int = 10
    retries_per_second: float = 1.0
    report_after: float = 10.0
    connect_timeout: float | None = None
    postpones_deletes: bool = False


class RequestTimeout(MailboxUnavailable):
    """A request missed its deadline: the store doesn't respond, or the connection is slower than expected."""


class RetryBudget:
    """Spaces out the retries of all requests of one mailbox, and reports outages.

    Each request backs off exponentially, and all share one rate limit. While requests keep failing, ``emit`` receives
    :class:`StoreStalled` events at growing intervals.
    """

    def __init__(
        self, clock: Clock, random: random.Random, policy: RetryPolicy, emit: Callable[[StoreStalled], None]
    ) -> None:
        self._clock = clock
        self._random = random
        self._policy = policy
        self._emit = emit
        self._reserved_until = clock.now()
        self._outage_since: float | None = None
        self._report_at = policy.report_after

    def record_success(self) -> None:
        """Note that a retry has succeeded, which ends the current outage."""
        self._outage_since = None
        self._report_at = self._policy.report_after

    def reserve_retry(self, error: MailboxError, attempt: int) -> float:
        """Book a retry of a failed request, and return the seconds to wait before it. May report an outage.

        Args:
            error: Why the request has just failed. If the store has asked for a wait, the result is at least that long.
            attempt: How often the request had failed before.
        """
        self._report_outage(error)
        requested_seconds = error.seconds if isinstance(error, MailboxThrottled) else 0.0
        return max(self._draw_backoff(attempt), self._reserve_slot(), requested_seconds)

    def _draw_backoff(self, attempt: int) -> float:
        """Return a random wait in seconds. Its range doubles with each attempt, up to the policy's ``max_wait``."""
        wait = min(self._policy.max_wait, self._policy.first_wait * 2.0 ** min(attempt, 30))
        return wait * self._random.uniform(0.5, 1.0)

    def _reserve_slot(self) -> float:
        """Book the next retry that the shared rate limit allows, and return the seconds until it may start."""
        now = self._clock.now()
        interval = 1.0 / self._policy.retries_per_second
        start = max(now, self._reserved_until - (self._policy.retry_burst - 1) * interval)
        self._reserved_until = max(now, self._reserved_until) + interval
        return start - now

    def _report_outage(self, error: MailboxError) -> None:
        """Note a failed request, and emit :class:`StoreStalled` if a report of the outage is due.

        The first report is due after ``report_after`` seconds, and later ones at doubling intervals of up to a minute.
        An outage that begins with a refusal is also reported at once.
        """
        now = self._clock.now()
        remedy = (error.remedy or "Check the credentials.") if isinstance(error, MailboxDenied) else ""
        if self._outage_since is None:
            self._outage_since = now
            if remedy:  # a refusal won't end by itself
                self._emit(StoreStalled(0.0, error.cause, remedy))
        duration = now - self._outage_since
        if duration >= self._report_at:
            self._report_at = duration + min(duration, MAX_REPORT_INTERVAL_SECONDS)
            self._emit(StoreStalled(duration, error.cause, remedy))


async def await_request(clock: Clock, seconds: float, work: Awaitable[T]) -> T:
    """Return the result of ``work``. After ``seconds``, cancel it and raise :class:`RequestTimeout`."""
    try:
        return await clock.within(seconds, work)
    except DeadlineExceeded:
        raise RequestTimeout(f"No response within {seconds:.0f} s.") from None


class RetryingMailbox(MailboxWrapper):
    """Gives each request to ``inner`` a deadline, and repeats it until the store responds.

    A node creates this wrapper when it starts, and uses it on the event loop of the engine thread.

    Args:
        inner: The mailbox that gets the requests.
        clock: Measures deadlines and waits.
        random: Varies the waits between retries.
        emit: Receives :class:`StoreStalled` during a long outage.
        policy: Deadlines and waits.
        access: Remembers whether the store has accepted a write. From then on, refusals are retried too. With None,
            every refusal is raised, as commands need it.
        before_write: Awaited in each attempt at a write, with ``"put"``, ``"create"`` or ``"delete"`` and the key. It
            prevents the write by raising.
    """

    def __init__(
        self,
        inner: Mailbox,
        clock: Clock,
        random: random.Random,
        emit: Callable[[StoreStalled], None] = lambda event: None,
        policy: RetryPolicy | None = None,
        access: Access | None = None,
        *,
        before_write: Callable[[str, str], Awaitable[None]] | None = None,
    ) -> None:
        super().__init__(inner)
        self._access = access
        self._before_write = before_write
        self._postponed_deletes: dict[str, None] = {}  # an ordered set of keys, oldest first
        self._clock = clock
        self._policy = policy or RetryPolicy()
        self._budget = RetryBudget(clock, random, self._policy, emit)
        self._download_slots = asyncio.Semaphore(PARALLEL_LARGE_TRANSFERS)
        self._upload_slots = asyncio.Semaphore(PARALLEL_LARGE_TRANSFERS)
        self._first_request_at: float | None = None
        self._has_responded = False
        self._has_warned_of_deletes = False

    async def get(self, key: str, *, limit: int | None = None) -> bytes | None:
        """Return an object's bytes, or None if it was not found. Retries during an outage.

        The deadline of an attempt grows with ``limit``, the largest size in bytes that is accepted.
        """
        size = UNBOUNDED_READ_BYTES if limit is None else limit
        slots = None if limit is None else self._download_slots
        return await self._retry_with_deadline(size, lambda: self._inner.get(key, limit=limit), slots)

    async def put(self, key: str, body: Body) -> None:
        """Write an object. Retries during an outage."""

        async def put_once() -> None:
            try:
                await self._inner.put(key, body)
            except MailboxUnavailable:
                # If the body is mapped from a disk that has failed, the system call would fail forever. Reading a
                # byte of each page ends the process instead.
                bytes(memoryview(body)[:: mmap.PAGESIZE])
                raise

        await self._write("put", key, body, put_once)

    async def create(self, key: str, body: Body) -> CreateOutcome:
        """Write an object unless its key exists. Retries during an outage.

        After a retry, ``TAKEN`` may mean the object that an earlier attempt of this call has written.
        """
        return await self._write("create", key, body, lambda: self._inner.create(key, body))

    async def _write(self, verb: str, key: str, body: Body, request: Callable[[], Awaitable[T]]) -> T:
        """Send a put or a create with retries, and note that the store accepts this process's writes.

        If a delete of the same key was postponed, it is tried once more first, and then forgotten.
        """
        if key in self._postponed_deletes:  # the old object is in the way, and a later delete would hit the new one
            del self._postponed_deletes[key]
            await self._try_delete(key)
        result = await self._retry_with_deadline(
            memoryview(body).nbytes, lambda: self._attempt_write(verb, key, request), self._upload_slots
        )
        if self._access is not None:
            self._access.has_accepted_write = True
        return result

    async def _attempt_write(self, verb: str, key: str, request: Callable[[], Awaitable[T]]) -> T:
        """Await the ``before_write`` hook, which may raise, and then send the request once."""
        if self._before_write is not None:
            await self._before_write(verb, key)
        return await request()

    async def _attempt_delete(self, key: str) -> None:
        """Await the ``before_write`` hook, which may raise, and then send the delete once."""
        await self._attempt_write("delete", key, lambda: self._inner.delete(key))

    async def create_without_retries(self, key: str, body: bytes) -> CreateOutcome:
        """Try once to create a small object. Raises :class:`MailboxUnavailable` instead of retrying."""
        attempt = self._attempt_write("create", key, lambda: self._inner.create(key, body))
        return await await_request(self._clock, self._policy.deadline, attempt)

    async def list(self, prefix: str, *, after: str = "") -> AsyncIterator[Entry]:
        """Yield the objects whose key starts with ``prefix`` and is greater than ``after``.

        Reads the whole listing, with retries, before it yields the first entry.
        """
        for entry in await self.list_all(prefix, after=after):
            yield entry

    async def delete(self, key: str) -> None:
        """Delete an object, if it exists. Retries during an outage, unless the policy postpones deletes.

        With that policy, a delete that fails is queued instead of raising, and each successful delete also repeats the
        oldest queued one.
        """
        if not self._policy.postpones_deletes:
            await self._retry_with_deadline(0, lambda: self._attempt_delete(key))
            return
        if key in self._postponed_deletes:
            return
        is_deleted = await self._delete_or_postpone(key)
        if is_deleted and self._postponed_deletes:
            oldest = next(iter(self._postponed_deletes))
            del self._postponed_deletes[oldest]
            await self._delete_or_postpone(oldest)

    async def _delete_or_postpone(self, key: str) -> bool:
        """Try to delete an object, and queue its key for later if that fails. Return True if it was deleted.

        A temporary fault gets a few quick retries, unless other deletes are queued already. Only the first failure logs
        a warning.
        """
        error = await self._try_delete(key)
        for _ in range(DELETE_ATTEMPTS - 1):
            if isinstance(error, MailboxUnavailable) and not self._postponed_deletes:
                await self._clock.sleep(self._policy.first_wait)
                error = await self._try_delete(key)
        if error is None:
            return True
        if len(self._postponed_deletes) < MAX_POSTPONED_DELETES:
            self._postponed_deletes[key] = None
        if not self._has_warned_of_deletes:
            self._has_warned_of_deletes = True
            logger.warning("A cleanup failed, and is repeated later. `gradientmail gc` deletes what is left. %s", error)
        return False

    async def _try_delete(self, key: str) -> MailboxError | None:
        """Try once to delete an object, within the deadline. Return the error, or None on success."""
        try:
            await await_request(self._clock, self._policy.deadline, self._attempt_delete(key))
        except MailboxError as error:
            return error
        return None

    async def close(self) -> None:
        """Close the inner mailbox, or give up after :data:`CLOSE_SECONDS`."""
        with suppress(DeadlineExceeded):
            await self._clock.within(CLOSE_SECONDS, self._inner.close())

    async def _retry_with_deadline(
        self, size: int, request: Callable[[], Awaitable[T]], slots: asyncio.Semaphore | None = None
    ) -> T:
        """Repeat ``request`` until it succeeds, with a deadline for each attempt, and return its result.

        Args:
            size: The most bytes that the request transfers. Larger requests get a longer deadline.
            request: Starts one attempt.
            slots: Limits how many large requests run at once. Small ones don't wait for it.
        """
        deadline = self._policy.deadline + size / self._policy.min_bytes_per_second
        # Many large transfers would share the connection, so that all miss their deadline and start again.
        is_large = size >= LARGE_BODY_BYTES
        async with slots if slots is not None and is_large else nullcontext():
            return await self._retry(lambda missed: await_request(self._clock, deadline * 2.0**missed, request()))

    async def _retry(self, attempt: Callable[[int], Awaitable[T]]) -> T:
        """Repeat ``attempt`` until it succeeds, and return its result. An error that is no outage is raised.

        Args:
            attempt: Starts one attempt. It gets the number of deadlines missed so far, up to
                :data:`MAX_DEADLINE_DOUBLINGS`.
        """
        missed_deadlines = 0
        if self._first_request_at is None:
            self._first_request_at = self._clock.now()
        for failures in itertools.count():
            try:
                result = await attempt(missed_deadlines)
            except MailboxError as error:
                if not self._is_outage(error):
                    raise
                self._check_connect_timeout(error, self._first_request_at)
                if isinstance(error, RequestTimeout):
                    missed_deadlines = min(missed_deadlines + 1, MAX_DEADLINE_DOUBLINGS)
                await self._clock.sleep(self._budget.reserve_retry(error, failures))
            else:
                self._has_responded = True
                if failures:
                    self._budget.record_success()
                return result
        raise AssertionError("unreachable")

    def _is_outage(self, error: MailboxError) -> bool:
        """Return True if a request that failed with ``error`` should be retried.

        Temporary faults always are. A refusal is retried only if the store has accepted a write before, and the mailbox
        still exists.
        """
        if isinstance(error, MailboxUnavailable):
            return True
        is_refusal = isinstance(error, MailboxDenied) and not isinstance(error, MailboxGone)
        return is_refusal and self._access is not None and self._access.has_accepted_write

    def _check_connect_timeout(self, error: MailboxError, since: float) -> None:
        """Raise :class:`MailboxUnavailable` if the store has never responded within ``connect_timeout``.

        Its address is then probably wrong. Throttling and refusals count as responses.

        Args:
            error: Why the latest attempt has failed.
            since: The time of the first request.
        """
        if isinstance(error, MailboxThrottled | MailboxDenied):
            self._has_responded = True
        if isinstance(error, RequestTimeout) and self.url.startswith("ssh://"):
            return  # the login is still under way, and has its own time limit
        limit = self._policy.connect_timeout
        waited = self._clock.now() - since
        if limit is not None and waited >= limit and not self._has_responded:
            raise MailboxUnavailable(
                f"Could not connect to {self.url} for {waited:.0f} s: {error.cause.rstrip('.')}.",
                "Check the address, the bucket's name and the network.",
            ) from error

    async def list_all(self, prefix: str, *, after: str = "") -> tuple[Entry, ...]:
        """Return all objects whose key starts with ``prefix`` and is greater than ``after``.

        A listing that fails or stalls starts again from the beginning.
        """
        return await self._retry(lambda missed: self._list_with_deadline(prefix, after))

    async def _list_with_deadline(self, prefix: str, after: str) -> tuple[Entry, ...]:
        """Read a whole listing once. Raises :class:`RequestTimeout` if no new entry arrives within a deadline.

        So a long listing may take any time, as long as it makes progress.
        """
        entries: Page = []
        collecting = asyncio.ensure_future(self._collect_entries(prefix, after, entries))
        try:
            while not collecting.done():
                count_before = len(entries)
                timer = asyncio.ensure_future(self._clock.sleep(self._policy.deadline))
                await asyncio.wait((collecting, timer), return_when=asyncio.FIRST_COMPLETED)
                timer.cancel()
                if not collecting.done() and len(entries) == count_before:
                    raise RequestTimeout(f"No response to a listing within {self._policy.deadline:.0f} s.")
            collecting.result()
            return tuple(entries)
        finally:
            collecting.cancel()
            collecting.add_done_callback(consume_exception)

    async def _collect_entries(self, prefix: str, after: str, into: Page) -> None:
        """Append the entries of the inner mailbox's listing to ``into`` as they arrive."""
        if isinstance(self._inner, SupportsFullListing):
            into.extend(await self._inner.list_all(prefix, after=after))
            return
        async for entry in self._inner.list(prefix, after=after):
            into.append(entry)
