import asyncio
import threading

import pytest

import gradientmail_core as gm
from gradientmail_core.errors import MailboxUnsupported
from gradientmail_core.mailbox.base import CreateGuarantee
from gradientmail_core.modes.patterns.barrier import wait_at_barrier
from gradientmail_core.modes.patterns.node_context import NodeContext
from gradientmail_core.modes.patterns.ranks import Ranks
from gradientmail_core.modes.patterns.unit_claims import UnitClaims
from tests.core.mailbox.defective import RacyStore, UnconditionalStore
from tests.core.modes.patterns.node_group import NodeGroup
from tests.simulator.node import ToyModel

NODES = "abcd"


def racing_nodes(group: NodeGroup, guarantee: CreateGuarantee) -> list[NodeContext]:
    """Nodes on a store that checks for the object and writes it a second later."""
    group.mailbox = racing = RacyStore("group")
    racing.gap = 1.0
    return [group.node(node, guarantee) for node in NODES]


async def test_units_on_a_racy_store(group: NodeGroup) -> None:
    worked: list[int] = []

    async def work(context: NodeContext) -> None:
        claims = UnitClaims(context, "data", 12, 2)
        while (block := await claims.claim()) is not None:
            worked.extend(block.units)
            await asyncio.sleep(5.0)
            await claims.finish(block)

    await asyncio.gather(*map(work, racing_nodes(group, "racy")))
    assert sorted(worked) == list(range(12))


async def test_ranks_on_a_racy_store(group: NodeGroup) -> None:
    ranks = [Ranks(context, 4) for context in racing_nodes(group, "racy")]
    held = await asyncio.gather(*(each.acquire() for each in ranks))
    assert {key.rank for key in held} == set(range(4))
    assert all([await each.still_holds(key) for each, key in zip(ranks, held, strict=True)])
    await group.mailbox.put(held[0].path, group.node("late", "racy").make_claim().encode())
    assert not await ranks[0].still_holds(held[0])


async def test_racy_store_without_read_back(group: NodeGroup) -> None:
    ranks = [Ranks(context, 4) for context in racing_nodes(group, "atomic")]
    held = await asyncio.gather(*(each.acquire() for each in ranks))
    assert len({key.rank for key in held}) < 4


async def test_barrier_on_a_racy_store(group: NodeGroup) -> None:
    await asyncio.gather(*(wait_at_barrier(context, "start", 4) for context in racing_nodes(group, "racy")))


async def test_claims_need_conditional_writes(group: NodeGroup) -> None:
    context = group.node("a", "none")
    with pytest.raises(MailboxUnsupported, match="Ranks need a store with conditional writes") as caught:
        Ranks(context, 4)
    assert "fixed part" in caught.value.remedy and "doctor" in caught.value.remedy
    with pytest.raises(MailboxUnsupported, match="Shared queues need"):
        UnitClaims(context, "data", 4, 1)


def test_session_without_conditional_writes() -> None:
    mailbox, settings = UnconditionalStore("run"), gm.DiLoCo(sync_every=4, fragments=2)

    def session(node: str, ranks: int | None = None) -> gm.Session:
        model = ToyModel()
        return gm.Session(model, mailbox=mailbox, algorithm=settings, node=node, syncer="a", ranks=ranks, callbacks=[])

    with session("a") as first, session("b") as second:
        other = threading.Thread(target=lambda: second.barrier("start", 2, timeout=60))
        other.start()
        first.barrier("start", 2, timeout=60)
        other.join(60)
        with pytest.raises(MailboxUnsupported, match="Shared queues"):
            first.shared_queue(units=4)
    with pytest.raises(MailboxUnsupported, match="Ranks"):
        session("a", ranks=2).join()
