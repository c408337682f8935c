import asyncio

import pytest

from gradientmail_core.protocol.parallel_transfers import PARALLEL_TRANSFERS, run_together, transfer_each


async def test_few_transfers_run_at_a_time() -> None:
    running = most = 0

    async def transfer(item: int) -> int:
        nonlocal running, most
        running += 1
        most = max(most, running)
        await asyncio.sleep(0)
        running -= 1
        return 10 * item

    assert await transfer_each(range(50), transfer) == [10 * item for item in range(50)]
    assert most == PARALLEL_TRANSFERS


async def test_error_of_a_transfer_is_raised() -> None:
    async def transfer(item: int) -> int:
        return 1 // item

    with pytest.raises(ZeroDivisionError):
        await transfer_each([2, 1, 0], transfer)


async def test_work_that_runs_together_ends_before_an_error_is_raised(loop):
    async def end(seconds, error=None):
        await asyncio.sleep(seconds)
        if error:
            raise error
        return seconds

    assert await run_together(end(2), end(1)) == (2, 1) and loop.time() == 2
    with pytest.raises(KeyError):
        await run_together(end(2, KeyError()), end(1, OSError()))
    with pytest.raises(OSError):
        await run_together(end(2), end(1, OSError()))
    assert loop.time() == 6
