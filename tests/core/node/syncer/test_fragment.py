"""A fragment's task: every node continues from the first record of each round, whichever node committed it."""

import asyncio
from dataclasses import replace
from typing import Any

import numpy as np
import pytest

from gradientmail_core.algorithms.diloco import DiLoCo
from gradientmail_core.events import ObjectIgnored, SnapshotRefused
from gradientmail_core.mailbox import MeteredMailbox
from gradientmail_core.membership.aggregator_election import choose_next_aggregator
from gradientmail_core.membership.token_accounting import UNKNOWN_PARTICIPANTS
from gradientmail_core.protocol import records
from gradientmail_core.protocol.committed_payloads import store_participants
from gradientmail_core.protocol.keys import CommitHintKey, SnapshotKey
from gradientmail_core.protocol.records import Participant, Refusal
from tests.core.membership.parts import INCARNATION, SETTINGS, Bench, Place, commit_next_round, make_next_record
from tests.simulator.stored_run import read_commit_log
from tests.simulator.virtual_time import VirtualLoop

OTHER = Participant("b", INCARNATION, "9" * 64, 1, 1, 0.5)


async def create_follower(place: Place, settings: DiLoCo = SETTINGS) -> Bench:
    """Return node ``b``, which follows node ``a``."""
    bench = await Bench.create(place, "b", settings, MeteredMailbox(place.mailbox))
    bench.see_heartbeats("a", "b")
    return bench


@pytest.fixture
def bench(loop: VirtualLoop, place: Place) -> Bench:
    """Node ``b``, which follows node ``a``."""
    return loop.run_until_complete(create_follower(place))


# -- adopting commits --------------------------------------------------------------------------------------


async def test_commit_reaches_learner_with_parameters(bench: Bench) -> None:
    latest = await bench.commit_as("a", fill=3.0, aggregator="c", newest_step=17)
    assert await bench.fragment.adopt_next_commit()
    (commit,) = bench.commits
    assert commit.latest.digest == latest.digest and (commit.parameters == 3.0).all()
    assert not commit.merged and commit.refusal is None
    assert bench.run_view.aggregators[0] == "c" and bench.run_view.newest_step == 17
    assert bench.early_requests == [False], "nothing is left to publish early for"
    assert not await bench.fragment.adopt_next_commit()


async def test_merged_snapshot_is_found_by_digest(bench: Bench) -> None:
    own = bench.publish()
    await bench.commit_as("b", participants=(OTHER, replace(OTHER, snapshot=own)))
    await bench.fragment.adopt_next_commit()
    assert bench.commits[0].merged
    assert bench.place.events(SnapshotRefused) == []


@pytest.mark.parametrize(
    ("refusals", "refusal", "reported"),
    [
        ((), None, "the round closed before it arrived"),
        (("outlier",), "outlier", "outlier"),
        (("nonfinite",), "nonfinite", "nonfinite"),
    ],
)
async def test_refused_snapshot_is_reported(
    bench: Bench, refusals: tuple[Any, ...], refusal: str | None, reported: str
) -> None:
    own = bench.publish()
    recorded = tuple(Refusal("b", INCARNATION, own, reason) for reason in refusals)
    await bench.commit_as("b", participants=(OTHER,), refusals=recorded)
    await bench.fragment.adopt_next_commit()
    assert (bench.commits[0].merged, bench.commits[0].refusal) == (False, refusal)
    assert [event.reason for event in bench.place.events(SnapshotRefused)] == [reported]
    assert bench.run_view.rollbacks == (refusal is not None), "bad values roll the model back"


async def test_round_without_own_snapshot_reports_nothing(bench: Bench) -> None:
    await bench.commit_as("b", refusals=(Refusal("b", INCARNATION, "9" * 64, "stale"),))
    await bench.fragment.adopt_next_commit()
    assert (bench.commits[0].merged, bench.commits[0].refusal) == (False, None)
    assert bench.place.events(SnapshotRefused) == []


async def test_snapshot_encoded_too_late_is_reported_once(bench: Bench) -> None:
    bench.state.round.snapshot_taken, round = True, bench.state.round.number
    for _ in range(2):
        await bench.commit_as("b", participants=(OTHER,))
        await bench.fragment.adopt_next_commit()
    assert [(event.round, event.reason) for event in bench.place.events(SnapshotRefused)] == [(round, "stale")]


