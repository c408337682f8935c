"""A node that trains a large model alone commits rarely, but only for as long as it is alone."""

import asyncio

import pytest

from gradientmail_core import DiLoCo
from gradientmail_core.node.aggregator import aggregator
from tests.core.node.jobs import Cluster
from tests.simulator.stored_run import read_commit_log


@pytest.mark.parametrize("joins_at", [35, 60])
async def test_newcomer_is_merged_after_a_few_steps(loop, monkeypatch, joins_at):
    monkeypatch.setattr(aggregator, "choose_lone_interval", lambda seconds: 300.0)
    cluster = Cluster(loop, 200, DiLoCo(fragments=2))
    nodes = [cluster.start("a", 10.0)]
    await asyncio.sleep(joins_at)
    nodes.append(cluster.start("b", 10.0))
    await asyncio.sleep(45)
    for node in nodes:
        await node.kill()
    shared = [record for record in await read_commit_log(cluster.shared) if record.participant_count == 2]
    assert {record.round % 2 for record in shared} == {0, 1}
