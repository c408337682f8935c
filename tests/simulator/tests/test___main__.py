"""The search as ``make simulate`` runs it."""

import json
from pathlib import Path

import pytest

from tests.simulator import __main__ as command

SEARCH = ["--seeds=2", "--first=1000", "--processes=1"]


@pytest.mark.parametrize("algorithm", ["diloco", "gossip"])
def test_runs_can_be_compared(algorithm: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    file = tmp_path / "figures.json"
    assert command.main([*SEARCH, f"--algorithm={algorithm}", f"--json={file}"]) == 0
    figures = json.loads(file.read_text())
    assert figures["seeds"] == 2 and figures["violations"] == [] and figures["seeds_per_second"] > 0
    assert command.main([*SEARCH, f"--algorithm={algorithm}", f"--compare={file}"]) == 0
    figures["digests"]["1001"] = "another"
    file.write_text(json.dumps(figures))
    assert command.main([*SEARCH, f"--algorithm={algorithm}", f"--compare={file}"]) == 1
    assert "1 of 2 runs differ" in capsys.readouterr().out
