import asyncio

import pytest

from gradientmail_core.inspect.store_clock import observe_clock_offset
from tests.core.inspect.test_history import watch_job


async def test_only_living_nodes_correct_the_clock(loop):
    node, host = await watch_job(loop)
    assert await observe_clock_offset(host, lambda: loop.time() + 3600) == pytest.approx(-3600, abs=4)
    await node.kill()
    await asyncio.sleep(60)
    assert await observe_clock_offset(host, loop.time) == 0
