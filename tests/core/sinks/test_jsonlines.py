"""Each event is one line of JSON."""

import json
from pathlib import Path

import gradientmail_core as gm
from gradientmail_core.events import FragmentAligned, RoundCommitted
from gradientmail_core.sinks import JsonLines
from tests.simulator.node import ToyModel


def read_lines(path: Path) -> list[dict[str, object]]:
    return [json.loads(line) for line in path.read_text().splitlines()]


def test_line_contains_all_fields(tmp_path: Path) -> None:
    sink = JsonLines(tmp_path / "deep" / "run.jsonl", clock=lambda: 12.0, node="a")
    sink(FragmentAligned(1, 9, 40, 2, 640, True, 0.5))
    sink(RoundCommitted(1, 9, ("a", "b"), ("c: stale",), float("nan"), 0.25))
    first, second = read_lines(tmp_path / "deep" / "run.jsonl")
    assert first == {
        "time": 12.0, "event": "FragmentAligned", "node": "a", "fragment": 1, "round": 9, "step": 40,
        "participants": 2, "tokens": 640, "merged": True, "cosine": 0.5, "others_training": 0, "loss": None,
    }  # fmt: skip
    assert second["participants"] == ["a", "b"] and second["cosine"] is None


def test_moved_file_is_started_again(tmp_path: Path) -> None:
    path = tmp_path / "run.jsonl"
    sink = JsonLines(path)
    sink(FragmentAligned(1, 9, 40, 2, 640, True, 0.5))
    path.rename(tmp_path / "old.jsonl")
    sink(FragmentAligned(1, 11, 50, 2, 640, True, 0.5))
    assert [line["round"] for line in read_lines(path)] == [11]


def test_session_logs_every_stage(tmp_path: Path) -> None:
    path = tmp_path / "run.jsonl"
    algorithm = gm.DiLoCo(sync_every=2, fragments=1, overlap_steps=0)
    with gm.Session(
        ToyModel(), mailbox=gm.MemoryMailbox(), algorithm=algorithm, callbacks=[JsonLines(path)]
    ) as session:
        for _ in range(4):
            session.step()
    events = [line["event"] for line in read_lines(path)]
    assert events[0] == "RunCreated" and events[-2:] == ["SessionEnded", "SessionSummary"]
    assert {"SnapshotPublished", "FragmentAligned", "TokensAccounted", "RoundCommitted"} <= set(events)
