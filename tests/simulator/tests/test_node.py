"""Simulated nodes."""

import asyncio
from dataclasses import replace

import numpy as np
import pytest

from gradientmail_core.algorithms.partition import ByBytes
from gradientmail_core.errors import SchemaMismatch
from gradientmail_core.events import RunJoined, SnapshotPublished
from gradientmail_core.node.learner.messages import LoadedCommit
from gradientmail_core.tensors.schema import Schema
from tests.core.membership.parts import SETTINGS, Place
from tests.simulator.node import ToyModel, wait_until_done
from tests.simulator.stored_run import read_commit_log

QUICK = replace(SETTINGS, grace_seconds=0.3)


def test_model_reads_written_fragments() -> None:
    model = ToyModel(tensors=3, elements=10, fill=1.0)
    for fragments in (1, 2, 3):
        for layout in ByBytes().layouts(model.schema, fragments):
            values = np.arange(layout.size, dtype=np.float32)
            model.write(layout, values)
            out = np.empty(layout.size, np.float32)
            model.read(layout, out)
            assert np.array_equal(out, values)


def test_model_can_be_split_by_rows() -> None:
    model = ToyModel(tensors=1, elements=10)
    layouts = ByBytes().layouts(model.schema, 3)
    assert sum(layout.size for layout in layouts) == 10 and len(layouts) == 3
    for number, layout in enumerate(layouts):
        model.write(layout, np.full(layout.size, number, np.float32))
    assert sorted(set(model.values["block.0.weight"])) == [0.0, 1.0, 2.0]


def test_training_depends_on_the_noise() -> None:
    first, same, other = ToyModel(), ToyModel(), ToyModel()
    for model, seed in ((first, 0), (same, 0), (other, 1)):
        model.train(np.random.default_rng(seed))
    assert all((values != 0.0).all() for values in first.values.values())
    assert all(np.array_equal(values, same.values[name]) for name, values in first.values.items())
    assert not np.array_equal(first.values["block.0.weight"], other.values["block.0.weight"])
    first.reset_optimizer()
    assert first.reset_count == 1


def test_equal_models_have_equal_schemas() -> None:
    assert ToyModel().schema == ToyModel(fill=3.0).schema
    assert isinstance(ToyModel(tensors=2).schema, Schema) and len(ToyModel(tensors=2).schema.tensors) == 2


async def test_node_trains_and_reports_events(place: Place) -> None:
    commits: list[LoadedCommit] = []
    node = place.launch("a", settings=QUICK, steps=50, step_seconds=0.5, on_commit=commits.append)
    await wait_until_done([node])
    assert node.learner is not None and node.learner.state.local_step == 50
    assert 25.0 <= place.loop.time() < 30.0
    assert [type(event) for _, event in node.events].count(RunJoined) == 1
    assert [moment for moment, _ in node.events] == sorted(moment for moment, _ in node.events)
    records = [commit.latest.record for commit in commits if commit.latest.record]
    assert sorted(records, key=lambda record: record.round) == await read_commit_log(place.mailbox)


async def test_killed_node_writes_nothing(place: Place) -> None:
    node = place.launch("a", settings=QUICK, steps=1000)
    await asyncio.sleep(15.0)
    await node.kill()
    before = place.listed()
    await asyncio.sleep(60.0)
    assert place.listed() == before
    assert place.listed("commits/") and not any("-x" in key for key in place.listed("live/heartbeats/"))


async def test_paused_node_continues(place: Place) -> None:
    node = place.launch("a", settings=QUICK, steps=100)
    await asyncio.sleep(5.0)
    node.paused = True
    await asyncio.sleep(0.2)
    assert node.learner is not None
    before = node.learner.state.local_step
    await asyncio.sleep(30.0)
    assert node.learner.state.local_step == before
    node.paused = False
    await wait_until_done([node])
    assert node.learner.state.local_step == 100


async def test_step_time_can_change(place: Place) -> None:
    node = place.launch("a", settings=QUICK, steps=100)
    await asyncio.sleep(5.0)
    node.step_seconds = 1.0
    await wait_until_done([node])
    assert 50.0 < place.loop.time() < 65.0


@pytest.mark.parametrize(("overlap", "stalls"), [(None, False), (0, True)])
async def test_only_overlap_steps_stall_training(place: Place, overlap: int | None, stalls: bool) -> None:
    settings = replace(QUICK, overlap_steps=overlap, follow=False, in_flight=2)
    nodes = [place.launch(name, settings=settings, steps=100, min_nodes=2) for name in ("a", "b")]
    await asyncio.sleep(9.0)
    assert all((node.stall_seconds > 0) == stalls for node in nodes)
    await wait_until_done(nodes)
    assert len(place.events(SnapshotPublished)) >= 18


async def test_node_failure_is_raised(place: Place) -> None:
    await wait_until_done([place.launch("a", settings=QUICK, steps=10)])
    with pytest.raises(SchemaMismatch):
        await wait_until_done([place.launch("b", settings=QUICK, model=ToyModel(tensors=2))])
