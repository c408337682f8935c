"""Kept models under random faults, with nodes that hold and release them at any moment."""

import asyncio
import itertools
import random
from dataclasses import replace

import pytest

from gradientmail_core.job.position import Interval
from gradientmail_core.job.saving import Saving
from gradientmail_core.node.syncer.kept_models import KeptModels
from gradientmail_core.protocol.job_records import Job
from gradientmail_core.protocol.kept_records import KeptList
from tests.simulator import random_runs, scenario


class HoldingJob(random_runs.RandomRun):
    """Unlike ``RandomJob``, it has all formats, so that a kept model may need a copy and many changes."""

    def __init__(self, loop, drawn):
        super().__init__(loop, drawn)
        self._invariants.may_leave = True
        self.steps = itertools.count(1)
        self.best = None

    def _make_node(self, number):
        node = super()._make_node(number)
        node.job = Job(
            round(1.5 * scenario.FAULT_SECONDS * sum(1 / seconds for seconds in self._scenario.step_seconds))
        )

        def begin(_):
            node.on_job_step = lambda step: None
            node.engine.kept.saving = Saving((Interval(40),), limit=2)
            node.engine.add_background_task(self.keep_holding(node))

        node.on_job_step = begin
        return node

    async def keep_holding(self, node):
        """The first model that is held stays the best one, and every node loads it again and again."""
        kept = node.engine.kept
        rng = random.Random(node.seed)
        while True:
            await asyncio.sleep(rng.uniform(2, 12))
            held = await kept.hold(step := next(self.steps))
            self.best = self.best or held
            await asyncio.sleep(rng.uniform(0, 8))
            await kept.release(step, [self.best.model.id])
            if self._faults_ended:  # the initial model, which it may need, has arrived by then
                loaded = await kept.load(self.best.model.id)
                assert [array.tobytes() for array in loaded] == [array.tobytes() for array in self.best.parameters]

    async def _finish(self):
        await self._shut_down()


def find_violations(seed):
    drawn = scenario.draw_scenario(seed)
    faults = tuple(fault for fault in drawn.faults if not isinstance(fault, scenario.PoisonModel))
    drawn = replace(drawn, settings=replace(drawn.settings, global_batch_size=None), roles=(), faults=faults)
    return random_runs.run_scenario(drawn, lambda loop: HoldingJob(loop, drawn)).violations


@pytest.mark.parametrize("seeds", [range(3), pytest.param(range(3, 60), marks=pytest.mark.soak)])
def test_held_models_survive_faults_and_the_rest_is_deleted(seeds):
    assert {seed: found for seed in seeds if (found := find_violations(seed))} == {}


def test_cleanup_that_ignores_kept_models_is_found(monkeypatch):
    monkeypatch.setattr(KeptList, "needs", lambda kept, round: False)
    assert any("has lost a payload" in text for seed in range(10) for text in find_violations(seed))


def test_store_that_keeps_growing_is_found(monkeypatch):
    monkeypatch.setattr(KeptModels, "keep_sweeping", lambda kept: asyncio.sleep(0))
    assert any("are not deleted" in text for seed in range(10) for text in find_violations(seed))
