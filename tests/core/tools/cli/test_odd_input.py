"""Odd input does what was meant, or is refused in a sentence."""

import json
from pathlib import Path

import pytest
from cyclopts import CycloptsError
from safetensors.torch import load_file

from gradientmail_core import GradientMailError, Session
from gradientmail_core.tools.cli.main import run_command
from tests.simulator.node import ToyModel


def test_odd_input(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with Session(model := ToyModel(), mailbox="./run", split_work=True, callbacks=()) as session:
        for _ in session.split(range(2)):
            model._flat += 0.123
            session.step()
    for line, text in {
        "export run .": "folder",
        "export run new/": "folder",
        "export run a --step 1.6": "whole number",
        "export run a --dtype int8": "F32, F16, BF16",
        "fork run memory://x --step 2": "would be gone",
        "status run --json new/": "folder",
        "status run --serve --port 99999": "no port",
        "plan --parameters 1M --steps 10.000": "whole number",
    }.items():
        with pytest.raises((GradientMailError, CycloptsError), match=text):
            run_command(line.split())
    for line in ("export run a", "export run b --dtype bfloat16", "status run --html a.html --json a.json"):
        run_command(line.split())
    assert json.loads(Path("a.json").read_text())["job"] == [2, 2] and Path("a.html").exists()
    assert all(load_file("b")[name].equal(values.bfloat16()) for name, values in load_file("a").items())
