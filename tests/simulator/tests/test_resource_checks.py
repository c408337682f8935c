"""Limits on stored objects and requests."""

from dataclasses import replace

import pytest

from gradientmail_core.algorithms.diloco import DiLoCo
from gradientmail_core.protocol.keys import ClaimKey, CommitHintKey, HeartbeatKey, SnapshotKey, blob_key
from tests.simulator.resource_checks import (
    CalmPeriod,
    StoreContents,
    compute_request_budget,
    find_budget_overruns,
    find_excess_objects,
)
from tests.simulator.store import Traffic

AGED = 30.0
CALM = StoreContents(
    ages={
        **{HeartbeatKey("a", counter, "t", counter, "0" * 16).path: AGED for counter in (8, 9)},
        CommitHintKey(0, 6).path: AGED,
        SnapshotKey(12, "a").path: AGED,
        **{blob_key(round, "a", f"{round:064x}"): AGED for round in range(12)},
    },
    settings=DiLoCo(sync_every=4, fragments=2),
    live_nodes=("a",),
    process_count=1,
    round_ages=dict.fromkeys(range(2, 13), AGED),
)


def test_clean_store_has_no_violations() -> None:
    assert list(find_excess_objects(CALM)) == []


@pytest.mark.parametrize(
    ("keys", "what"),
    [
        ([SnapshotKey(8, "a").path], "of an old round"),
        ([ClaimKey(6, 0).path], "of an old round"),
        ([HeartbeatKey("a", 3, "t", 1, "0" * 16).path], "old heartbeats of a"),
        ([CommitHintKey(0, round).path for round in range(2, 18, 2)], "hints"),
        ([blob_key(2 * round, "a", f"{round:064x}") for round in range(6, 40)], "payloads of fragment 0"),
    ],
)
def test_old_objects_are_found(keys: list[str], what: str) -> None:
    (violation,) = find_excess_objects(replace(CALM, ages={**CALM.ages, **dict.fromkeys(keys, AGED)}))
    assert what in violation
    if "round" in what or "heartbeats" in what:
        assert list(find_excess_objects(replace(CALM, ages={**CALM.ages, **dict.fromkeys(keys, 1.0)}))) == []


def test_recent_objects_and_those_of_crashed_nodes_may_stay() -> None:
    fresh = replace(CALM, ages={**CALM.ages, SnapshotKey(8, "a").path: AGED}, round_ages={8: 1.0})
    assert list(find_excess_objects(fresh)) == []
    not_yet_deleted = replace(fresh, round_ages={8: AGED, 10: AGED, 12: 1.0})
    assert list(find_excess_objects(not_yet_deleted)) == []
    dead = {HeartbeatKey("b", counter, "t", 1, "0" * 16).path: AGED for counter in range(5)}
    assert list(find_excess_objects(replace(CALM, ages={**CALM.ages, **dead}))) == []


def test_payloads_for_joining_nodes_may_stay() -> None:
    payloads = [blob_key(2 * round, "a", f"{part}{round:063x}") for round in range(1, 9) for part in range(4)]
    contents = replace(CALM, ages=dict.fromkeys(payloads, AGED))
    (violation,) = find_excess_objects(contents)
    assert "32 payloads of fragment 0" in violation
    assert list(find_excess_objects(replace(contents, protected_rounds={0: 3}))) == []
    assert len(list(find_excess_objects(replace(contents, protected_rounds={0: 2})))) == 1
    assert len(list(find_excess_objects(replace(contents, protected_rounds={1: 3})))) == 1


def test_budget_grows_with_time_rounds_and_nodes() -> None:
    calm = CalmPeriod(seconds=20.0, heartbeat_period=1.0, nodes=3, rounds=8, fragments=2)
    budget = compute_request_budget(calm)
    assert list(find_budget_overruns(budget, budget)) == []
    (violation,) = find_budget_overruns(budget + Traffic(gets=1), budget)
    assert "gets without faults" in violation
    for more in (replace(calm, seconds=40.0), replace(calm, rounds=16), replace(calm, nodes=6)):
        assert all(
            getattr(compute_request_budget(more), kind) >= getattr(budget, kind) for kind in ("gets", "puts", "lists")
        )
        assert compute_request_budget(more).puts > budget.puts
    blocking = compute_request_budget(replace(calm, blocks_training=True))
    assert blocking.gets > budget.gets and (blocking.puts, blocking.lists) == (budget.puts, budget.lists)
