"""When to ask the store for commits and snapshots."""

import math
from dataclasses import replace

import pytest

from gradientmail_core.node.rounds.round_polling import PollSchedule, estimate_commit_time, snapshots_due_at
from gradientmail_core.protocol.records import Estimates
from gradientmail_core.utils.polling import FREE, PAID, PAUSED
from tests.core.membership.parts import make_latest_commit, make_run

RUN = make_run()


def wait_for_rounds(arrivals, polling=PAID):
    """Return for each round when its object is found, and with how many requests."""
    poll_schedule, results = PollSchedule(), []
    for arrival in arrivals:
        requests = 1
        while (now := poll_schedule.next_request_at(0.0, polling, 20.0)) < arrival:
            poll_schedule, requests = replace(poll_schedule, asked_at=now, missed_at=now), requests + 1
        results.append((now, requests))
        poll_schedule = poll_schedule.for_next_round(0.0, 20.0)
    return results


@pytest.mark.parametrize("polling", [FREE, PAID, PAUSED])
@pytest.mark.parametrize("arrival", [0.5, 2.0, 15.0])
def test_usual_round_is_found_soon_and_with_few_requests(polling, arrival):
    for found_at, requests in wait_for_rounds([arrival] * 20, polling)[10:]:
        assert found_at <= arrival + max(polling.share * arrival, polling.floor)
        assert requests <= 6


def test_outage_hardly_delays_later_rounds():
    *_, first, second, third = wait_for_rounds([1.0] * 10 + [600.0, 1.0, 1.0, 1.0])
    assert first[0] < 1.7 and second[0] <= 1.4 and third[0] <= 1.4


def test_first_merge_may_take_an_hour_without_thousands_of_requests():
    ((_, requests),) = wait_for_rounds([3600.0])
    assert requests < 3600 / 20 + 25


@pytest.mark.parametrize(("interval", "expected"), [(10.0, 58.0), (1.0, 50.0), (None, 70.0)])
def test_snapshots_are_due_before_commit(interval, expected):
    estimates = Estimates(quorum_seconds=1.5, commit_seconds=0.5)
    latest = make_latest_commit(RUN, now=50.0, expected_interval=interval, estimates=estimates)
    assert snapshots_due_at(latest, 20.0) == expected


def test_commit_time_lies_between_polls() -> None:
    assert estimate_commit_time(100.0, 99.0, 10.0) == 99.5
    assert estimate_commit_time(100.0, 50.0, 100.0) == 99.0, "never more than a second ago"


def test_commit_found_by_first_poll_was_earlier() -> None:
    assert estimate_commit_time(100.0, -math.inf, 5.0) == pytest.approx(99.5)
    assert estimate_commit_time(100.0, -math.inf, None) == pytest.approx(100.0 - FREE.floor)
