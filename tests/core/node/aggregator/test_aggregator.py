"""Aggregating a round: collecting snapshots, merging them, and committing first or not."""

import asyncio
from dataclasses import replace
from typing import Any

import numpy as np
import pytest

from gradientmail_core.algorithms.merge import WeightedMean
from gradientmail_core.algorithms.outer_optimizers import SGD, Nesterov
from gradientmail_core.events import CommitRaceLost, RoundCommitted
from gradientmail_core.mailbox import MeteredMailbox
from gradientmail_core.mailbox.base import Body
from gradientmail_core.mailbox.urls import MAX_CONCURRENCY
from gradientmail_core.node.aggregator.collector import (
    LISTING,
    LISTING_MIN_MISSING,
    SnapshotRequests,
    choose_requests,
)
from gradientmail_core.node.aggregator.commit_builder import make_outer_layout
from gradientmail_core.node.rounds.takeover_timeout import MIN_OVERDUE_SECONDS
from gradientmail_core.protocol.committed_payloads import get_section, put_section
from gradientmail_core.protocol.keys import CommitHintKey, SnapshotKey, blob_key, commit_key
from gradientmail_core.protocol.records import Estimates, RoundRecord, Section
from gradientmail_core.protocol.strict_json import Rejected
from tests.core.membership.parts import SETTINGS, TIMEOUTS, Bench, Place, make_next_record
from tests.core.node.large_runs import LargeRun, list_events
from tests.simulator.node import wait_until_done
from tests.simulator.virtual_time import VirtualLoop

PLAIN = replace(SETTINGS, merge=WeightedMean(), outer=SGD(lr=1.0), grace_seconds=3.0)
MOMENTUM = replace(PLAIN, outer=Nesterov(lr=1.0, momentum=0.5, warmup=0.0, inner_memory=0.0))


@pytest.fixture
def bench(loop: VirtualLoop, place: Place) -> Bench:
    """Node ``a``, which aggregates the rounds of fragment 0."""
    return loop.run_until_complete(Bench.create(place, "a", PLAIN))


def latest_record(bench: Bench) -> RoundRecord:
    record = bench.latest.record
    assert record is not None
    return record


def participants(record: RoundRecord) -> list[str]:
    return [participant.node for participant in record.participants]


def refusals(record: RoundRecord) -> dict[str, str]:
    return {refusal.node: refusal.reason for refusal in record.refusals}


async def test_round_is_merged_once_all_nodes_reported(bench: Bench) -> None:
    bench.see_heartbeats("a", "b")
    bench.publish(1.0)
    await bench.publish_as("b", 2.0)
    head = await bench.run_until_commit(within=1.0)
    assert head.version == 1 and participants(latest_record(bench)) == ["a", "b"]
    assert bench.state.parameters == pytest.approx(-1.5)
    section = head.section("parameters")
    assert section is not None
    stored = await get_section(bench.place.mailbox, bench.host.clock, section, bench.state.layout)
    assert not isinstance(stored, Rejected) and stored.tobytes() == bench.state.parameters.tobytes()
    assert [event.participants for event in bench.place.events(RoundCommitted)] == [("a", "b")]


async def test_quorum_is_followed_by_grace_period(bench: Bench) -> None:
    bench.see_heartbeats("a", "b")
    bench.publish()
    task = asyncio.ensure_future(bench.run_until_commit())
    await asyncio.sleep(2.5)
    assert await bench.read_record() is None
    await task
    assert 3.0 <= bench.place.loop.time() <= 3.5
    assert participants(latest_record(bench)) == ["a"]


async def test_snapshot_within_grace_period_is_merged(bench: Bench) -> None:
    bench.see_heartbeats("a", "b", "c")
    bench.publish()
    task = asyncio.ensure_future(bench.run_until_commit())
    await asyncio.sleep(2.9)
    await bench.publish_as("b")
    await task
    assert participants(latest_record(bench)) == ["a", "b"]