async def test_void_round_downloads_no_parameters(bench: Bench) -> None:
    before, parameters = bench.latest, bench.state.parameters
    metered: Any = bench.host.mailbox
    await bench.commit_as("b", nodes=(), sections=before.sections)
    usage = metered.usage
    await bench.fragment.adopt_next_commit()
    assert metered.usage.since(usage).gets == 1
    assert bench.latest.version == 1 and bench.state.parameters is parameters
    assert bench.commits[0].parameters is parameters


async def test_participants_and_aggregator_count_as_alive(bench: Bench) -> None:
    bench.see_heartbeats("a", "b", "c", number=1)
    await bench.host.clock.sleep(11.0)
    await bench.commit_as("b", nodes=("a",))
    await bench.fragment.adopt_next_commit()
    await bench.host.clock.sleep(2.0)
    assert bench.run_view.nodes.live_learners() == ("a", "b")


@pytest.mark.parametrize("damage", ["missing", "corrupt"])
async def test_unreadable_commit_is_skipped_for_newer_one(bench: Bench, damage: str) -> None:
    latest = await bench.commit_as("b", fill=3.0)
    section = latest.section("parameters")
    assert section is not None
    await bench.place.mailbox.delete(section.key)
    if damage == "corrupt":
        await bench.place.mailbox.put(section.key, b"garbage")
    adopting = asyncio.ensure_future(bench.fragment.adopt_next_commit())
    await asyncio.sleep(5.0)
    assert bench.commits == [] and not adopting.done()
    assert [event.key for event in bench.place.events(ObjectIgnored)] == [section.key]
    newest = await commit_next_round(bench.others["b"], bench.run, latest, 4.0)
    await adopting
    assert bench.latest.digest == newest.digest and bench.latest.version == 2
    assert [(commit.latest.version, float(commit.parameters[0])) for commit in bench.commits] == [(2, 4.0)]


async def test_restored_payload_is_loaded(bench: Bench) -> None:
    section = (await bench.commit_as("b", fill=3.0)).section("parameters")
    assert section is not None
    body = await bench.place.mailbox.get(section.key) or b""
    await bench.place.mailbox.delete(section.key)
    adopting = asyncio.ensure_future(bench.fragment.adopt_next_commit())
    await asyncio.sleep(3.0)
    await bench.place.mailbox.put(section.key, body)
    await adopting
    assert (bench.state.parameters == 3.0).all()


async def test_records_pass_aggregation_between_nodes(place: Place, monkeypatch) -> None:
    def choose_as_if_in_the_others_turn(me, *, fragment, **others):
        return choose_next_aggregator(me, fragment="ba".index(me), **others)

    monkeypatch.setattr(
        "gradientmail_core.node.aggregator.aggregator.choose_next_aggregator", choose_as_if_in_the_others_turn
    )
    first = await Bench.create(place, "a")
    second = Bench(place, place.host("b"), first.run, first.loaded)
    benches = (first, second)
    tasks = [asyncio.ensure_future(bench.fragment.run()) for bench in benches]
    for aggregator in ("a", "b", "a"):
        for bench in benches:
            bench.see_heartbeats("a", "b")
            bench.publish(1.0)
            own = bench.state.round.own_snapshot
            assert own is not None
            await place.mailbox.put(SnapshotKey(bench.state.round.number, bench.host.node).path, own.body)
            # Both fragments count as this node's, so that it hands this one over.
            bench.run_view.aggregators[1] = aggregator
        assert [bench.state.is_aggregator for bench in benches] == [bench.host.node == aggregator for bench in benches]
        await asyncio.sleep(15.0)
    assert first.latest.digest == second.latest.digest and first.latest.version == 3
    assert np.array_equal(first.state.parameters, second.state.parameters)
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


# -- long lists of participants ----------------------------------------------------------------------------


