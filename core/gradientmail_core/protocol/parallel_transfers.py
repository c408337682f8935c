"""Transfers a model's fragments a few at a time.

All at once, they would share the connection: each takes as long as all of them, misses its deadline, and starts again.
They would also be in memory together, in the form in which they are stored.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from typing import Final, TypeVar

T = TypeVar("T")
U = TypeVar("U")

PARALLEL_TRANSFERS: Final = 4


async def transfer_each(items: Iterable[T], transfer: Callable[[T], Awaitable[U]]) -> list[U]:
    """Return ``transfer(item)`` for each item, in their order. At most :data:`PARALLEL_TRANSFERS` run at a time."""
    slots = asyncio.Semaphore(PARALLEL_TRANSFERS)

    async def run(item: T) -> U:
        async with slots:
            return await transfer(item)

    return await asyncio.gather(*map(run, items))


async def run_together(first: Awaitable[T], second: Awaitable[U]) -> tuple[T, U]:
    """Return both results. If one fails, the other still ends before the error is raised; of two, the first one's."""
    one, other = await asyncio.gather(first, second, return_exceptions=True)
    if isinstance(one, BaseException):
        raise one
    if isinstance(other, BaseException):
        raise other
    return one, other
