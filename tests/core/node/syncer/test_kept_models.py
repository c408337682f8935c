"""A node that keeps a model, and another one that deletes it at the same time."""

import asyncio

from gradientmail_core import DiLoCo
from gradientmail_core.protocol.job_records import Job
from gradientmail_core.protocol.kept_records import KEPT
from tests.simulator.node import SimulatedNode
from tests.simulator.store import SharedStore, SimulatedStore
from tests.simulator.virtual_time import VirtualClock, run_virtually


class LateStore(SimulatedStore):
    delay = 0.0

    async def create(self, key, body):
        if key.startswith(KEPT):
            delay, self.delay = self.delay, 0.0
            await asyncio.sleep(delay)
        return await super().create(key, body)


def test_model_that_is_deleted_before_it_is_listed_is_replaced_by_a_newer_one():
    async def run(loop):
        shared, clock = SharedStore(), VirtualClock(loop)
        common = {"steps": 0, "step_seconds": 1.0, "job": Job(1000), "min_nodes": 2}
        a, b = (
            SimulatedNode(role, LateStore(shared, clock, seed), DiLoCo(), clock, seed, role=role, **common).launch()
            for seed, role in enumerate(("both", "learner"))
        )
        await asyncio.sleep(30)
        b.mailbox.delay, first = 30.0, b.engine.rounds_seen
        held = await b.engine.kept.hold(60)
        assert held.model.versions[0] > first + 5
        await asyncio.sleep(30)
        assert (await a.engine.kept.load(held.model.id))[0].tobytes() == held.parameters[0].tobytes()

        prefix = f"blobs/{held.model.versions[0]:010d}/"
        assert await shared.list_all(prefix)
        await a.engine.kept.release(60)
        await asyncio.sleep(30)
        assert not await shared.list_all(prefix)
        await asyncio.gather(a.kill(), b.kill())

    run_virtually(run)