async def test_long_participant_list_is_stored_apart(place: Place, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(records, "MAX_LISTED", 1)
    settings = replace(SETTINGS, quorum_size=3)
    nodes = [place.launch(name, settings=settings, steps=120, min_nodes=3) for name in "abc"]
    await asyncio.gather(*(node.task for node in nodes if node.task is not None))
    log = await read_commit_log(place.mailbox)
    assert any(record.participants_section is not None and record.participant_count == 3 for record in log)
    for node in nodes:
        assert node.learner is not None
        (first, second) = node.learner.fragment_tokens
        assert first.is_balanced and second.is_balanced and first.merged + second.merged > 100 * 8
    lists = [key for key in place.listed("blobs/") if key.endswith(".json")]
    assert len(lists) <= 2 * 3, "they are deleted with the payloads of their version"


async def test_lost_participant_list_merges_nothing_twice(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(records, "MAX_LISTED", 1)
    own = bench.publish()
    record = make_next_record(bench.latest, bench.run, participants=(OTHER, replace(OTHER, snapshot=own)))
    stored = await store_participants(bench.place.mailbox, record)
    section = stored.participants_section
    assert section is not None
    await bench.place.mailbox.delete(section.key)
    await bench.commit_as("b", participants=stored.participants, unlisted_participants=1, participants_section=section)
    await bench.fragment.adopt_next_commit()
    (commit,) = bench.commits
    assert not commit.merged and commit.refusal == UNKNOWN_PARTICIPANTS


# -- error feedback ----------------------------------------------------------------------------------------

FEEDBACK = replace(SETTINGS, delta_codec="INT2", error_feedback=True)
UNEVEN = np.linspace(-1.0, 1.0, 64, dtype=np.float32)


def residual(bench: Bench) -> Any:
    feedback = bench.fragment.feedback.current
    assert feedback is not None and feedback.pending is None
    return feedback.current.values


@pytest.mark.parametrize(
    ("ending", "kept"),
    [
        ("merged", "new"),
        ("missed", "old"),
        ("stale", "old"),
        ("nonfinite", None),
        ("outlier", None),
        ("commit skipped", None),
    ],
)
async def test_residual_depends_on_end_of_round(place: Place, ending: str, kept: str | None) -> None:
    bench = await create_follower(place, settings=FEEDBACK)
    participant = Participant("b", INCARNATION, bench.publish(UNEVEN), 20, 160, 1.0)
    await bench.commit_as("b", participants=(participant,))
    await bench.fragment.adopt_next_commit()
    old = residual(bench)
    assert old is not None and np.abs(old).max() > 0.05
    second = bench.publish(UNEVEN * 2.0)
    new = bench.fragment.feedback.current.pending.residual.values  # type: ignore[union-attr]  # it is pending
    refusals = (Refusal("b", INCARNATION, second, ending),) if ending in ("stale", "nonfinite", "outlier") else ()  # type: ignore[arg-type]  # one of these reasons
    merged = (replace(participant, snapshot=second),) if ending in ("merged", "commit skipped") else ()
    latest = await bench.commit_as("b", participants=merged, refusals=refusals)
    if ending == "commit skipped":
        await bench.place.mailbox.delete(latest.sections[0].key)
        await commit_next_round(bench.others["b"], bench.run, latest, 9.0)
    assert await bench.fragment.adopt_next_commit()
    assert residual(bench) is {"new": new, "old": old, None: None}[kept]


async def test_rollback_resets_residuals_of_all_fragments(place: Place) -> None:
    bench = await create_follower(place, settings=FEEDBACK)
    await bench.commit_as("b", participants=(Participant("b", INCARNATION, bench.publish(UNEVEN), 20, 160, 1.0),))
    await bench.fragment.adopt_next_commit()
    assert residual(bench) is not None
    bench.run_view.rollbacks += 1
    assert residual(bench) is None


# -- upkeep ------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("node", "hints"), [("a", [CommitHintKey(0, 2).path]), ("b", [])])
async def test_aggregator_writes_hint(place: Place, node: str, hints: list[str]) -> None:
    bench = await Bench.create(place, node)
    bench.set_latest(await bench.commit_as("a"))
    await bench.fragment.write_hint()
    assert bench.place.listed("live/latest/") == hints


@pytest.mark.parametrize(("node", "left"), [("a", 0), ("b", 1)])
async def test_only_aggregator_deletes_closed_rounds(place: Place, node: str, left: int) -> None:
    bench = await Bench.create(place, node)
    await bench.publish_as("c")
    bench.run_view.update_from_listing([SnapshotKey(2, "c")])
    bench.set_latest(await bench.commit_as("a", aggregator="a"))
    await bench.fragment.maintain()
    assert len(bench.place.listed("live/deltas/")) == left


async def test_next_committer_deletes_what_others_left(place: Place) -> None:
    """Found by seed 408: aggregators took turns, and each forgot what an earlier one that died had left."""
    bench = await Bench.create(place, "b")
    await bench.publish_as("c")
    bench.run_view.update_from_listing([SnapshotKey(2, "c")])
    bench.set_latest(await bench.commit_as("a", aggregator="a"))
    await bench.fragment.maintain()
    await bench.fragment.garbage_collector.collect_after_commit(bench.latest, [])
    assert bench.place.listed("live/deltas/") == []
