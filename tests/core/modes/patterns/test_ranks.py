import asyncio

import pytest

from gradientmail_core.errors import ConfigurationError
from gradientmail_core.modes.patterns.ranks import Ranks
from gradientmail_core.protocol.pattern_records import RankKey
from tests.core.modes.patterns.node_group import NodeGroup


async def test_each_node_gets_its_own_rank(group: NodeGroup) -> None:
    keys = await asyncio.gather(*(Ranks(group.node(node), 3).acquire() for node in "abc"))
    assert sorted(key.rank for key in keys) == [0, 1, 2]
    late = asyncio.ensure_future(Ranks(group.node("d"), 3).acquire())
    await asyncio.sleep(30)
    assert not late.done() and any("all 3 are taken" in str(event) for event in group.events)
    group.dead.add("b")
    assert (await late).rank == keys[1].rank


async def test_slow_node_gets_its_rank_back(group: NodeGroup) -> None:
    slow, successor = Ranks(group.node("slow"), 1), Ranks(group.node("successor"), 1)
    own = await slow.acquire()
    group.dead.add("slow")
    taken_over = await successor.acquire()
    assert taken_over == RankKey(0, 1) and await successor.still_holds(taken_over)
    group.dead.remove("slow")
    assert await slow.still_holds(own)
    assert not await successor.still_holds(taken_over)
    assert group.list_keys("ranks/") == [own.path]


async def test_order_stays_with_the_node_that_took_it_over(group: NodeGroup) -> None:
    slow, successor = Ranks(group.node("slow"), 9, "orders"), Ranks(group.node("successor"), 9, "orders")
    await slow.acquire()
    group.dead.add("slow")
    taken_over = await successor.acquire()
    assert taken_over == RankKey(0, 1, "orders")
    group.dead.remove("slow")
    assert await successor.still_holds(taken_over)
    restarted = Ranks(group.node("slow"), 9, "orders")
    assert (await restarted.acquire()).rank == 1


async def test_preferred_order_is_claimed_if_it_is_free(group: NodeGroup) -> None:
    ranks = [await Ranks(group.node(node), 9, "orders").acquire(preferred=3) for node in "ab"]
    assert [key.rank for key in ranks] == [3, 0]
    assert (await Ranks(group.node("a"), 9, "orders").acquire()).rank == 3, "a restarted node gets its order back"
    assert (await Ranks(group.node("c"), 9).acquire()).rank == 0, "ranks are others"


async def test_restarted_node_keeps_one_rank(group: NodeGroup) -> None:
    context = group.node("a")
    await group.mailbox.put(RankKey(2, 5).path, context.make_claim().encode())
    await group.mailbox.put(RankKey(1, 0).path, context.make_claim().encode())
    await group.mailbox.put(RankKey(0, 0).path, b"junk")
    assert await Ranks(group.node("a"), 3).acquire() == RankKey(1, 0)
    assert RankKey(2, 5).path not in group.list_keys("ranks/")


async def test_released_rank_is_free(group: NodeGroup) -> None:
    first = Ranks(group.node("a"), 1)
    await first.release(await first.acquire())
    assert (await Ranks(group.node("b"), 1).acquire()).rank == 0


@pytest.mark.parametrize("count", [0, -1, 10_000])
async def test_invalid_number_of_ranks(group: NodeGroup, count: int) -> None:
    with pytest.raises(ConfigurationError):
        Ranks(group.node("a"), count)
