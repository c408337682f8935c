"""Nodes that each make all the steps end on one model, also if their script validates at its end."""

import asyncio

import numpy as np
import pytest

from gradientmail_core.algorithms.diloco import DiLoCo
from gradientmail_core.node.node_base import LEAVE_MARGIN_SECONDS
from gradientmail_core.protocol.heartbeats_and_node_timeouts import Timeouts
from tests.simulator.node import SimulatedNode, wait_until_done
from tests.simulator.tests.committed_parameters import read_committed_parameters

STEPS = 50


@pytest.fixture
def train(place, monkeypatch):
    """Start a node for each name, which validates for its number of seconds after ``step``."""

    def start(step, step_seconds, fragments=1, **seconds):
        count_step = SimulatedNode._count_step

        async def count_and_validate(node, engine, learner):
            await count_step(node, engine, learner)
            if learner.state.local_step == step:
                engine.pause_training()
                await asyncio.sleep(seconds[node.name])
                learner.reset_step_timer()
                engine.resume_training()

        monkeypatch.setattr(SimulatedNode, "_count_step", count_and_validate)
        place.timeouts = Timeouts(lease=120.0)
        settings = DiLoCo(sync_every=30, fragments=fragments, delta_codec="F32", commit_codec=None)
        options = {"settings": settings, "steps": STEPS, "step_seconds": step_seconds, "min_nodes": len(seconds)}
        return [place.launch(name, **options) for name in seconds]

    return start


@pytest.mark.parametrize(("step_seconds", "fragments"), [(0.05, 1), (1.0, 1), (1.0, 4)])
@pytest.mark.parametrize("delay", [0.5, 3.0])
@pytest.mark.parametrize("seconds", [0.1, 300.0])
@pytest.mark.parametrize("step", [STEPS - 1, STEPS])  # mlx-lm validates before its last step, a plain loop after it
async def test_nodes_that_validate_at_the_end_have_one_model(
    place, train, step, seconds, delay, step_seconds, fragments
):
    nodes = train(step, step_seconds, fragments, a=seconds, b=seconds + delay)
    await wait_until_done(nodes)
    parameters = await read_committed_parameters(place.mailbox)
    for node in nodes:
        assert all(np.array_equal(values, parameters[name]) for name, values in node.model.values.items())


@pytest.mark.parametrize(("step", "longest_wait"), [(10, 0.0), (STEPS, LEAVE_MARGIN_SECONDS)])
async def test_leaving_node_does_not_wait_for_a_long_validation(place, train, step, longest_wait):
    nodes = train(step, 1.0, a=0.0, b=600.0)
    await wait_until_done(nodes[:1])
    assert place.loop.time() < nodes[0].started_at + STEPS + longest_wait + 3.0
    await wait_until_done(nodes)
