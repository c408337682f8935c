"""An aggregator fetches a snapshot when the mailbox gives notice of it."""

from gradientmail_core.node.aggregator.collector import SnapshotCollector
from tests.core.mailbox.test_notices import train_together


def test_notice_brings_a_snapshot_without_a_poll(tmp_path, monkeypatch):
    monkeypatch.setattr(SnapshotCollector, "_next_fetch_at", lambda *_: float("inf"))
    monkeypatch.setattr(SnapshotCollector, "_fetch_last_snapshots", lambda self: self._host.clock.sleep(0))
    assert min(train_together(tmp_path)) >= 2
