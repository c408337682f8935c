from gradientmail_core.session.overtaken_by_faster_nodes import StepPlan

PLAN = StepPlan(steps=100, last_step=100, started_at=0.0)


def test_slow_node_stops_once_the_run_has_reached_its_last_step():
    assert not PLAN.is_overtaken(50, 99, now=50.0)
    assert PLAN.is_overtaken(50, 100, now=50.0)


def test_node_makes_its_last_steps_if_they_take_only_a_moment():
    assert not PLAN.is_overtaken(99, 100, now=99.0)
