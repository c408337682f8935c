import asyncio

from gradientmail_core.events import RoundCommitted, SessionEnded
from gradientmail_core.mailbox import MemoryMailbox
from gradientmail_core.protocol.heartbeats_and_node_timeouts import Timeouts
from gradientmail_core.session.admin.lone_syncer import run_syncer
from tests.core.membership.parts import Place
from tests.simulator.node import wait_until_done
from tests.simulator.stored_run import read_commit_log
from tests.simulator.virtual_time import VirtualClock


async def run_syncer_at(place: Place, stopping: asyncio.Event) -> int:
    return await run_syncer(
        place.mailbox,
        node="s",
        stopping=stopping,
        timeouts=Timeouts(lease=12.0),
        clock=VirtualClock(place.loop),
        callbacks=[lambda event: place.log.append(("s", event))],
    )


async def aggregators_during(place: Place, seconds: float) -> set[str]:
    """The nodes that commit rounds in the next seconds."""
    before = len(await read_commit_log(place.mailbox))
    await asyncio.sleep(seconds)
    return {record.node for record in (await read_commit_log(place.mailbox))[before:]}


async def test_syncer_aggregates_until_it_leaves(place: Place) -> None:
    stopping = asyncio.Event()
    syncer = asyncio.ensure_future(run_syncer_at(place, stopping))
    await asyncio.sleep(5)
    nodes = [place.launch(name, steps=1200, min_nodes=2) for name in "ab"]
    await asyncio.sleep(20)
    assert await aggregators_during(place, 20) == {"s"}
    stopping.set()
    assert await syncer > 0
    await asyncio.sleep(10)
    assert await aggregators_during(place, 20) <= {"a", "b"}
    await wait_until_done(nodes)
    assert any(name == "s" and isinstance(event, SessionEnded) for name, event in place.log)
    records = await read_commit_log(place.mailbox)
    assert all(later.next_step > later.step for later in records)


async def test_learners_depend_on_a_syncer(place: Place) -> None:
    nodes = [place.launch(name, steps=400, role="learner", min_nodes=2) for name in "ab"]
    await asyncio.sleep(10)
    assert not await read_commit_log(place.mailbox)
    stopping = asyncio.Event()
    syncer = asyncio.ensure_future(run_syncer_at(place, stopping))
    await wait_until_done(nodes)
    stopping.set()
    await syncer
    records = await read_commit_log(place.mailbox)
    assert {record.node for record in records} == {"s"} and len(records) > 10
    assert all(event.participants for event in place.events(RoundCommitted))


async def test_syncer_can_stop_before_there_is_a_run(place: Place) -> None:
    stopping = asyncio.Event()
    syncer = asyncio.ensure_future(run_syncer_at(place, stopping))
    await asyncio.sleep(5)
    stopping.set()
    assert await syncer == 0


async def test_syncer_can_stop_while_the_store_is_down(place: Place) -> None:
    class SilentMailbox(MemoryMailbox):
        async def get(self, key: str, *, limit: int | None = None) -> bytes | None:
            await asyncio.Event().wait()
            raise AssertionError

    place.mailbox, stopping = SilentMailbox("run"), asyncio.Event()
    syncer = asyncio.ensure_future(run_syncer_at(place, stopping))
    await asyncio.sleep(30)
    assert not syncer.done()
    stopping.set()
    async with asyncio.timeout(20):
        assert await syncer == 0
    assert "before it had joined" in place.events(SessionEnded)[-1].reason
