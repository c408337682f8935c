"""The event loop on virtual time."""

import asyncio
import time

import pytest

from tests.simulator.virtual_time import Deadlock, VirtualClock, VirtualLoop, run_virtually

DAY = 24 * 3600.0


async def test_long_sleeps_take_no_real_time(loop: VirtualLoop) -> None:
    before = time.monotonic()
    await asyncio.sleep(100 * DAY)
    assert loop.time() == pytest.approx(100 * DAY)
    assert time.monotonic() - before < 60.0


def test_timers_fire_in_order() -> None:
    async def main(loop: VirtualLoop) -> list[tuple[float, str]]:
        fired: list[tuple[float, str]] = []

        async def wait(name: str, seconds: float) -> None:
            await asyncio.sleep(seconds)
            fired.append((loop.time(), name))

        await asyncio.gather(wait("late", 3.0), wait("first", 1.0), wait("second", 1.0), wait("now", 0.0))
        return fired

    expected = [(0.0, "now"), (1.0, "first"), (1.0, "second"), (3.0, "late")]
    assert run_virtually(main) == expected == run_virtually(main)


async def test_callbacks_take_no_virtual_time(loop: VirtualLoop) -> None:
    for _ in range(1000):
        await asyncio.sleep(0)
    assert loop.time() == 0.0


async def test_timeout_uses_virtual_time(loop: VirtualLoop) -> None:
    with pytest.raises(asyncio.TimeoutError):
        await asyncio.wait_for(asyncio.Event().wait(), 10.0)
    assert loop.time() == pytest.approx(10.0)


def test_deadlock_is_detected() -> None:
    async def main(loop: VirtualLoop) -> None:
        await asyncio.Event().wait()

    with pytest.raises(Deadlock):
        run_virtually(main)


def test_remaining_tasks_are_cancelled() -> None:
    cancelled: list[bool] = []
    kept: list[object] = []

    async def main(loop: VirtualLoop) -> None:
        async def forever() -> None:
            try:
                await asyncio.sleep(1e9)
            finally:
                cancelled.append(True)

        kept.append(asyncio.ensure_future(forever()))
        await asyncio.sleep(0)

    run_virtually(main)
    assert cancelled == [True]


def test_exceptions_are_raised() -> None:
    async def main(loop: VirtualLoop) -> None:
        await asyncio.sleep(1.0)
        raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        run_virtually(main)


def test_time_starts_at_zero() -> None:
    loop = VirtualLoop()
    assert loop.time() == 0.0
    loop.close()


async def test_clock_has_offset_and_rate(loop: VirtualLoop) -> None:
    fast = VirtualClock(loop, offset=500.0, rate=2.0)
    assert fast.now() == 500.0
    await fast.sleep(10.0)
    assert loop.time() == 5.0 and fast.now() == 510.0
    await fast.sleep(-1.0)
    assert loop.time() == 5.0
    assert await fast.compute(lambda: 6 * 7) == 42
    assert loop.time() == 5.0


async def test_frozen_clock_stops_its_node(loop: VirtualLoop) -> None:
    frozen, other = VirtualClock(loop), VirtualClock(loop)
    sleeping = asyncio.ensure_future(frozen.sleep(1.0))
    frozen.freeze()
    await other.sleep(60.0)
    assert not sleeping.done() and frozen.now() == 60.0
    frozen.thaw()
    await sleeping
    assert loop.time() == 60.0


async def test_frozen_sleep_can_be_cancelled(loop: VirtualLoop) -> None:
    clock = VirtualClock(loop)
    clock.freeze()
    sleeping = asyncio.ensure_future(clock.sleep(1.0))
    await asyncio.sleep(5.0)
    sleeping.cancel()
    with pytest.raises(asyncio.CancelledError):
        await sleeping
