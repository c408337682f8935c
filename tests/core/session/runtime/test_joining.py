"""One variable lets a node join a run with another model."""

import pytest

from gradientmail_core import ConfigurationError, RunMismatch
from tests.core.membership.test_same_model import join, network


def test_node_can_join_anyway(tmp_path, monkeypatch, caplog):
    join(tmp_path, network())
    with pytest.raises(RunMismatch, match="GRADIENTMAIL_JOIN_ANYWAY=1"):
        join(tmp_path, network(change=1.0))
    monkeypatch.setenv("GRADIENTMAIL_JOIN_ANYWAY", "1")
    join(tmp_path, network(change=1.0))
    assert "frozen base: a value is" in caplog.text
    assert "no effect" not in caplog.text


def test_invalid_value_is_refused(tmp_path, monkeypatch):
    monkeypatch.setenv("GRADIENTMAIL_JOIN_ANYWAY", "perhaps")
    with pytest.raises(ConfigurationError, match="1 or 0"):
        join(tmp_path, network())
