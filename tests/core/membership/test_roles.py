import pytest

from gradientmail_core.errors import ConfigurationError
from gradientmail_core.membership.roles import (
    NON_AGGREGATING_STATES,
    check_role,
    check_training_role,
    heartbeat_state_for,
)
from gradientmail_core.protocol.heartbeats_and_node_timeouts import (
    KnownNodes,
    Timeouts,
    live_aggregators,
    live_learners,
    observe_heartbeats,
)
from gradientmail_core.protocol.keys import HeartbeatKey, parse_live_key


def test_heartbeats_show_the_role() -> None:
    assert [heartbeat_state_for("both", state) for state in "jtwedx"] == list("jtwedx")  # type: ignore[arg-type]  # letters of states
    assert [heartbeat_state_for("learner", state) for state in "jtwedx"] == list("jlvpdx")  # type: ignore[arg-type]  # letters of states
    assert [heartbeat_state_for("syncer", state) for state in "jtwedx"] == list("jsssdx")  # type: ignore[arg-type]  # letters of states


@pytest.mark.parametrize("state", sorted(NON_AGGREGATING_STATES))
def test_learner_counts_for_quorums_but_never_aggregates(state: str) -> None:
    heartbeat = HeartbeatKey("a", 3, state, 7, "0a" * 8)  # type: ignore[arg-type]  # a letter of a state
    assert parse_live_key(heartbeat.path) == heartbeat
    nodes = observe_heartbeats(KnownNodes(), [heartbeat], 0.0, Timeouts())
    assert live_aggregators(nodes, 1.0, Timeouts()) == ()
    assert live_learners(nodes, 1.0, Timeouts()) == (() if state == "p" else ("a",))


def test_learner_without_progress_is_not_waited_for() -> None:
    nodes = observe_heartbeats(KnownNodes(), [HeartbeatKey("a", 3, "l", 7, "0a" * 8)], 0.0, Timeouts(lease=1000))
    assert live_learners(nodes, 299.0, Timeouts(lease=1000)) == ("a",)
    assert live_learners(nodes, 301.0, Timeouts(lease=1000)) == ()


def test_unknown_role_is_refused() -> None:
    with pytest.raises(ConfigurationError, match="both, learner, either, syncer"):
        check_role("boss")
    with pytest.raises(ConfigurationError, match="does not train"):
        check_training_role("syncer")
