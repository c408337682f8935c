"""Nodes that finish together are merged together."""

import pytest

from gradientmail_core import DiLoCo
from gradientmail_core.mailbox.memory import MemoryMailbox
from gradientmail_core.node.rounds.snapshots import EncodedSnapshot
from tests.simulator.node import SimulatedNode, wait_until_done
from tests.simulator.store import NetworkConditions, SimulatedStore
from tests.simulator.stored_run import read_commit_log
from tests.simulator.virtual_time import VirtualClock, run_virtually


class SlowEncoding(VirtualClock):
    async def compute(self, work):
        result = work()
        await self.sleep(0.2 if isinstance(result, EncodedSnapshot) else 0.0)
        return result


@pytest.mark.parametrize("slow", ["a", "b"])
def test_aggregator_that_leaves_waits_for_its_own_snapshot(slow):
    async def train(loop):
        store, nodes = MemoryMailbox("run"), []
        for seed, name in enumerate("ab"):
            clock = SlowEncoding(loop) if name == slow else VirtualClock(loop)
            mailbox = SimulatedStore(store, clock, seed, NetworkConditions(0.001, 1e9, ordered=True))
            settings = DiLoCo(sync_every=10, overlap_steps=0, quorum_size=2, follow=False)
            step_seconds = 1.01 if name == slow else 1.0
            nodes.append(SimulatedNode(name, mailbox, settings, clock, seed, 15, step_seconds, min_nodes=2).launch())
        await wait_until_done(nodes)
        return await read_commit_log(store)

    assert [record.participant_count for record in run_virtually(train)] == [2, 2]