async def test_quorum_shrinks_when_a_node_dies(place: Place) -> None:
    bench = await Bench.create(place, "a", replace(PLAIN, quorum_size=2, grace_seconds=0.0))
    bench.see_heartbeats("a", "b", "c")
    bench.publish()
    task = asyncio.ensure_future(bench.run_until_commit())
    await asyncio.sleep(TIMEOUTS.lease - 1)
    bench.see_heartbeats("a", number=1)
    assert await bench.read_record() is None
    await task
    assert participants(latest_record(bench)) == ["a"]


async def test_record_lists_refusals_with_reasons(bench: Bench) -> None:
    bench.see_heartbeats("a", "b", "c", "d", "e")
    bench.publish()
    await bench.publish_as("b", np.nan)
    await bench.publish_as("c", record_digest="9" * 64)
    await bench.publish_as("d", steps=0)
    await bench.place.mailbox.put(SnapshotKey(bench.state.round.number, "e").path, b"garbage")
    await bench.run_until_commit(within=5.0)
    assert participants(latest_record(bench)) == ["a"]
    assert refusals(latest_record(bench)) == {"b": "nonfinite", "c": "stale", "d": "zero_steps", "e": "corrupt"}


async def test_round_of_refusals_is_void(bench: Bench) -> None:
    bench.see_heartbeats("a", "b")
    before = bench.latest
    bench.publish(np.nan)
    await bench.publish_as("b", np.inf)
    await bench.run_until_commit()
    record = latest_record(bench)
    assert record.is_void and record.sections == before.sections
    assert refusals(record) == {"a": "nonfinite", "b": "nonfinite"}
    assert (bench.state.parameters == 0.0).all()
    bench.publish(1.0)
    await bench.publish_as("b", 1.0)
    await bench.run_until_commit()
    assert participants(latest_record(bench)) == ["a", "b"] and bench.state.parameters == pytest.approx(-1.0)


async def test_nonfinite_result_makes_round_void(place: Place) -> None:
    bench = await Bench.create(place, "a", replace(PLAIN, outer=SGD(lr=2.0)))
    bench.see_heartbeats("a", "b")
    bench.publish(3e38)
    await bench.publish_as("b", 3e38)
    with np.errstate(over="ignore", invalid="ignore"):
        await bench.run_until_commit()
    assert latest_record(bench).is_void and refusals(latest_record(bench)) == {"a": "nonfinite", "b": "nonfinite"}


async def test_outlier_is_refused(bench: Bench) -> None:
    bench.see_heartbeats("a", "b")
    for _ in range(3):
        bench.publish(1.0)
        await bench.publish_as("b", 1.0)
        await bench.run_until_commit()
    bench.publish(1.0)
    await bench.publish_as("b", 5000.0)
    await bench.run_until_commit()
    assert participants(latest_record(bench)) == ["a"] and refusals(latest_record(bench)) == {"b": "outlier"}


async def test_snapshot_of_unknown_node_is_merged(bench: Bench) -> None:
    bench.see_heartbeats("a", "b", "c")
    bench.publish()
    task = asyncio.ensure_future(bench.run_until_commit())
    await asyncio.sleep(1.0)
    bench.run_view.update_from_listing([SnapshotKey(bench.state.round.number, "f")])
    await bench.publish_as("f")
    await task
    assert participants(latest_record(bench)) == ["a", "f"]


