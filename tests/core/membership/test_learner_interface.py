import math

from gradientmail_core.membership.learner_interface import ABORTED, FINISHED, Leaving


def test_only_a_finished_node_has_time():
    assert not FINISHED.is_hurried and FINISHED.seconds_left(1e9) == math.inf
    assert ABORTED.is_hurried and ABORTED.seconds_left(0.0) == 0


def test_time_runs_out_at_the_deadline():
    leaving = Leaving("preempted", 125.0)
    assert leaving.is_hurried and [leaving.seconds_left(now) for now in (100.0, 125.0, 130.0)] == [25, 0, 0]
