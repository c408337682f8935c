"""Simulated jobs in which steps or machines give NaN."""

import asyncio

import numpy as np
import pytest

from gradientmail_core import DiLoCo
from gradientmail_core.events import NodeFaulty, StepSkipped
from gradientmail_core.inspect.faulty_nodes import find_faulty_nodes
from gradientmail_core.protocol.update_checks import MAX_SKIPPED
from tests.core.node.jobs import Cluster
from tests.simulator.random_jobs import MarkedModel
from tests.simulator.stored_run import read_commit_log

STEPS = 60


class FailingModel(MarkedModel):
    def __init__(self, bad_steps):
        super().__init__(tensors=4, elements=STEPS)
        self._bad_steps = bad_steps
        self._has_bad_momentum = False

    def train_step_of_job(self, step, noise):
        super().train_step_of_job(step, noise)
        self._has_bad_momentum |= step in self._bad_steps
        if self._has_bad_momentum:
            self.poison(np.nan)

    def reset_optimizer(self):
        self._has_bad_momentum = False

    def find_untrained(self):
        values = np.vstack(list(self.values.values()))
        return np.flatnonzero(~(values < 0).all(axis=0)).tolist()


async def train(cluster, **bad_steps):
    nodes = [cluster.start(name, model=FailingModel(bad)) for name, bad in bad_steps.items()]
    _, running = await asyncio.wait([node.task for node in nodes], timeout=20 * STEPS)
    assert not running
    return nodes


def find_events(kind, *nodes):
    return [event for node in nodes for _, event in node.events if isinstance(event, kind)]


@pytest.mark.parametrize(
    ("names", "fragments", "bad"), [("ab", 1, [0, 30, 59]), ("abc", 2, [7, 8, 41]), ("ab", 4, [20, 21, 22, 23, 24])]
)
async def test_bad_steps_are_named_and_skipped_without_blame(loop, names, fragments, bad):
    cluster = Cluster(loop, STEPS, DiLoCo(fragments=fragments))
    for node in await train(cluster, **dict.fromkeys(names, bad)):
        assert node.failure is None
        assert node.model.find_untrained() == bad
        assert sorted(one.step - 1 for one in find_events(StepSkipped, node)) == bad
        assert not find_events(NodeFaulty, node)
    status = find_faulty_nodes(await read_commit_log(cluster.shared))
    assert status.warnings == tuple(f"Warning: {StepSkipped(step + 1)}." for step in bad)


async def test_faulty_machine_is_found_and_costs_no_step(loop):
    healthy, faulty = await train(Cluster(loop, STEPS), a=[], b=range(10, STEPS))
    assert healthy.model.find_untrained() == []
    assert {one.node for one in find_events(NodeFaulty, healthy)} == {"b"}
    assert "hardware" in str(faulty.failure)


async def test_lone_machine_names_the_step_and_the_next_one_skips_it(loop):
    cluster = Cluster(loop, STEPS)
    (lone,) = await train(cluster, a=[17])
    assert "Step 18 gives NaN" in str(lone.failure)
    (second,) = await train(cluster, b=[17])
    assert second.model.find_untrained() == [17]
    assert not find_events(NodeFaulty, lone, second)


async def test_diverged_training_ends_after_a_few_skips(loop):
    nodes = await train(Cluster(loop, STEPS), a=range(20, STEPS), b=range(20, STEPS))
    assert all("gives NaN" in str(node.failure) for node in nodes)
    assert MAX_SKIPPED <= len(set(find_events(StepSkipped, *nodes))) < MAX_SKIPPED + len(nodes)
    assert not find_events(NodeFaulty, *nodes)