@pytest.mark.parametrize(("nodes", "most_gets", "most_lists"), [(5, 40, 1), (40, 45, 17), (160, 165, 17)])
async def test_requests_grow_with_snapshots_only(place: Place, nodes: int, most_gets: int, most_lists: int) -> None:
    """Half of the nodes report late, and the aggregator asks again and again, but reads each snapshot once."""
    metered = MeteredMailbox(place.mailbox)
    bench = await Bench.create(place, "a", replace(PLAIN, quorum_size=nodes, grace_seconds=0.0), metered)
    others = [f"n{number:03d}" for number in range(nodes - 1)]
    bench.others |= {name: replace(bench.others["b"], node=name) for name in others}
    bench.see_heartbeats("a", *others)
    before = metered.usage
    bench.publish()
    task = asyncio.ensure_future(bench.run_until_commit())
    for name in others[: len(others) // 2]:
        await bench.publish_as(name)
    await asyncio.sleep(9.0)
    for name in others[len(others) // 2 :]:
        await bench.publish_as(name)
    await task
    assert len(participants(latest_record(bench))) == nodes
    usage = metered.usage.since(before)
    assert usage.gets <= most_gets and usage.lists <= most_lists


async def test_absurd_claims_do_not_stop_round(place: Place) -> None:
    bench = await Bench.create(place, "a", replace(PLAIN, grace_seconds=None))
    bench.see_heartbeats("a", "b")
    bench.publish()
    await bench.publish_as("b", step_seconds=1e308, tokens=2**53, steps=2**31)
    await bench.run_until_commit(within=10.0)
    assert participants(latest_record(bench)) == ["a", "b"]


async def test_flood_of_garbage_does_not_stop_round(bench: Bench) -> None:
    bench.see_heartbeats("a")
    bench.run_view.update_from_listing(
        [SnapshotKey(bench.state.round.number, f"unknown{number}") for number in range(1500)]
    )
    for number in range(1500):
        await bench.place.mailbox.put(SnapshotKey(bench.state.round.number, f"unknown{number}").path, b"garbage")
    bench.publish()
    await bench.run_until_commit(within=10.0)
    assert participants(latest_record(bench)) == ["a"] and len(latest_record(bench).refusals) == 1000


async def test_record_skips_slot_with_garbage(bench: Bench) -> None:
    await bench.place.mailbox.put(commit_key(bench.state.round.number, 0), b"garbage")
    bench.see_heartbeats("a")
    bench.publish()
    round = bench.state.round.number
    await bench.run_until_commit()
    assert await bench.place.mailbox.get(commit_key(round, 1)) == latest_record(bench).encode()


class RacingMailbox:
    """Lets node ``b`` commit the round just before the first payload of node ``a`` arrives."""

    def __init__(self, place: Place) -> None:
        self._place = place
        self.bench: Bench | None = None

    def __getattr__(self, name: str) -> Any:
        return getattr(self._place.mailbox, name)

    async def put(self, key: str, body: Body) -> None:
        if self.bench is not None and key.startswith("blobs/"):
            bench, self.bench = self.bench, None
            await bench.commit_as("b", fill=7.0, aggregator="a")
        await self._place.mailbox.put(key, body)


async def test_lost_race_leaves_no_payloads(place: Place) -> None:
    racing = RacingMailbox(place)
    racing.bench = bench = await Bench.create(place, "a", PLAIN, racing)
    bench.see_heartbeats("a")
    mine = bench.publish()
    await bench.run_until_commit()
    assert latest_record(bench).node == "b" and (bench.state.parameters == 7.0).all()
    assert [event.winner for event in place.events(CommitRaceLost)] == ["b"]
    assert not any("/a-" in key for key in place.listed("blobs/0000000002/"))
    assert mine not in {participant.snapshot for participant in latest_record(bench).participants}


async def test_payload_that_winner_names_is_kept(bench: Bench) -> None:
    own, shared = (Section("parameters", blob_key(2, node, "0" * 64), "0" * 64, "F32") for node in "ab")
    for section in (own, shared):
        await bench.place.mailbox.put(section.key, b"payload")
    winner = make_next_record(bench.latest, bench.run, sections=(shared,))
    await bench.fragment._aggregator._delete_unused_payloads([own, shared], winner)
    assert shared.key in bench.place.listed("blobs/") and own.key not in bench.place.listed("blobs/")


async def test_hint_at_newer_commit_ends_aggregation(bench: Bench) -> None:
    bench.see_heartbeats("a", "b")
    task = asyncio.ensure_future(bench.run_until_commit())
    await asyncio.sleep(0.1)
    commit = await bench.commit_as("b", aggregator="a")
    bench.run_view.update_from_listing([CommitHintKey(0, 2)])
    await asyncio.sleep(0.1)
    assert bench.latest.digest == commit.digest
    await task


async def test_idle_aggregator_checks_for_other_commit(bench: Bench) -> None:
    bench.see_heartbeats("a", "b")
    commit = await bench.commit_as("b", aggregator="a")
    await bench.run_until_commit(within=TIMEOUTS.lease + TIMEOUTS.heartbeat_interval)
    assert bench.latest.digest == commit.digest


async def test_overdue_round_is_checked_sooner(bench: Bench) -> None:
    bench.see_heartbeats("a", "b")
    timed = Estimates(step_seconds=0.1, quorum_seconds=0.1, commit_seconds=0.1, grace_seconds=0.1)
    bench.state.latest = replace(
        bench.latest, committed_at=bench.host.clock.now(), expected_interval=2.0, estimates=timed
    )
    commit = await bench.commit_as("b", aggregator="a")
    await bench.run_until_commit(within=2.0 + MIN_OVERDUE_SECONDS + 1.0)
    assert bench.latest.digest == commit.digest and TIMEOUTS.lease > 2.0 + MIN_OVERDUE_SECONDS + 1.0


async def test_final_snapshots_leave_momentum_unchanged(place: Place) -> None:
    bench = await Bench.create(place, "a", MOMENTUM)
    bench.see_heartbeats("a", "b")
    bench.publish(1.0)
    await bench.publish_as("b", 1.0)
    await bench.run_until_commit()
    assert bench.state.parameters == pytest.approx(-1.5)
    bench.publish(2.0, final=True)
    await bench.publish_as("b", 4.0, final=True)
    await bench.run_until_commit()
    assert latest_record(bench).final and bench.state.parameters == pytest.approx(-4.5)
    bench.publish(1.0)
    await bench.publish_as("b", 1.0, final=True)
    await bench.run_until_commit()
    assert not latest_record(bench).final and bench.state.parameters == pytest.approx(-4.5 - 1.75)


async def test_false_hint_costs_few_requests(place: Place) -> None:
    metered = MeteredMailbox(place.mailbox)
    bench = await Bench.create(place, "a", PLAIN, metered)
    bench.see_heartbeats("a", "b")
    bench.run_view.update_from_listing([CommitHintKey(0, 9_999_999_998)])
    before = metered.usage
    await bench.run_for(60.0)
    assert metered.usage.since(before).requests < 3 * 60


# -- the outer optimizer's state ---------------------------------------------------------------------------


async def read_momentum(bench: Bench) -> float:
    """Return the momentum at the latest commit, which is the same everywhere."""
    section = bench.latest.section("outer_state")
    assert section is not None
    layout = make_outer_layout(bench.state.layout, ("momentum",))
    flat = await get_section(bench.place.mailbox, bench.host.clock, section, layout)
    assert not isinstance(flat, Rejected) and len(set(flat)) == 1
    return float(flat[0])


async def commit_outer_state_as_b(bench: Bench, fill: float, momentum: float) -> None:
    """Commit the open round as node ``b``, with these parameters and this momentum."""
    values = np.full(bench.state.layout.size, momentum, np.float32)
    layout = make_outer_layout(bench.state.layout, ("momentum",))
    clock, mailbox = bench.host.clock, bench.place.mailbox
    outer = await put_section(mailbox, clock, "outer_state", bench.state.round.number, "b", layout, values)
    theta = await put_section(
        mailbox,
        clock,
        "parameters",
        bench.state.round.number,
        "b",
        bench.state.layout,
        np.full(bench.state.layout.size, fill, np.float32),
    )
    await bench.commit_as("b", aggregator="a", sections=(theta, outer))
    await bench.run_until_commit()


async def aggregate(bench: Bench, delta: float) -> None:
    """Commit a round in which two nodes send the same delta."""
    bench.publish(delta)
    await bench.publish_as("b", delta)
    await bench.run_until_commit()


async def test_outer_state_continues_between_commits(place: Place) -> None:
    bench = await Bench.create(place, "a", MOMENTUM)
    bench.see_heartbeats("a", "b")
    await aggregate(bench, 1.0)
    assert await read_momentum(bench) == 1.0
    await aggregate(bench, 1.0)
    assert await read_momentum(bench) == 1.5


async def test_outer_state_of_other_aggregator_is_loaded(place: Place) -> None:
    bench = await Bench.create(place, "a", MOMENTUM)
    bench.see_heartbeats("a", "b")
    await aggregate(bench, 1.0)
    await commit_outer_state_as_b(bench, fill=0.0, momentum=8.0)
    await aggregate(bench, 1.0)
    assert await read_momentum(bench) == 5.0


@pytest.mark.parametrize("voids", [1, 2])
async def test_void_round_keeps_outer_state(place: Place, voids: int) -> None:
    bench = await Bench.create(place, "a", MOMENTUM)
    bench.see_heartbeats("a", "b")
    await aggregate(bench, 1.0)
    for _ in range(voids):
        await aggregate(bench, np.nan)
    await aggregate(bench, 1.0)
    assert await read_momentum(bench) == 1.5


async def test_void_round_after_other_commit_keeps_outer_state(place: Place) -> None:
    bench = await Bench.create(place, "a", MOMENTUM)
    bench.see_heartbeats("a", "b")
    await aggregate(bench, 1.0)
    await commit_outer_state_as_b(bench, fill=0.0, momentum=8.0)
    await aggregate(bench, np.nan)
    assert latest_record(bench).is_void
    await aggregate(bench, 1.0)
    assert await read_momentum(bench) == 5.0


async def test_single_participant_is_committed_as_trained(place: Place) -> None:
    bench = await Bench.create(place, "a", MOMENTUM)
    bench.see_heartbeats("a", "b")
    await aggregate(bench, 1.0)
    momentum = await read_momentum(bench)
    bench.see_heartbeats("a", "b", state="x", number=1)
    bench.see_heartbeats("a", number=2)
    before, delta = bench.state.parameters.copy(), np.linspace(-1.0, 1.0, bench.state.layout.size, dtype=np.float32)
    bench.publish(delta)
    await bench.run_until_commit()
    assert np.allclose(bench.state.parameters, before - delta, rtol=0, atol=0.01)
    assert await read_momentum(bench) == momentum, "the outer optimizer took no step"


async def test_lost_outer_state_restarts_from_zero(place: Place) -> None:
    bench = await Bench.create(place, "a", MOMENTUM)
    bench.see_heartbeats("a", "b")
    await commit_outer_state_as_b(bench, fill=0.0, momentum=8.0)
    section = bench.latest.section("outer_state")
    assert section is not None
    await bench.place.mailbox.delete(section.key)
    before = bench.place.loop.time()
    await aggregate(bench, 1.0)
    assert TIMEOUTS.lease <= bench.place.loop.time() - before <= TIMEOUTS.lease + 5.0
    assert await read_momentum(bench) == 1.0


class SlowMailbox:
    """Misses one object once, after two lease time-outs."""

    def __init__(self, place: Place) -> None:
        self._place = place
        self.key = ""

    def __getattr__(self, name: str) -> Any:
        return getattr(self._place.mailbox, name)

    async def get(self, key: str, *, limit: int | None = None) -> bytes | None:
        if key != self.key:
            return await self._place.mailbox.get(key, limit=limit)
        self.key = ""
        await asyncio.sleep(2 * TIMEOUTS.lease)
        return None


async def test_one_slow_read_loses_no_outer_state(place: Place) -> None:
    slow = SlowMailbox(place)
    bench = await Bench.create(place, "a", MOMENTUM, mailbox=slow)
    bench.see_heartbeats("a", "b")
    await commit_outer_state_as_b(bench, fill=0.0, momentum=8.0)
    section = bench.latest.section("outer_state")
    assert section is not None
    slow.key = section.key
    await aggregate(bench, 1.0)
    assert not slow.key and await read_momentum(bench) == 5.0


# -- requests ----------------------------------------------------------------------------------------------

NODES = [f"n{number:02d}" for number in range(40)]


@pytest.mark.parametrize(
    ("missing", "listed", "expected"),
    [
        (NODES[: LISTING_MIN_MISSING - 1], [], (NODES[: LISTING_MIN_MISSING - 1], False)),
        (NODES[:LISTING_MIN_MISSING], [], ([], True)),
        (NODES, ["n01", "n00"], (["n00", "n01"], True)),
        (NODES, NODES[5:], (NODES, False)),
    ],
)
def test_many_unlisted_snapshots_need_a_listing(
    missing: list[str], listed: list[str], expected: tuple[list[str], bool]
) -> None:
    assert choose_requests(set(missing), set(listed)) == expected


async def test_request_runs_once_at_a_time(loop: VirtualLoop) -> None:
    requests, answered = SnapshotRequests(), asyncio.Event()

    async def ask() -> None:
        await answered.wait()

    assert requests.is_idle("a")
    requests.start("a", ask())
    assert not requests.is_idle("a") and list(requests.running()) == ["a"]
    answered.set()
    await asyncio.sleep(0)
    await asyncio.sleep(0)
    assert requests.is_idle("a") and not requests.running()


async def test_failed_request_raises_before_next(loop: VirtualLoop) -> None:
    async def fail() -> None:
        raise RuntimeError("broken")

    requests = SnapshotRequests()
    requests.start(LISTING, fail())
    await asyncio.sleep(0.1)
    with pytest.raises(RuntimeError, match="broken"):
        requests.is_idle(LISTING)


async def test_cancelled_requests_end(loop: VirtualLoop) -> None:
    requests = SnapshotRequests()
    requests.start("a", asyncio.sleep(1e9))
    requests.cancel_all()
    await asyncio.sleep(0.1)
    assert not requests.running()


async def test_parallel_downloads_are_limited(loop: VirtualLoop) -> None:
    requests, running, most_running = SnapshotRequests(), 0, 0

    async def download() -> None:
        nonlocal running, most_running
        async with requests.slots:
            running += 1
            most_running = max(most_running, running)
            await asyncio.sleep(1.0)
            running -= 1

    for node in NODES:
        requests.start(node, download())
    await asyncio.sleep(10.0)
    assert most_running == MAX_CONCURRENCY and not requests.running()


async def test_aggregator_neither_uploads_nor_deletes_its_own_snapshots(loop, monkeypatch):
    """Not even in the first round, in which the node that has created the run aggregates all fragments."""
    run, deleted, uploaded = LargeRun(loop), [], []
    monkeypatch.setattr(run.shared, "request_delete", deleted.append)
    monkeypatch.setattr(run.shared, "_on_write", lambda key, body: uploaded.append(key))
    nodes = [run.start(name, min_nodes=2) for name in "ab"]
    await wait_until_done(nodes)
    first = [(node, event) for node in nodes for event in list_events(node, RoundCommitted) if event.round < 20]
    own = {SnapshotKey(event.round, node.name).path for node, event in first}
    assert len(own) == 16 and own.isdisjoint([*uploaded, *deleted])
    assert {key for key in uploaded if key.startswith("live/deltas/")} <= set(deleted)


async def test_second_merge_counts_from_the_first_snapshot(loop):
    """No lag is known yet when the first commit names the next due step."""
    run, steps = LargeRun(loop), []
    await wait_until_done([run.start(name, min_nodes=2, on_snapshot=steps.append) for name in "ab"])
    assert max(snapshot.steps for snapshot in steps if snapshot.version == 1) <= 7
