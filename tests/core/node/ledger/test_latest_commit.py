"""The latest commit, and when the next one is expected."""

from dataclasses import replace
from typing import Any

import pytest

from gradientmail_core.node.ledger.latest_commit import (
    LatestCommit,
    make_initial_commit,
)
from gradientmail_core.protocol.commit_log import CommittedRound
from gradientmail_core.protocol.records import Estimates, RoundRecord, Section, digest
from tests.core.membership.parts import make_latest_commit, make_next_record, make_run

RUN = make_run()


def commit_of(record: RoundRecord) -> CommittedRound:
    return CommittedRound(record, digest(record.encode()))


def advance(latest: LatestCommit, now: float, **changes: Any) -> LatestCommit:
    return latest.advance(commit_of(make_next_record(latest, RUN, **changes)), now)


def test_version_0_comes_from_manifest() -> None:
    latest = make_initial_commit(RUN, 1, 5.0)
    assert (latest.version, latest.digest, latest.step, latest.due_step, latest.next_aggregator) == (
        0,
        RUN.digest,
        0,
        20,
        "a",
    )
    assert latest.section("parameters") == RUN.manifest.parameters[1]
    assert latest.section("outer_state") is None
    assert latest.next_round == 3
    assert (latest.committed_at, latest.expected_interval, latest.record) == (5.0, None, None)


def test_record_replaces_commit() -> None:
    record = make_next_record(
        make_latest_commit(RUN, 1), RUN, aggregator="b", newest_step=23, estimates=Estimates(delta_norm=3.0)
    )
    commit = commit_of(record)
    latest = make_latest_commit(RUN, 1).advance(commit, 9.0)
    assert (latest.version, latest.digest, latest.record) == (1, commit.digest, record)
    assert (latest.step, latest.due_step, latest.next_aggregator, latest.newest_step) == (20, 40, "b", 23)
    assert (latest.merged_tokens, latest.sections, latest.estimates) == (
        160,
        record.sections,
        Estimates(delta_norm=3.0),
    )
    assert latest.next_round == 5
    assert latest.committed_at == 9.0


def test_each_version_has_its_round() -> None:
    latest = make_latest_commit(RUN, 1)
    for version in range(1, 5):
        latest = advance(latest, 10.0 * version)
        assert (latest.version, latest.next_round) == (version, 2 * (version + 1) + 1)


def test_measured_intervals_are_smoothed() -> None:
    first = advance(make_latest_commit(RUN), 10.0)
    assert first.expected_interval == 10.0
    second = advance(first, 30.0)
    assert second.expected_interval == pytest.approx(10.0 + 0.3 * 10.0)


def test_skipped_versions_share_interval() -> None:
    first = advance(make_latest_commit(RUN), 10.0)
    later = make_next_record(replace(first, version=4), RUN)
    assert first.advance(commit_of(later), 50.0).expected_interval == pytest.approx(10.0)
    assert first.advance(commit_of(later), 50.0).version == 5


def test_joining_node_has_no_interval() -> None:
    later = make_next_record(replace(make_latest_commit(RUN), version=4), RUN)
    assert make_latest_commit(RUN).advance(commit_of(later), 50.0).expected_interval is None


def test_step_times_predict_interval() -> None:
    timed = Estimates(step_seconds=0.5, quorum_seconds=1.0, commit_seconds=2.0)
    record = make_next_record(make_latest_commit(RUN), RUN, newest_step=14, estimates=timed)
    assert (record.step, record.next_step) == (10, 30)
    latest = make_latest_commit(RUN)
    assert latest.advance(commit_of(record), 10.0).expected_interval == pytest.approx(16 * 0.5 + 3.0)
    trained_on = replace(record, reached_step=20)
    assert latest.advance(commit_of(trained_on), 10.0).expected_interval == pytest.approx(10 * 0.5 + 3.0)
    untimed = replace(record, estimates=Estimates(quorum_seconds=1.0))
    assert latest.advance(commit_of(untimed), 10.0).predict_interval() is None


def test_poll_uses_shorter_interval() -> None:
    """A follower must not fall behind if the prediction is always too long."""
    latest = make_latest_commit(RUN)
    for version in range(1, 6):
        latest = advance(latest, 10.0 * version, estimates=Estimates(step_seconds=0.6))
    assert latest.expected_interval == pytest.approx(12.0)
    assert latest.measured_interval == pytest.approx(10.0) and latest.poll_after == latest.measured_interval
    assert latest.restart_timing(99.0).poll_after == latest.expected_interval, "nothing was measured yet"
    assert replace(latest, expected_interval=7.0).poll_after == 7.0


def test_predicted_interval_is_never_negative() -> None:
    record = make_next_record(
        make_latest_commit(RUN), RUN, newest_step=10**6, estimates=Estimates(step_seconds=0.5, commit_seconds=2.0)
    )
    assert make_latest_commit(RUN).advance(commit_of(record), 10.0).expected_interval == pytest.approx(2.5)


def test_restart_timing_starts_now() -> None:
    latest = make_latest_commit(RUN, now=3.0)
    assert latest.restart_timing(50.0) == replace(latest, committed_at=50.0)


def test_section_by_name() -> None:
    outer = Section("outer_state", RUN.manifest.parameters[0].key, "0" * 64, "F32")
    latest = replace(make_latest_commit(RUN), sections=(*RUN.manifest.parameters[:1], outer))
    assert latest.section("outer_state") == outer
