from dataclasses import replace

import pytest

from gradientmail_core.protocol.forged_numbers import Schedule, limit_record, limit_tokens_and_steps
from gradientmail_core.protocol.records import Estimates
from tests.core.membership.parts import make_latest_commit, make_next_record, make_run

RUN = make_run()
RECORD = make_next_record(make_latest_commit(RUN), RUN, step=120, newest_step=130, next_step=140)
ON_TIME = Schedule(step=100, newest_step=100, due_step=120, longest_interval=50)
LATE = Schedule(step=100, newest_step=1000, due_step=1020, longest_interval=50)


def test_possible_record_is_unchanged() -> None:
    assert limit_record(RECORD, ON_TIME, Estimates()) is RECORD


def test_steps_are_limited_by_the_commit_before() -> None:
    forged = replace(RECORD, step=2**40 - 1, newest_step=2**40, next_step=2**52)
    limited = limit_record(forged, ON_TIME, Estimates())
    assert (limited.step, limited.newest_step, limited.next_step) == (170, 170, 220)
    assert limit_record(forged, ON_TIME, Estimates(), versions=3).newest_step == 170 + 2 * 100


def test_delays_may_grow_from_round_to_round() -> None:
    """After an outage, the run's clock catches up within a few rounds."""
    assert (ON_TIME.latest_step(), LATE.latest_step()) == (170, 1020 + 4 * 900)


def test_timings_may_grow_tenfold() -> None:
    usual = Estimates(step_seconds=0.5, commit_seconds=2.0)
    claimed = Estimates(step_seconds=0.1, commit_seconds=1e6, grace_seconds=7.0)
    limited = limit_record(replace(RECORD, estimates=claimed), ON_TIME, usual)
    assert limited.estimates == Estimates(step_seconds=0.1, commit_seconds=20.0, grace_seconds=7.0)


@pytest.mark.parametrize(
    ("claims", "counted"),
    [
        ([(160, 20), (320, 20)], [(160, 20), (320, 20)]),
        ([(160, 20), (10**9, 20)], [(160, 20), (320, 20)]),
        ([(160, 20), (160, 20), (8 * 10**9, 10**9)], [(160, 20), (160, 20), (640, 80)]),
        ([(0, 20), (160, 20)], [(0, 20), (160, 20)]),
        ([(10**9, 20)], [(10**9, 20)]),
        ([], []),
    ],
)
def test_claimed_training_is_limited(claims: list[tuple[int, int]], counted: list[tuple[float, float]]) -> None:
    assert limit_tokens_and_steps(claims, planned_steps=20) == counted


def test_slow_node_does_not_limit_a_fast_one() -> None:
    assert limit_tokens_and_steps([(8, 1), (160, 20)], planned_steps=20) == [(8, 1), (160, 20)]
