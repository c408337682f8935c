"""Runs the whole demo with a tiny model."""

import json
from pathlib import Path

import pytest

from demo.__main__ import main

SMALL = ["--width=32", "--layers=1", "--batch=2", "--context=16", "--evaluation-windows=32"]


@pytest.mark.slow
@pytest.mark.usefixtures("forked_nodes")
@pytest.mark.parametrize(("steps", "churn"), [(40, False), pytest.param(400, True, marks=pytest.mark.soak)])
def test_falls_back_and_writes_table_plot_and_json(steps, churn, tmp_path, capsys) -> None:
    arguments = [
        f"--steps={steps}",
        *["--churn"] * churn,
        *SMALL,
        f"--out={tmp_path}",
        f"--json={tmp_path / 'figures.json'}",
    ]
    assert main([*arguments, f"--model={tmp_path}"]) == 0
    printed = capsys.readouterr().out
    assert ("with SIGKILL" in printed) == churn and "of the time, with a loss" in printed
    assert "can't be loaded" in printed and "built-in model from scratch" in printed
    figures = json.loads((tmp_path / "figures.json").read_text())
    assert 0 < figures["merged_loss"] < 6 and 0 < figures["single_loss"] < 6
    assert sum(figures["runs"]["merged"][0]["steps"].values()) == steps and not figures["pretrained"]
    assert not churn or len(figures["joins"]) == len(figures["kills"]) == 1
    assert (tmp_path / "demo.png").read_bytes().startswith(b"\x89PNG")


@pytest.mark.parametrize(
    ("flag", "message"), [("--seeds=one", "whole numbers"), ("--nodes=1", "from 2 to"), ("--steps=-1", "above 0")]
)
def test_invalid_options_are_explained(
    flag: str, message: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main([flag, f"--out={tmp_path}"]) == 1
    assert message in capsys.readouterr().err
