import asyncio

import pytest

from gradientmail_core.errors import ConfigurationError
from gradientmail_core.modes.patterns.unit_claims import ClaimedBlock, UnitClaims
from tests.core.modes.patterns.node_group import NodeGroup


async def work(claims: UnitClaims, group: NodeGroup, seconds: float, trained: list[tuple[str, int]], name: str) -> None:
    while (block := await claims.claim()) is not None:
        for unit in block.units:
            await asyncio.sleep(seconds)
            trained.append((name, unit))
        await claims.finish(block)


async def test_faster_nodes_claim_more_units(group: NodeGroup) -> None:
    trained: list[tuple[str, int]] = []
    nodes = [("fast", 1.0), ("slow", 3.0)]
    await asyncio.gather(
        *(work(UnitClaims(group.node(name), "q", 40, 2), group, pace, trained, name) for name, pace in nodes)
    )
    assert sorted(unit for _, unit in trained) == list(range(40))
    shares = {name: sum(node == name for node, _ in trained) for name, _ in nodes}
    assert shares["fast"] >= 2 * shares["slow"] > 0
    assert group.list_keys("units/") == [f"units/q/{block:08d}/done" for block in range(20)]


async def test_units_of_a_crashed_node_go_to_others(group: NodeGroup) -> None:
    victim = UnitClaims(group.node("a"), "q", 6, 3)
    assert await victim.claim() == ClaimedBlock(0, 0, 0, 3)
    other = UnitClaims(group.node("b"), "q", 6, 3)
    trained: list[tuple[str, int]] = []
    task = asyncio.ensure_future(work(other, group, 0.1, trained, "b"))
    await asyncio.sleep(20)
    assert not task.done() and [unit for _, unit in trained] == [3, 4, 5]
    group.dead.add("a")
    await task
    assert [unit for _, unit in trained] == [3, 4, 5, 0, 1, 2]


async def test_released_block_continues(group: NodeGroup) -> None:
    first, second = UnitClaims(group.node("a"), "q", 5, 5), UnitClaims(group.node("b"), "q", 5, 5)
    block = await first.claim()
    assert block is not None
    await first.release(ClaimedBlock(block.index, block.claim_number, block.first, block.last, 3))
    taken = await second.claim()
    assert taken is not None and list(taken.units) == [3, 4] and taken.claim_number == 1


async def test_restarted_node_continues_its_block(group: NodeGroup) -> None:
    await UnitClaims(group.node("a"), "q", 10, 10).claim()
    again = UnitClaims(group.node("a"), "q", 10, 10)
    again.restore_progress({0: 4})
    block = await again.claim()
    assert block is not None and list(block.units) == [4, 5, 6, 7, 8, 9] and group.loop.time() < 1


async def test_claim_without_waiting(group: NodeGroup) -> None:
    first, second = UnitClaims(group.node("a"), "q", 2, 1), UnitClaims(group.node("b"), "q", 2, 1)
    held = [await claims.claim(wait=False) for claims in (first, second)]
    assert [block.first for block in held if block is not None] == [0, 1]
    assert await first.claim(wait=False) is None and not first.is_finished and group.loop.time() < 1
    group.dead.add("b")
    taken = await first.claim(wait=False)
    assert taken is not None and taken.first == 1


async def test_node_keeps_its_block_while_it_seems_gone(group: NodeGroup) -> None:
    claims = UnitClaims(group.node("a"), "q", 1, 1)
    assert await claims.claim() is not None
    group.dead.add("a")
    assert await claims.claim(wait=False) is None


async def test_block_finished_during_a_claim(group: NodeGroup) -> None:
    """The claims of a finished block are deleted, so a new claim can succeed."""
    slow, quick = UnitClaims(group.node("a"), "q", 2, 1), UnitClaims(group.node("b"), "q", 2, 1)
    refresh = slow.refresh

    async def refresh_late() -> None:
        await refresh()
        if not quick.is_finished:
            await work(quick, group, 0.0, [], "b")

    slow.refresh = refresh_late  # type: ignore[method-assign]  # another node finishes the block meanwhile
    assert await slow.claim() is None
    assert group.list_keys("units/") == [f"units/q/{block:08d}/done" for block in range(2)]


async def test_foreign_objects_are_ignored(group: NodeGroup) -> None:
    for key in ("units/q/00000000/claim-0000", "units/q/readme", "units/q/00000099/done", "units/q/00000001/other"):
        await group.mailbox.put(key, b"junk")
    trained: list[tuple[str, int]] = []
    await work(UnitClaims(group.node("a"), "q", 4, 2), group, 0.1, trained, "a")
    assert sorted(unit for _, unit in trained) == [0, 1, 2, 3]


@pytest.mark.parametrize(("name", "units", "block"), [("../x", 4, 2), ("q", -1, 2), ("q", 4, 0)])
async def test_invalid_queues(group: NodeGroup, name: str, units: int, block: int) -> None:
    with pytest.raises(ConfigurationError):
        UnitClaims(group.node("a"), name, units, block)
