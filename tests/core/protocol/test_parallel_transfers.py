import asyncio

import pytest

from gradientmail_core.protocol.parallel_transfers import PARALLEL_TRANSFERS, transfer_each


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
