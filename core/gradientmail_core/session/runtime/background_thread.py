"""An event loop on its own thread, on which a session's node runs.

The caller's thread may already run a loop, as in a notebook, so its loop is never used.
"""

import asyncio
import logging
import os
import threading
from collections.abc import Callable, Coroutine
from concurrent.futures import Future, InvalidStateError
from contextlib import suppress
from functools import partial
from typing import Any, TypeVar

from gradientmail_core.errors import SessionClosed
from gradientmail_core.utils.clock import CLOSE_SECONDS

T = TypeVar("T")


logger = logging.getLogger("gradientmail")


class BackgroundLoop:
    """An asyncio event loop on a new daemon thread, to which other threads hand their coroutines.

    A session creates one when it joins, as its *engine thread*. It can't be used in a forked process.
    """

    def __init__(self) -> None:
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, name="gradientmail", daemon=True)
        self._thread.start()
        self._process = os.getpid()

    def run(self, work: Coroutine[object, None, T]) -> T:
        """Run a coroutine on the loop's thread, and block until its result is there. Ctrl-C cancels the coroutine."""
        self._check_process(work)
        outcome: Future[T] = Future()
        try:
            self._loop.call_soon_threadsafe(self._start_task, work, outcome)
            return outcome.result()
        except BaseException:
            outcome.cancel()
            raise

    def call(self, function: Callable[[], T]) -> T:
        """Call ``function`` on the loop's thread and return its result."""

        async def call() -> T:
            return function()

        return self.run(call())

    def _start_task(self, work: Coroutine[object, None, T], outcome: "Future[T]") -> None:
        """On the loop's thread, start ``work`` as a task whose result goes to ``outcome``.

        Cancelling ``outcome`` cancels the task.
        """
        task = self._loop.create_task(work)
        task.add_done_callback(partial(_copy_outcome, outcome))
        outcome.add_done_callback(partial(self._cancel_task, task))

    def _cancel_task(self, task: "asyncio.Task[T]", outcome: "Future[T]") -> None:
        """Cancel the loop's ``task`` if the waiting thread has cancelled its ``outcome``."""
        if outcome.cancelled():
            self._loop.call_soon_threadsafe(task.cancel)

    def submit(self, work: Coroutine[object, None, T]) -> "Future[T]":
        """Start a coroutine on the loop's thread without waiting, and return the future of its result."""
        self._check_process(work)
        return asyncio.run_coroutine_threadsafe(work, self._loop)

    def spawn(self, work: Coroutine[object, None, T]) -> "Future[T]":
        """Start a coroutine on the loop's thread without waiting, and return its future. A failure is logged."""
        future = self.submit(work)
        future.add_done_callback(_log_failure)
        return future

    def call_soon(self, work: Callable[[], object]) -> None:
        """Call a plain function on the loop's thread, without waiting."""
        self._loop.call_soon_threadsafe(work)

    def _check_process(self, work: Coroutine[object, None, T]) -> None:
        """In a forked copy of the process, discard ``work`` and raise :class:`SessionClosed`."""
        # The thread doesn't exist in a forked process, so waiting for it would never end.
        if self._process != os.getpid():
            work.close()
            raise make_fork_error()

    async def _cancel_all(self) -> None:
        """Cancel all other tasks of the loop, and wait a limited time for them to end."""
        others = asyncio.all_tasks() - {asyncio.current_task()}
        for task in others:
            task.cancel()
        if others:
            await asyncio.wait(others, timeout=CLOSE_SECONDS)

    def stop(self) -> None:
        """Cancel all coroutines and end the thread. Safe to call twice."""
        if self._loop.is_closed() or self._process != os.getpid():
            return
        self.run(self._cancel_all())
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join(CLOSE_SECONDS)
        if not self._thread.is_alive():
            self._loop.close()


def make_fork_error() -> SessionClosed:
    """Return the error to raise if a session is used in a forked process."""
    return SessionClosed(
        "This session belongs to the process that joined the run, and this is a forked copy of that process.",
        "Use the session only where it was joined, or give this process a Session of its own.",
    )


def _copy_outcome(outcome: "Future[T]", task: "asyncio.Task[T]") -> None:
    """Copy a finished task's result, exception or cancellation to ``outcome``, unless the caller has cancelled that."""
    with suppress(InvalidStateError):
        if task.cancelled():
            outcome.cancel()
        elif (failure := task.exception()) is not None:
            outcome.set_exception(failure)
        else:
            outcome.set_result(task.result())


def _log_failure(future: "Future[Any]") -> None:
    if not future.cancelled() and (failure := future.exception()) is not None:
        logger.warning("Work in the background failed: %s", failure)
