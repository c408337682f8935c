"""Tells when a file appears in a mailbox's directory, whichever process writes it.

Other machines run this module with only the standard library of Python 3.8; see :mod:`gradientmail_core.ssh`.
"""

from __future__ import annotations

import os
import threading
import time
from concurrent.futures import Future, InvalidStateError
from contextlib import suppress
from typing import NamedTuple, TypeVar

T = TypeVar("T")

SHORTEST_PAUSE = 0.005
"""A look takes some microseconds, so this costs well under a hundredth of a core."""
PAUSE_SHARE = 0.01
"""After half a second, a pause is this share of the shortest wait."""
LONGEST_PAUSE = 0.05
"""A new wait gets its first look at most this late."""
LONGEST_WAIT = 600.0
"""A wait ends after this many seconds, because its cancellation may get lost on a link."""
MOST_WAITS = 1000
"""Each wait of another machine holds a thread here. Beyond this number, that machine has to poll."""


class _Wait(NamedTuple):
    """The wait for the file at ``path``, and when it has begun."""

    path: str
    started_at: float


class FileArrivals:
    """Looks for awaited files on one thread, which runs only while there are any. Any thread may call it.

    The systems' own notifications differ, and need a folder that exists. Looking is cheap enough on a local disk.
    """

    def __init__(self) -> None:
        self._waits: dict[Future[bool], _Wait] = {}
        self._lock = threading.Lock()

    def watch(self, path: str) -> Future[bool]:
        """Return a future that gets True when ``path`` exists, or False if this gives up. It may be cancelled."""
        arrival: Future[bool] = Future()
        with self._lock:
            if len(self._waits) >= MOST_WAITS:
                arrival.set_result(False)
                return arrival
            if not self._waits:
                threading.Thread(target=self._keep_looking, name="gradientmail-arrivals", daemon=True).start()
            self._waits[arrival] = _Wait(path, time.monotonic())
        return arrival

    def _keep_looking(self) -> None:
        """End the waits whose files have appeared, until none is left."""
        while True:
            with self._lock:
                self._waits = {arrival: wait for arrival, wait in self._waits.items() if not arrival.done()}
                waits = dict(self._waits)
            if not waits:
                return
            now = time.monotonic()
            for arrival, wait in waits.items():
                has_arrived = os.path.lexists(wait.path)
                if has_arrived or now - wait.started_at > LONGEST_WAIT:
                    settle(arrival, has_arrived)
            waited = now - max(wait.started_at for wait in waits.values())
            time.sleep(min(max(PAUSE_SHARE * waited, SHORTEST_PAUSE), LONGEST_PAUSE))


def settle(future: Future[T], result: T) -> None:
    """Give a future its result, unless it was cancelled."""
    with suppress(InvalidStateError):
        future.set_result(result)
