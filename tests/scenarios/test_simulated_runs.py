"""Simulated runs from start to end."""

import asyncio

import numpy as np
import pytest

from gradientmail_core.algorithms.diloco import DiLoCo
from gradientmail_core.errors import RunMismatch
from gradientmail_core.events import RoundCommitted, RoundTakenOver
from tests.core.membership.parts import TIMEOUTS, Place
from tests.simulator.node import wait_until_done
from tests.simulator.stored_run import find_broken_links, read_commit_log
from tests.simulator.tests.committed_parameters import read_committed_parameters
from tests.simulator.virtual_time import VirtualLoop
from tests.virtual import in_virtual_time

SETTINGS = DiLoCo(sync_every=20, fragments=4, grace_seconds=0.5)


@in_virtual_time
async def commit_log_of_run(loop: VirtualLoop, seed: int) -> list[bytes]:
    """Return the records of a run of three nodes."""
    place = Place(loop, seeds=100 * seed)
    await wait_until_done([place.launch(name, settings=SETTINGS, min_nodes=2, steps=60) for name in ("a", "b", "c")])
    return [record.encode() for record in await read_commit_log(place.mailbox)]


async def test_single_node_commits_every_round(place: Place) -> None:
    node = place.launch("a", settings=SETTINGS)
    await wait_until_done([node])
    records = await read_commit_log(place.mailbox)
    assert [record.round for record in records] == list(range(4, 4 + 23)), "the last three contain its last steps"
    parameters = await read_committed_parameters(place.mailbox)
    for name, values in node.model.values.items():
        assert np.array_equal(values, parameters[name])


async def test_nodes_end_with_committed_parameters(place: Place) -> None:
    nodes = [place.launch(name, settings=SETTINGS, min_nodes=2) for name in ("a", "b")]
    await wait_until_done(nodes)
    records = await read_commit_log(place.mailbox)
    # A node whose last round came a step before its end merges that step alone.
    assert all(len(record.participants) == 2 for record in records[:-1]), [len(r.participants) for r in records]
    parameters = await read_committed_parameters(place.mailbox)
    for node in nodes:
        for name, values in node.model.values.items():
            assert np.array_equal(values, parameters[name]), (node.name, name)


async def test_killed_aggregator_is_replaced(place: Place) -> None:
    nodes = [place.launch(name, settings=SETTINGS, steps=600, min_nodes=3) for name in ("a", "b", "c")]
    await asyncio.sleep(20)
    assert not place.events(RoundTakenOver)
    await nodes[0].kill()
    before = len(await read_commit_log(place.mailbox))
    await asyncio.sleep(12.0 + 5.0)
    after = await read_commit_log(place.mailbox)
    assert len(after) - before >= 4
    fragments = {record.round % 4 for record in after[before:]}
    assert fragments == {0, 1, 2, 3}
    await wait_until_done(nodes[1:])
    assert not await find_broken_links(place.mailbox)


async def test_late_node_is_merged(place: Place) -> None:
    first = [place.launch(name, settings=SETTINGS, steps=400, min_nodes=2) for name in ("a", "b")]
    await asyncio.sleep(15)
    late = place.launch("c", settings=SETTINGS, steps=200)
    await wait_until_done([*first, late])
    records = await read_commit_log(place.mailbox)
    merged = [record.round for record in records if "c" in {p.node for p in record.participants}]
    assert len(merged) >= 20
    parameters = await read_committed_parameters(place.mailbox)
    for name, values in first[0].model.values.items():
        assert np.array_equal(values, parameters[name])


@pytest.mark.parametrize("seed", range(3))
def test_equal_seeds_give_equal_commits(seed: int) -> None:
    assert commit_log_of_run(seed) == commit_log_of_run(seed)


async def test_all_nodes_aggregate(place: Place) -> None:
    nodes = [place.launch(name, settings=SETTINGS, min_nodes=4, steps=300) for name in ("a", "b", "c", "d")]
    await wait_until_done(nodes)
    records = await read_commit_log(place.mailbox)
    assert {record.node for record in records[len(records) // 2 :]} == {"a", "b", "c", "d"}
    assert len(place.events(RoundCommitted)) == len(records)


@pytest.mark.parametrize("new_run", [False, True])
async def test_nodes_stop_if_their_run_is_gone(place: Place, new_run: bool) -> None:
    """As if somebody emptied the directory, or its file system was no longer mounted. Each would train alone."""
    nodes = [place.launch(name, settings=SETTINGS, steps=10_000, min_nodes=2) for name in ("a", "b")]
    await asyncio.sleep(20)
    for key in place.listed():
        await place.mailbox.delete(key)
    if new_run:
        place.launch("c", settings=SETTINGS, steps=10_000)
    await asyncio.sleep(2 * TIMEOUTS.lease)
    for node in nodes:
        assert node.engine is not None
        assert isinstance(node.engine.failure, RunMismatch) and "no longer holds" in str(node.engine.failure)
