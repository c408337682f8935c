"""Ends a wait for objects early, where the mailbox can tell when they arrive."""

import asyncio
from collections.abc import Iterable

from gradientmail_core.mailbox.base import SupportsNotices
from gradientmail_core.membership.run_view import Waker
from gradientmail_core.utils.clock import consume_exception


class Notices:
    """Wakes a task that polls for objects when one of them arrives. Close it when the wait is over.

    A notice only says that it is worth asking now. So one that is lost costs time, and a wrong one costs a request.
    Each key gives at most one.

    Args:
        notifier: The mailbox; None if it can't notify, as with a bucket. Nothing happens then.
        waker: Wakes the task.
    """

    def __init__(self, notifier: SupportsNotices | None, waker: Waker) -> None:
        self._notifier = notifier
        self._waker = waker
        self._watches: dict[str, asyncio.Task[None]] = {}
        self._has_news = False

    def expect(self, keys: Iterable[str]) -> None:
        """Ask for a notice of each of these objects, unless that was done before."""
        if self._notifier is None:
            return
        for key in keys:
            if key not in self._watches:
                self._watches[key] = asyncio.ensure_future(self._watch(self._notifier, key))
                self._watches[key].add_done_callback(consume_exception)  # polling reports the store's faults

    def take(self) -> bool:
        """Return whether an expected object has arrived since the last call."""
        has_news = self._has_news
        self._has_news = False
        return has_news

    def close(self) -> None:
        for watch in self._watches.values():
            watch.cancel()

    async def _watch(self, notifier: SupportsNotices, key: str) -> None:
        """Wait for one object's notice, and wake the task."""
        if await notifier.wait_for(key):
            self._has_news = True
            self._waker.wake()
