"""A host's script fails, the user does what the terminal says, and the host trains."""

import re
import shlex
from pathlib import Path

import pytest

from gradientmail_core.hosts.agent.node_state import NodeState
from gradientmail_core.hosts.files.missing_paths import advise_including
from gradientmail_core.hosts.files.project import read_project
from gradientmail_core.hosts.options.settings import Settings
from gradientmail_core.hosts.terminal.script_end import describe_end
from tests.core.hosts.lab import can_isolate
from tests.core.hosts.user import PYTHON, TRAIN

FAULTS = {
    "data beside the project": ("open('../data/a.txt'), open('../data/b.txt')", {}),
    "absolute path": ("open({outside!r} + '/data/a.txt')", {}),
    "private file": ("open('.env')", {}),
    "module on the path": ("import tools_of_mine", {"PYTHONPATH": "../lib"}),
    "variable": ("import os; os.environ['SCALE']", {"SCALE": "2"}),
    "variable in a library": ("import os; eval(compile('os.environ[\"A_TOKEN\"]', '/x', 'eval'))", {"A_TOKEN": "2"}),
    "key": ("import os; assert os.getenv('HF_TOKEN'), 'a token is required'", {"HF_TOKEN": "2"}),
}


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.parametrize("fault", FAULTS)
def test_host_trains_after_the_printed_remedy(lab, user, fault):
    if fault == "absolute path" and not can_isolate():
        pytest.skip("this host would see the same disk")
    lab.add("gpu")
    line, variables = FAULTS[fault]
    line = line.format(outside=str(user.project.parent))
    user.write("parts/__init__.py", line)
    for name in ("../data/a.txt", "../data/b.txt", "../lib/tools_of_mine.py", ".env"):
        user.write(name, "")
    words = ["--on", "gpu", *PYTHON, "--no-local"]

    advice = " ".join(user.run(*words, *TRAIN, **variables).finish(1).partition("has failed")[2].split())
    flag = re.search(r"(--include|--env) ([\w./]*\w)", advice).groups()
    if relative := re.search(r"write (\S+) instead of that absolute path", advice):
        user.write("parts/__init__.py", f"open({shlex.split(relative[1])[0]!r})")
    assert "Then start again" in advice

    assert "gpu: finished, and has trained 60 steps" in user.run(*words, *flag, *TRAIN, **variables).finish()


@pytest.mark.parametrize(
    ("missing", "advice"),
    [
        ("/slot/files{top}/project/../notes.txt", "Add --include ../notes.txt, which sends it."),
        ("{top}/project/train.py", "Write train.py instead of that absolute path"),
        ("old.ckpt", "Add --include old.ckpt, which sends it."),
        ("train.py", None),
        ("nowhere.txt", None),
    ],
)
def test_advice_names_the_path_on_this_computer(tmp_path, monkeypatch, missing, advice):
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")
    for name in ("train.py", "old.ckpt", "../notes.txt"):
        Path(name).touch()
    project = read_project(Settings(["python"], {"GRADIENTMAIL_MAILBOX": "run"}, exclude=["*.ckpt"]))
    output = f"FileNotFoundError: [Errno 2] No such file or directory: {missing.format(top=tmp_path)!r}"

    found = advise_including(output, project, "/slot", {})

    assert found is None if advice is None else found.startswith(advice)


def test_refusal_keeps_its_own_remedy(tmp_path):
    (tmp_path / "log").write_text("  raise\ngradientmail_core.errors.RunMismatch: It differs. Send yours.\n")
    assert describe_end(NodeState(code=1), tmp_path / "log") == "is left out. It differs. Send yours."


def test_script_that_stops_after_a_finished_job_has_not_failed(tmp_path):
    (tmp_path / "log").write_text("All steps are merged.\nThe script reads the variable NOTE, which it didn't get.\n")
    text = describe_end(NodeState(code=1, has_joined=True, has_finished_job=True, steps=15), tmp_path / "log")
    assert text.startswith("has trained 15 steps, and the job is finished.") and "NOTE" in text
    assert "failed" not in text and "start again" not in text


def test_lightning_that_asks_for_a_missing_card_gets_a_remedy(tmp_path, monkeypatch):
    parser = pytest.importorskip("lightning.fabric.utilities.device_parser")
    monkeypatch.setattr(parser, "_get_all_available_gpus", lambda **_: [0])
    with pytest.raises(Exception, match="gpu") as error:
        parser._parse_gpu_ids([1], include_cuda=True)
    (tmp_path / "log").write_text(str(error.value))
    assert 'devices="auto"' in describe_end(NodeState(code=1), tmp_path / "log")
