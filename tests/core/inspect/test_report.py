import asyncio
from dataclasses import replace

import pytest

from gradientmail_core.inspect.history import HistoryReader
from gradientmail_core.inspect.report import RunReport, describe_history
from gradientmail_core.mailbox.prices import S3
from tests.core.inspect.simulated_runs import LEASE, InspectedStore
from tests.simulator.node import wait_until_done


async def describe(store: InspectedStore) -> RunReport:
    history = await HistoryReader(store.host(), store.loop.time).read()
    assert history is not None
    return describe_history(history, LEASE)


async def test_nodes_and_merges(store: InspectedStore) -> None:
    nodes = [store.node(name, steps=300, min_nodes=2) for name in "ab"]
    await asyncio.sleep(20)
    report = await describe(store)
    assert report.training == 2 and [node.name for node in report.nodes] == ["a", "b"]
    for node in report.nodes:
        assert node.step > 100 and node.merges[-3:] == ("merged",) * 3
        assert node.steps_per_second and node.tokens_per_second
    last = report.merges[-1]
    assert last.nodes == 2 and last.refused == 0 and last.tokens > 0 and last.loss is None
    assert [merge.step for merge in report.merges] == sorted(merge.step for merge in report.merges)
    await wait_until_done(nodes)


async def test_traffic_is_that_of_the_number_formats(store: InspectedStore) -> None:
    nodes = [store.node(name, steps=100, min_nodes=2) for name in "ab"]
    await wait_until_done(nodes)
    report = await describe(store)
    shared = sum(merge.nodes == 2 for merge in report.merges)
    fragment = 64  # values, half of the model
    # One node downloads the other's delta in bf16, the other one the merged parameters in fp32.
    assert report.merges[-1].bytes_down == shared * (2 + 4) * fragment
    assert replace(report, prices=S3).egress_dollars == pytest.approx(report.merges[-1].bytes_down * 0.09 / 1e9)


async def test_refusals_are_explained(store: InspectedStore) -> None:
    nodes = [store.node(name, steps=120, min_nodes=2) for name in "ab"]
    await asyncio.sleep(5)
    nodes[1].model.poison(float("nan"))
    await asyncio.sleep(4)
    report = await describe(store)
    assert any(note.startswith("Work of b was not merged") and "infinity or NaN" in note for note in report.notes)
    assert "refused" in report.nodes[1].merges
    await wait_until_done(nodes)


async def test_long_wait_names_the_missing_node(store: InspectedStore, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("gradientmail_core.inspect.report.LONG_WAIT_SECONDS", 3.0)
    nodes = [store.node(name, steps=3000, min_nodes=2) for name in "abc"]
    await asyncio.sleep(10)
    await nodes[1].kill()
    notes: list[str] = []
    for _ in range(12):
        await asyncio.sleep(1)
        notes += (await describe(store)).notes
    for node in nodes[::2]:
        await node.kill()
    waits = {note.rpartition(" s for ")[2] for note in notes}
    assert waits and waits <= {"b to merge.", "the snapshots of b."}
