"""A node that is alone commits only for a restart, and for a node that comes."""

import asyncio

import pytest

from gradientmail_core.algorithms.merge_interval import LONGEST_BACKUP_INTERVAL
from gradientmail_core.events import SnapshotRefused
from gradientmail_core.protocol.update_checks import Rate
from gradientmail_core.protocol.upload_compression import PayloadUploader
from tests.core.node.jobs import Cluster
from tests.simulator.node import ToyModel, wait_until_done


def start(cluster, name, parameters=60e6, **options):
    uploader = PayloadUploader(1e9, is_measured=True)
    scale = parameters / ToyModel().schema.elements
    return cluster.start(name, uploader=uploader, scale=scale, rest_seconds=0.5, **options)


@pytest.mark.parametrize(("parameters", "seconds"), [(60e6, 60), (1e9, LONGEST_BACKUP_INTERVAL)])
async def test_lone_node_commits_as_often_as_a_restart_needs(loop, parameters, seconds):
    cluster = Cluster(loop, 400)
    times = {}
    node = start(
        cluster, "a", parameters, on_snapshot=lambda one: times.setdefault(one.fragment, []).append(loop.time())
    )
    await wait_until_done([node])

    assert cluster.steps == list(range(400))
    for moments in times.values():
        assert 400 // (seconds + 10) <= len(moments) - 1 <= 400 // seconds


async def test_crash_of_a_lone_node_loses_only_the_steps_since_that_commit(loop):
    cluster = Cluster(loop, 200)
    first = start(cluster, "a")
    await asyncio.sleep(110)
    await first.kill()
    await wait_until_done([start(cluster, "b")])

    assert set(cluster.steps) == set(range(200))
    assert 0 < len(cluster.steps) - 200 <= 60


async def test_newcomer_begins_soon_and_with_the_postponed_steps(loop):
    cluster = Cluster(loop, 400)
    first = start(cluster, "a")
    await asyncio.sleep(45)
    trained_alone = cluster.count("a")
    arrived_at = loop.time()
    second = start(cluster, "b")
    while not cluster.count("b"):
        await asyncio.sleep(0.05)

    assert cluster.count("a") - trained_alone < 10
    assert min(counters.version for counters in second.learner.state.counters) > 0
    assert min(fragment.state.latest.committed_at for fragment in second.engine.fragments) > arrived_at
    await wait_until_done([first, second])
    assert cluster.steps == list(range(400))


class SteadyModel(ToyModel):
    """Each step moves the weights by Adam's whole rate, which many steps together seldom do."""

    def __init__(self):
        super().__init__()
        self.rate = Rate(0.01, is_adaptive=True)

    def train_step_of_job(self, step, noise):
        for values in self.values.values():
            values -= self.rate.value


async def test_newcomer_casts_no_doubt_on_the_postponed_steps(loop):
    cluster = Cluster(loop, 400)
    first = start(cluster, "a", model=SteadyModel())
    await asyncio.sleep(115)
    await wait_until_done([first, start(cluster, "b", model=SteadyModel())])

    assert cluster.steps == list(range(400))
    assert not [event for _, event in first.events if isinstance(event, SnapshotRefused)]
