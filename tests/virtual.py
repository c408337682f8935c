"""Runs several simulations in one test.

A test of a single simulation is an ``async def`` with the fixture ``loop`` instead.
"""

import functools
from collections.abc import Callable, Coroutine
from typing import Any, Concatenate, ParamSpec, TypeVar

from tests.simulator.virtual_time import VirtualLoop, run_virtually

P = ParamSpec("P")
T = TypeVar("T")


def in_virtual_time(work: Callable[Concatenate[VirtualLoop, P], Coroutine[Any, Any, T]]) -> Callable[P, T]:
    """Turn the coroutine function ``work(loop, ...)`` into a plain function with a new loop for each call."""

    @functools.wraps(work)
    def run(*args: P.args, **options: P.kwargs) -> T:
        return run_virtually(lambda loop: work(loop, *args, **options))

    return run
