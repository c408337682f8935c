from dataclasses import replace

import pytest

from gradientmail_core.node.learner.messages import LearnerLink, PublishRequest, RoundOverdue
from gradientmail_core.node.rounds.early_uploads import PublishPrompter
from gradientmail_core.node.rounds.takeover_timeout import overdue_after
from gradientmail_core.protocol.keys import SnapshotKey
from gradientmail_core.protocol.records import Estimates
from tests.core.membership.parts import TIMEOUTS, Bench, Place
from tests.simulator.virtual_time import VirtualLoop


@pytest.fixture
def bench(loop: VirtualLoop, place: Place) -> Bench:
    """Node ``a``, which aggregates the rounds of fragment 0."""
    return loop.run_until_complete(Bench.create(place))


@pytest.fixture
def prompter(bench: Bench) -> PublishPrompter:
    """The prompter of node ``a``."""
    return PublishPrompter(bench.state, LearnerLink(bench.messages.append))


# -- deadlocks ---------------------------------------------------------------------------------------------


async def test_overdue_round_is_reported_once(bench: Bench, prompter: PublishPrompter) -> None:
    bench.publish()
    bench.state.latest = replace(
        bench.latest, estimates=Estimates(step_seconds=0.1, quorum_seconds=0.1, commit_seconds=0.1)
    )
    overdue_at = bench.host.clock.now() + overdue_after(bench.latest, TIMEOUTS.lease)
    prompter.break_deadlock(overdue_at - 0.1)
    assert bench.messages == []
    for _ in range(2):
        prompter.break_deadlock(overdue_at)
    assert bench.messages == [RoundOverdue(0)] and bench.run_view.overdue_fragments == {0}


async def test_waiting_node_publishes_what_others_wait_for(bench: Bench, prompter: PublishPrompter) -> None:
    bench.run_view.update_from_listing([SnapshotKey(2, "b")])
    prompter.break_deadlock(bench.host.clock.now())
    assert bench.messages == [], "no round of this node is overdue"
    bench.run_view.overdue_fragments.add(1)
    for _ in range(2):
        prompter.break_deadlock(bench.host.clock.now())
    assert bench.messages == [PublishRequest(0)]


@pytest.mark.parametrize("listed", [[], [SnapshotKey(2, "a")], [SnapshotKey(4, "b")], [SnapshotKey(3, "b")]])
async def test_no_request_if_no_node_waits(bench: Bench, prompter: PublishPrompter, listed: list[SnapshotKey]) -> None:
    bench.run_view.overdue_fragments.add(1)
    bench.run_view.update_from_listing(listed)
    prompter.break_deadlock(bench.host.clock.now())
    assert bench.messages == []


async def test_no_request_after_publishing(bench: Bench, prompter: PublishPrompter) -> None:
    bench.publish()
    bench.run_view.overdue_fragments.add(1)
    bench.run_view.update_from_listing([SnapshotKey(2, "b")])
    prompter.break_deadlock(bench.host.clock.now())
    assert bench.messages == []
