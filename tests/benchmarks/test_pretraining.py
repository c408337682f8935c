"""The comparison with the peer: its rows, its table, and how it counts bytes."""

import random
from dataclasses import replace

import pytest
import zstandard

from benchmarks.peers.pretraining.peer_mailbox import count_bytes
from benchmarks.peers.pretraining.rows import Case, Outcome, format_table, read_rows, store_row

OURS = Case("study", 2, "ours", 0)
OUTCOME = Outcome(2.0, 50.0, 16, 10.0, [1.0, 3.0], [4.0, 8.0])


def test_stored_trainings_had_equal_starts_and_samples():
    rows = read_rows()
    assert {case.package for case in rows} == {"none", "peer", "ours"}
    for case, outcome in rows.items():
        alone = rows[replace(case, nodes=1, package="none")]
        assert outcome.initial_loss == pytest.approx(alone.initial_loss, abs=2e-4), case
        assert outcome.samples == alone.samples, case


def test_renewing_our_row_keeps_that_of_the_peer(tmp_path):
    path = tmp_path / "rows.jsonl"
    store_row(OURS, OUTCOME, path)
    store_row(replace(OURS, package="peer"), OUTCOME, path)
    store_row(OURS, replace(OUTCOME, loss=1.0), path)
    assert {case.package: one.loss for case, one in read_rows(path).items()} == {"ours": 1.0, "peer": 2.0}


def test_table_shows_the_worst_seed_and_the_busiest_machine():
    rows = {
        Case("study", 1, "none", 0): Outcome(1.0, 100.0, 16),
        OURS: OUTCOME,
        replace(OURS, seed=1): replace(OUTCOME, loss=3.0, up=[7.0, 1.0]),
    }
    assert "| study | 2 | ours | 2.500 | 3.000 | 2.00 | 10 | 3 | 5 | 6 | 8 |" in format_table(rows)


def test_only_tensors_grow_with_the_model():
    body = zstandard.compress((1000).to_bytes(8, "little") + random.Random(0).randbytes(3000))
    assert count_bytes(100, "blob.safetensors.zst", body) == pytest.approx(201_000, rel=0.01)
    assert count_bytes(100, "record.json", b"{}") == 2
