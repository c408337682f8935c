"""An asyncio event loop on virtual time.

When no callback is ready, the loop moves its clock to the next timer instead of waiting. Hours of a run take seconds,
and the order of callbacks is the same in every run of a program.
"""

import asyncio
import math
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from contextlib import contextmanager
from contextvars import Context
from heapq import heappop, heappush
from typing import Any, TypeVar, TypeVarTuple

from gradientmail_core.utils.clock import DeadlineExceeded

T = TypeVar("T")
Ts = TypeVarTuple("Ts")


class Deadlock(RuntimeError):
    """All tasks are waiting and no timer is scheduled."""


class VirtualLoop(asyncio.BaseEventLoop):
    """An event loop that jumps to its next timer instead of waiting, so that simulated hours take seconds.

    Its time starts at 0. It has one thread and supports neither I/O nor executors.
    """

    def __init__(self) -> None:
        super().__init__()
        self._now = 0.0
        self._ready_callbacks: deque[tuple[Callable[..., object], tuple[Any, ...]]] = deque()
        self._timers: list[tuple[float, int, Callable[..., object], tuple[Any, ...]]] = []
        self._timer_count = 0
        self._noop_handle = asyncio.Handle(_do_nothing, (), self)

    def time(self) -> float:
        """Virtual seconds since the loop was created."""
        return self._now

    get_debug = staticmethod(bool)  # returns False; asyncio calls it for every future

    def call_soon(
        self, callback: Callable[[*Ts], object], *args: *Ts, context: Context | None = None
    ) -> asyncio.Handle:
        """Queue a callback behind the callbacks that are ready. Unlike in asyncio, it can't be cancelled."""
        self._ready_callbacks.append((callback, args))
        return self._noop_handle

    call_soon_threadsafe = call_soon

    def call_later(
        self, delay: float, callback: Callable[[*Ts], object], *args: *Ts, context: Context | None = None
    ) -> asyncio.TimerHandle:
        """Run a callback ``delay`` seconds from now."""
        return self.call_at(self._now + delay, callback, *args)

    def call_at(
        self, when: float, callback: Callable[[*Ts], object], *args: *Ts, context: Context | None = None
    ) -> asyncio.TimerHandle:
        """Run a callback at a virtual time. The returned handle can cancel it."""
        handle = asyncio.TimerHandle(when, callback, args, self)
        self.wake_at(when, _run_unless_cancelled, handle)
        return handle

    def wake_at(self, when: float, callback: Callable[..., object], *args: Any) -> None:
        """Schedule ``callback(*args)`` for the virtual time ``when``, without a way to cancel it.

        This is much faster than :meth:`call_at`, because it creates no handle.
        """
        self._timer_count += 1  # breaks ties, so timers with the same time fire in the order of their creation
        heappush(self._timers, (when, self._timer_count, callback, args))

    def _run_once(self) -> None:
        """Run callbacks until the loop is stopped. If no callback is ready, move the time to the next timer.

        Raises:
            Deadlock: If no callback is ready and no timer is left.
        """
        ready = self._ready_callbacks
        timers = self._timers
        while not self._stopping:  # type: ignore[attr-defined]  # missing in typeshed
            while ready:
                callback, args = ready.popleft()
                callback(*args)
                if self._stopping:  # type: ignore[attr-defined]  # missing in typeshed
                    return
            if not timers:
                raise Deadlock("all tasks are waiting and no timer is scheduled")
            when, _, callback, args = heappop(timers)
            if when > self._now:
                self._now = when
            callback(*args)

    def _timer_handle_cancelled(self, handle: asyncio.TimerHandle) -> None:
        """Do nothing: a cancelled timer stays in the heap and is skipped later."""


def _do_nothing() -> None:
    """Do nothing. This is the callback of the dummy handle that :meth:`VirtualLoop.call_soon` returns."""


