import asyncio
from unittest.mock import Mock

import pytest

from gradientmail_core.errors import ConfigurationError, WaitTimeout
from gradientmail_core.modes.patterns.barrier import wait_at_barrier
from tests.core.modes.patterns.node_group import NodeGroup


async def pass_barrier(group: NodeGroup, node: str, at: float, passed_at: dict[str, float], count: int = 3) -> None:
    await asyncio.sleep(at)
    await wait_at_barrier(group.node(node), "epoch-1", count)
    passed_at[node] = group.loop.time()


async def test_barrier_opens_when_all_have_arrived(group: NodeGroup) -> None:
    passed_at: dict[str, float] = {}
    await asyncio.gather(*(pass_barrier(group, node, at, passed_at) for node, at in (("a", 0), ("b", 4), ("c", 30))))
    assert all(30 <= time <= 33 for time in passed_at.values()), passed_at
    await pass_barrier(group, "d", 60, passed_at)
    assert passed_at["d"] == group.loop.time()
    assert any("waiting for 2 more nodes; here: a" in str(event) for event in group.events)


async def test_crashed_nodes_do_not_count(group: NodeGroup) -> None:
    passed_at: dict[str, float] = {}
    victim = asyncio.ensure_future(pass_barrier(group, "a", 0, passed_at, 2))
    await asyncio.sleep(5)
    victim.cancel()
    group.dead.add("a")
    waiting = asyncio.ensure_future(pass_barrier(group, "b", 0, passed_at, 2))
    await asyncio.sleep(20)
    assert not waiting.done()
    await pass_barrier(group, "c", 0, passed_at, 2)
    await waiting
    assert set(passed_at) == {"b", "c"}


async def test_waiting_takes_few_listings(group: NodeGroup, monkeypatch: pytest.MonkeyPatch) -> None:
    listings = Mock(wraps=group.mailbox.list)
    monkeypatch.setattr(group.mailbox, "list", listings)
    with pytest.raises(WaitTimeout):
        await wait_at_barrier(group.node("a"), "start", 2, timeout=20.0)
    assert 10 < listings.call_count <= 17


async def test_timeout(group: NodeGroup) -> None:
    with pytest.raises(WaitTimeout, match="Only 1 of 2 nodes"):
        await wait_at_barrier(group.node("a"), "start", 2, timeout=5.0)
    assert not group.list_keys("barriers/")
    with pytest.raises(ConfigurationError):
        await wait_at_barrier(group.node("a"), "start", 0)
