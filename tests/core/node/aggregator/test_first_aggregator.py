"""Nodes divide the first round of a shared job."""

import asyncio

import pytest

from gradientmail_core import DiLoCo
from gradientmail_core.protocol.keys import ClaimKey
from tests.core.node.jobs import Cluster
from tests.simulator.node import wait_until_done
from tests.simulator.stored_run import read_commit_log
from tests.simulator.virtual_time import run_virtually


@pytest.mark.parametrize(("fault", "expected"), [(None, "ab"), ("garbage", "aa"), ("crash", "aa"), ("learner", "aa")])
def test_each_first_round_finds_an_aggregator(fault, expected):
    async def train(loop):
        cluster = Cluster(loop, 12, DiLoCo(fragments=2))
        nodes = [cluster.start("a", 5.0, min_nodes=2)]
        await asyncio.sleep(3.0)
        if fault == "garbage":
            await cluster.shared.put(ClaimKey(3, 0).path, b"[]")
        nodes.append(cluster.start("b", 5.0, min_nodes=2, role="learner" if fault == "learner" else "both"))
        if fault == "crash":
            await asyncio.sleep(3.0)
            await nodes.pop().kill()
        await wait_until_done(nodes)
        return "".join(record.node for record in await read_commit_log(cluster.shared) if record.round < 4)

    assert run_virtually(train) == expected