def _run_unless_cancelled(handle: asyncio.TimerHandle) -> None:
    if not handle.cancelled():
        handle._run()


def _wake(sleeper: "asyncio.Future[None]") -> None:
    """Resolve the future that a sleeping task awaits, unless it is already done or cancelled."""
    if not sleeper.done():
        sleeper.set_result(None)


class VirtualClock:
    """One simulated node's clock: ``offset`` seconds ahead of the virtual loop, and ``rate`` times as fast.

    The engine uses it in place of the real clock, for all its sleeps, timeouts and computations. :meth:`freeze`
    simulates a process stopped by SIGSTOP or a suspended laptop: the node's code stops while time continues.
    """

    def __init__(self, loop: VirtualLoop, *, offset: float = 0.0, rate: float = 1.0) -> None:
        self._loop = loop
        self._offset = offset
        self._rate = rate
        self.busy_seconds = 0.0
        self._thawed = asyncio.Event()
        self._thawed.set()

    def freeze(self) -> None:
        """Suspend the node: :meth:`sleep` and :meth:`within` don't return until :meth:`thaw` is called."""
        self._thawed.clear()

    def thaw(self) -> None:
        """Let the node continue after :meth:`freeze`."""
        self._thawed.set()

    def now(self) -> float:
        """The time on this node's clock, in seconds."""
        return self._offset + self._loop._now * self._rate

    async def sleep(self, seconds: float) -> None:
        """Wait for ``seconds`` on this node's clock, and after that for as long as the clock is frozen."""
        loop = self._loop
        sleeper = loop.create_future()
        if seconds <= 0:
            loop.call_soon(_wake, sleeper)
        else:
            loop.wake_at(loop._now + seconds / self._rate, _wake, sleeper)
        await sleeper
        if not self._thawed.is_set():
            await self._thawed.wait()

    async def within(self, seconds: float, work: Awaitable[T]) -> T:
        """Return the result of ``work``. Raises :class:`DeadlineExceeded` if it takes longer than ``seconds``."""
        timeout = _Timeout(asyncio.current_task(self._loop))
        if seconds < math.inf:
            self._loop.wake_at(self._loop.time() + max(seconds, 0.0) / self._rate, timeout.fire)
        try:
            result = await work
        except asyncio.CancelledError:
            if not timeout.absorb_cancellation():
                raise
            raise DeadlineExceeded from None
        finally:
            timeout.task = None
        if not self._thawed.is_set():
            await self._thawed.wait()
        return result

    async def compute(self, work: Callable[[], T]) -> T:
        """Call ``work`` at once and return its result. No virtual time passes."""
        return work()


class _Timeout:
    """Cancels a task when its deadline passes. Set ``task`` to None to disarm the timeout."""

    __slots__ = ("fired", "task")

    def __init__(self, task: "asyncio.Task[Any] | None") -> None:
        self.task = task
        self.fired = False

    def fire(self) -> None:
        """Cancel the task, unless the timeout was disarmed."""
        if self.task is not None:
            self.fired = True
            self.task.cancel()

    def absorb_cancellation(self) -> bool:
        """Take back this timeout's cancellation of the task, and return whether it was the only one.

        False means that something else has cancelled the task, so the ``CancelledError`` must propagate.
        """
        return self.fired and self.task is not None and self.task.uncancel() == 0


@contextmanager
def virtual_loop() -> Iterator[VirtualLoop]:
    """Yield a new virtual loop. On exit, cancel the tasks that still run and close the loop."""
    loop = VirtualLoop()
    try:
        yield loop
    finally:
        for task in asyncio.all_tasks(loop):
            task.cancel()
        loop.run_until_complete(asyncio.sleep(0))
        loop.close()


def run_virtually(main: Callable[[VirtualLoop], Coroutine[Any, Any, T]]) -> T:
    """Run ``main(loop)`` on a new virtual loop and return its result."""
    with virtual_loop() as loop:
        return loop.run_until_complete(main(loop))
