"""Commands without a URL, and the first lines of ``status``."""

import json
import re
import time

import pytest

from gradientmail_core import Session
from gradientmail_core.errors import ConfigurationError
from gradientmail_core.tools.cli.main import run_command
from gradientmail_core.tools.cli.project_run import LAST_MAILBOX
from tests.core.tools.cli.runs import train
from tests.simulator.node import ToyModel


@pytest.fixture
def project(tmp_path, monkeypatch):
    (tmp_path / "src").mkdir()
    monkeypatch.chdir(tmp_path / "src")
    return tmp_path


def show(capsys, *flags):
    capsys.readouterr()
    assert run_command(["status", *flags]) == 0
    return capsys.readouterr().out


def test_variable_comes_before_the_last_launch_and_the_default(project, monkeypatch, capsys):
    for folder in (".gradientmail/run", "last", "named"):
        train(str(project / folder))
    assert "at ../.gradientmail/run\n  This is the run of this project." in show(capsys)
    for address in ("last", project / "last", (project / "last").as_uri()):
        (project / LAST_MAILBOX).write_text(f"{address}\n")
        assert "at ../last\n  This is the run that this project has started last." in show(capsys)
    monkeypatch.setenv("GRADIENTMAIL_MAILBOX", str(project / "named"))
    assert "at ../named\n  This is the run in GRADIENTMAIL_MAILBOX." in show(capsys)
    assert "This is" not in show(capsys, "../last")


def test_remedies_outside_a_project_work(project, monkeypatch, capsys):
    train(str(project / "other/.gradientmail/run"))
    with pytest.raises(ConfigurationError, match="Change to your project's folder, or add the run's URL"):
        run_command(["status"])
    assert show(capsys, "../other/.gradientmail/run")
    monkeypatch.chdir(project / "other")
    assert show(capsys)


def test_export_finds_the_run_and_never_writes_into_it(project):
    train(str(project / ".gradientmail/run"))
    assert run_command(["export", "model.safetensors"]) == 0 and (project / "src/model.safetensors").exists()
    for words in ([], ["../.gradientmail/run", "--hf"], ["s3://bucket/run"]):
        with pytest.raises(ConfigurationError, match="to write is missing"):
            run_command(["export", *words])


def test_status_begins_with_progress_time_left_and_machines(project, capsys):
    with Session(ToyModel(), mailbox=project / ".gradientmail/run", split_work=True, node="a", callbacks=()) as session:
        for step in session.split(range(400)):
            time.sleep(0.01)
            session.step()
            if step % 20 == 19 and "left" in (output := show(capsys, "--json", "status.json")):
                break
    progress, activity, machine, *_ = lines = output.splitlines()
    assert re.fullmatch(r"\d+ of the job's 400 steps are merged \(\d+ %\)\. About \d+ \w+ left\.", progress)
    assert activity.startswith("1 machine is") and re.fullmatch(r"  a: .*, [\d.]+ s a step", machine)
    assert max(map(len, lines)) <= 80 and "fragment" not in output and "payloads" not in output
    assert json.loads((project / "src/status.json").read_text())["seconds_left"] > 0
    assert "left." not in show(capsys) and "payloads" in show(capsys, "--details")
