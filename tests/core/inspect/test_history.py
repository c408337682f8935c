import asyncio

import pytest

from gradientmail_core.algorithms.diloco import DiLoCo
from gradientmail_core.inspect.history import MAX_RECORDS, HistoryReader, RunHistory, choose_rounds
from gradientmail_core.inspect.report import describe_history
from gradientmail_core.mailbox import MeteredMailbox
from gradientmail_core.protocol.job_records import Job
from tests.core.inspect.simulated_runs import InspectedStore
from tests.simulator.node import SimulatedNode, wait_until_done


async def read(reader: HistoryReader) -> RunHistory:
    history = await reader.read()
    assert history is not None
    return history


async def test_later_readings_take_one_listing_and_the_new_records(store: InspectedStore) -> None:
    nodes = [store.node(name, steps=400, min_nodes=2) for name in "ab"]
    await asyncio.sleep(10)
    meter = MeteredMailbox(store.shared)
    reader = HistoryReader(store.host(meter), store.loop.time)
    first = await read(reader)
    assert len(first.merges) > 4 and all(merge.written is not None for merge in first.merges)
    before = meter.usage.requests
    again = await read(reader)
    assert len(again.merges) == len(first.merges) and meter.usage.requests == before + 1
    await wait_until_done(nodes)
    before = meter.usage.requests
    last = await read(reader)
    new = len(last.merges) - len(first.merges)
    assert new > 10 and meter.usage.requests == before + 1 + new
    assert last.merges == (await read(HistoryReader(store.host(), store.loop.time))).merges
    assert meter.usage.bytes_up == 0, "reading must not write"


async def test_no_run(store: InspectedStore) -> None:
    assert await HistoryReader(store.host(), store.loop.time).read() is None


@pytest.mark.parametrize("count", [0, 1, 99, 1000, MAX_RECORDS, 50_000])
def test_long_runs_are_read_in_part(count: int) -> None:
    chosen = choose_rounds(range(count))
    rounds = [round for round, _ in chosen]
    assert len(chosen) <= MAX_RECORDS and rounds == sorted(set(rounds))
    assert rounds[-99:] == list(range(count))[-99:], "the newest rounds are read without gaps"
    assert 0 <= sum(weight for _, weight in chosen) - count < 50


async def watch_job(loop):
    """Return the node of a job that is under way, and a host that reads its mailbox."""
    store = InspectedStore(loop)
    host = store.host()
    node = SimulatedNode("a", host.mailbox, DiLoCo(), host.clock, 1, 0, 1.0, job=Job(500)).launch()
    await asyncio.sleep(20)
    node.engine.run_view.data_unit = "tokens"
    await asyncio.sleep(20)
    return node, host


async def test_watching_a_job_shows_its_unit_and_a_crash(loop, monkeypatch):
    node, host = await watch_job(loop)
    reader = HistoryReader(host, loop.time)
    report = describe_history(await reader.read(), 120)
    assert (report.data_unit, report.training) == ("tokens", 1)
    await node.kill()
    await asyncio.sleep(16)
    await reader.read()
    listed, stock = [], host.mailbox.list

    async def note(*args, **kwargs):
        async for entry in stock(*args, **kwargs):
            listed.append(entry.key)
            yield entry

    monkeypatch.setattr(host.mailbox, "list", note)
    assert describe_history(await reader.read(), 120).training == 0
    assert listed and not [key for key in listed if key.startswith("job/")]
