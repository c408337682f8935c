from dataclasses import replace
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gradientmail_core.membership.token_accounting import (
    FragmentTokens,
    NodeTotals,
    PendingTokens,
    TokenAccounting,
    TokenTotals,
    add_to_totals,
    classify_tokens,
    count_round,
    parse_totals,
    totals_to_json,
)
from gradientmail_core.protocol.records import Refusal
from gradientmail_core.protocol.strict_json import InvalidField
from tests.core.membership.parts import make_latest_commit, make_next_record, make_run

PUBLISHED = PendingTokens(in_flight=100, carried=20)


@pytest.mark.parametrize(
    ("pending", "decision", "expected"),
    [
        (PUBLISHED, {"merged": True}, (100, (("overlap", 20),))),
        (PUBLISHED, {"merged": True, "kept": 20}, (100, ())),
        (PUBLISHED, {"merged": True, "counted": 90, "kept": 20}, (90, (("clamped", 10),))),
        (PUBLISHED, {"merged": False}, (0, (("late", 100), ("overlap", 20)))),
        (PUBLISHED, {"merged": False, "cause": "stale"}, (0, (("stale", 100), ("overlap", 20)))),
        (PUBLISHED, {"merged": False, "kept": 120}, (0, ())),
        (PUBLISHED, {"merged": False, "cause": "outlier", "kept": 20}, (0, (("outlier", 100),))),
        (PendingTokens(0, 30), {"merged": False}, (0, (("unpublished", 30),))),
        (PendingTokens(0, 30), {"merged": False, "kept": 30}, (0, ())),
        (PendingTokens(0, 30), {"merged": True, "counted": 25, "cause": "restarted"}, (25, (("restarted", 5),))),
        (PendingTokens(), {"merged": False}, (0, ())),
    ],
)
def test_commit_decides_about_all_pending_tokens(
    pending: PendingTokens, decision: dict[str, Any], expected: Any
) -> None:
    assert classify_tokens(pending, **{"counted": None, "kept": 0, "cause": None, **decision}) == expected


@given(
    in_flight=st.integers(0, 10**6),
    carried=st.integers(0, 10**6),
    merged=st.booleans(),
    counted=st.none() | st.integers(0, 3 * 10**6),
    keeps=st.sampled_from(["nothing", "since", "all"]),
    cause=st.sampled_from([None, "stale", "restarted"]),
)
def test_tokens_are_conserved(
    in_flight: int, carried: int, merged: bool, counted: int | None, keeps: str, cause: str | None
) -> None:
    kept = {"nothing": 0, "since": carried, "all": 0 if merged else in_flight + carried}[keeps]
    merged_tokens, dropped = classify_tokens(
        PendingTokens(in_flight, carried), merged=merged, counted=counted, kept=kept, cause=cause
    )
    assert merged_tokens >= 0 and all(tokens > 0 for _, tokens in dropped)
    assert merged_tokens + kept + sum(tokens for _, tokens in dropped) == in_flight + carried


def test_totals_add_up_and_survive_json() -> None:
    totals = add_to_totals(add_to_totals(TokenTotals(), 100, [("late", 5)]), 50, [("late", 2), ("overlap", 1)])
    assert totals == TokenTotals(150, (("late", 7), ("overlap", 1)))
    assert totals.dropped_tokens == 8
    assert [parse_totals(raw) for raw in totals_to_json([totals])] == [totals]


@pytest.mark.parametrize("raw", [{}, {"merged": -1, "dropped": {}}, {"merged": 1, "dropped": {"late": "7"}}])
def test_invalid_totals_are_refused(raw: dict[str, object]) -> None:
    with pytest.raises(InvalidField):
        parse_totals(raw)


def test_rounds_are_counted_for_all_nodes() -> None:
    run = make_run()
    refusal = Refusal("c", "", "", "nonfinite")
    record = make_next_record(
        make_latest_commit(run), run, nodes=("a", "b"), refusals=(refusal, replace(refusal, node="d"))
    )
    totals = count_round(count_round(NodeTotals(), record), record)
    assert totals.merged == {"a": 320, "b": 320}
    assert totals.refused == {("c", "nonfinite"): 2, ("d", "nonfinite"): 2}


def test_accounting_is_the_mean_over_fragments() -> None:
    one = FragmentTokens(processed=200, merged=100, in_flight=50, carried=20, dropped={"late": 30})
    two = FragmentTokens(processed=200, merged=160, in_flight=0, carried=40, dropped={})
    accounting = TokenAccounting("a", (one, two))
    assert (accounting.processed, accounting.merged, accounting.in_flight, accounting.carried) == (200, 130, 25, 30)
    assert accounting.dropped == {"late": 15} and accounting.is_balanced
    assert not TokenAccounting("a", (one, replace(two, carried=39))).is_balanced
    assert str(accounting) == "a: 200 tokens processed, 130 merged, 25 in flight, 30 carried; dropped: 15 late"
    assert str(TokenAccounting("a", ())).endswith("dropped: none")
