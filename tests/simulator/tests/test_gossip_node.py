"""Simulated gossip nodes."""

import asyncio

import numpy as np

from gradientmail_core.events import SessionEnded
from tests.core.modes.gossip.parts import Place
from tests.simulator.gossip_node import NoisyQuadratic
from tests.virtual import in_virtual_time


def test_quadratic_converges():
    model = NoisyQuadratic(rate=0.1, sigma=0.1, minimum=3.0)
    noise = np.random.default_rng(0)
    for _ in range(200):
        model.train(noise)
    assert np.abs(model.flatten() - 3.0).max() < 0.3 and model.flatten().std() > 0.0


async def test_node_trains_and_leaves(gossip):
    node = gossip.launch("a", steps=50)
    await gossip.ended()
    ends = gossip.events(SessionEnded)
    assert node.learner.state.local_step == 50 and [event.reason for event in ends] == [""]
    assert np.abs(node.model.flatten() - 1.0).max() < 0.5


async def test_killed_node_writes_nothing(gossip):
    node = gossip.launch("a", steps=10**6)
    await asyncio.sleep(10.0)
    await node.kill()
    before = gossip.listed()
    await asyncio.sleep(100.0)
    after = gossip.listed()
    ends = gossip.events(SessionEnded)
    assert before == after and not ends


@in_virtual_time
async def run_three_nodes(loop):
    """Return all keys and parameters at the end."""
    gossip = Place(loop)
    for name in "abc":
        gossip.launch(name, steps=60, min_nodes=3)
    await gossip.ended()
    return gossip.listed(), [node.model.flatten().tobytes() for node in gossip.nodes]


def test_run_is_reproducible():
    assert run_three_nodes() == run_three_nodes()
