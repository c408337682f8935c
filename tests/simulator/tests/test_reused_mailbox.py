import pytest

from gradientmail_core.membership.run import Host
from tests.simulator.reused_mailbox import reuse_mailbox


@pytest.mark.parametrize("algorithm", ["diloco", "gossip", "split_work"])
def test_old_nodes_leave_the_next_run_alone(algorithm):
    assert reuse_mailbox(0, algorithm) == []


def test_nodes_without_a_guard_are_found(monkeypatch):
    monkeypatch.setattr(Host, "confine_writes", lambda *_: None)
    assert "a node of a deleted run could" in reuse_mailbox(0, "diloco")[0]
