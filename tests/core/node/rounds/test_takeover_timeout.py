import pytest

from gradientmail_core.node.rounds.takeover_timeout import overdue_after, own_upload_delay
from gradientmail_core.protocol.records import Estimates
from tests.core.membership.parts import make_latest_commit, make_run

RUN = make_run()


def test_aggregator_delays_own_upload() -> None:
    assert own_upload_delay(make_latest_commit(RUN), 120.0) == 60.0
    assert own_upload_delay(make_latest_commit(RUN, estimates=Estimates(commit_seconds=0.1)), 120.0) == 2.5
    slow = Estimates(quorum_seconds=1.0, grace_seconds=2.0, commit_seconds=1.0)
    assert own_upload_delay(make_latest_commit(RUN, estimates=slow), 6.0) == 6.0


@pytest.mark.parametrize(
    ("estimates", "lease", "expected"),
    [
        (Estimates(), 120.0, 120.0),
        (Estimates(quorum_seconds=4.0, grace_seconds=5.0), 120.0, 120.0),
        (Estimates(quorum_seconds=4.0, grace_seconds=5.0, commit_seconds=1.0), 120.0, 30.0),
        (Estimates(quorum_seconds=0.1, commit_seconds=0.1), 120.0, 5.0),
        (Estimates(quorum_seconds=40.0, commit_seconds=1.0), 120.0, 60.0),
        (Estimates(quorum_seconds=0.1, commit_seconds=0.1), 6.0, 3.0),
    ],
)
def test_overdue_after_three_usual_rounds(estimates: Estimates, lease: float, expected: float) -> None:
    assert overdue_after(make_latest_commit(RUN, estimates=estimates), lease) == pytest.approx(expected)
