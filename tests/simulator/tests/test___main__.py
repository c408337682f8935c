"""The simulator's command line."""

import json
from pathlib import Path

import pytest

from gradientmail_core.errors import ConfigurationError
from tests.scenarios.test_mutations import delete_old_records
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


def test_single_seed(capsys: pytest.CaptureFixture[str]) -> None:
    assert command.main(["seed", "1001"]) == 0
    output = capsys.readouterr().out
    assert "seed 1001:" in output and "joined run" in output and "No rule of the protocol was violated" in output


@pytest.mark.soak
def test_failing_seed_is_simplified(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    monkeypatch.setattr(command, "MAX_RUNS", 2)
    delete_old_records(monkeypatch)
    assert command.main(["seed", "1007"]) == 1
    output = capsys.readouterr().out
    assert "The simplest scenario that fails in the same way" in output and "Scenario(seed=1007" in output


def test_longer_lease_timeout_needs_fewer_requests(tmp_path: Path) -> None:
    lists = []
    for lease in ("1min", "10min"):
        file = tmp_path / f"{lease}.json"
        line = ["--nodes", "3", "--hours", "0.2", "--parameters", "1M", "--lease-timeout", lease, "--json", str(file)]
        assert command.main(["fleet", *line]) == 0
        lists.append(json.loads(file.read_text())["requests_per_day"])
    assert lists[1] < 0.8 * lists[0]


def test_estimate_for_a_run(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    file = tmp_path / "fleet.json"
    line = ["--nodes", "4", "--hours", "0.1", "--mtbf", "3min", "--down", "10s", "--bandwidth", "1Gbit"]
    monkeypatch.setattr(command, "REPORT_SECONDS", 0.0)
    assert command.main(["fleet", *line, "--parameters", "10M", "--sync-every", "40", "--json", str(file)]) == 0
    output, progress = capsys.readouterr()
    assert "50% of 0.1 h simulated" in progress
    assert "4 nodes for 0.1 h" in output and "compute utilization" in output and "per node and day" in output
    result = json.loads(file.read_text())
    assert 0.7 < result["goodput"] < 1 and result["rounds"] > 10 and result["faults"] > 2
    assert result["bytes_up_per_day"] > 1e9 and result["dollars_per_day"] > 0


def test_invalid_duration() -> None:
    with pytest.raises(ConfigurationError, match="--hours is 0"):
        command.main(["fleet", "--nodes", "2", "--hours", "0"])
