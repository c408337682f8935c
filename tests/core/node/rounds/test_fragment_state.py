"""What a node knows of a fragment, and when it makes its learner publish."""

from dataclasses import replace

import pytest

from gradientmail_core.protocol.keys import SnapshotKey
from tests.core.membership.parts import SETTINGS, Bench, Place
from tests.simulator.virtual_time import VirtualLoop


@pytest.fixture
def bench(loop: VirtualLoop, place: Place) -> Bench:
    """Node ``a``, which aggregates the rounds of fragment 0."""
    return loop.run_until_complete(Bench.create(place))


async def test_run_view_follows_open_round(bench: Bench) -> None:
    assert bench.run_view.aggregators[0] == "a" and bench.run_view.open_rounds[0] == bench.state.round.number == 2
    bench.see_heartbeats("a")
    bench.publish()
    await bench.run_until_commit()
    assert bench.run_view.open_rounds[0] == bench.state.round.number == 4


@pytest.mark.parametrize(("node", "expected"), [("a", True), ("b", False)])
async def test_commit_names_aggregator(place: Place, node: str, expected: bool) -> None:
    bench = await Bench.create(place, node)
    assert bench.state.is_aggregator == expected
    assert not bench.fragment.is_aggregating


async def test_is_aggregating_while_snapshots_wait(place: Place) -> None:
    bench = await Bench.create(place, settings=replace(SETTINGS, grace_seconds=5.0))
    bench.see_heartbeats("a", "b", "c")
    bench.publish()
    await bench.run_for(0.5)
    assert bench.fragment.is_aggregating
    await bench.run_until_commit()
    assert not bench.fragment.is_aggregating


@pytest.mark.parametrize(
    ("quorum_size", "learners", "needed"), [(1, "a", 1), (2, "a", 1), (2, "ab", 2), (2, "abc", 2), (3, "", 1)]
)
async def test_quorum_never_exceeds_learners(place: Place, quorum_size: int, learners: str, needed: int) -> None:
    bench = await Bench.create(place, settings=replace(SETTINGS, quorum_size=quorum_size))
    bench.see_heartbeats(*learners)
    assert bench.state.quorum_needed() == needed


async def test_leaving_node_that_reported_counts_for_quorum(place: Place) -> None:
    bench = await Bench.create(place, settings=replace(SETTINGS, quorum_size=2))
    bench.see_heartbeats("a", state="d")
    bench.see_heartbeats("b")
    assert bench.state.quorum_needed() == 1
    bench.run_view.update_from_listing([SnapshotKey(2, "a")])
    assert bench.state.quorum_needed() == 2
