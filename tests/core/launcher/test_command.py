"""``gradientmail run`` checks what it can, and then is the user's command."""

import json
import os
import shutil
import signal
import socket
import sys
import sysconfig
import time
import venv
from pathlib import Path

import pytest
from cyclopts import CycloptsError

from gradientmail_core import DirectoryMailbox, GradientMailError, Session
from gradientmail_core.launcher import process, store_check, watcher
from gradientmail_core.mailbox.base import CreateOutcome
from gradientmail_core.session.runtime.environment_variables import LAUNCHED, read_switch
from gradientmail_core.tools.cli import run as command
from gradientmail_core.tools.cli.main import run_command
from gradientmail_core.utils.hidden_secrets import hide_secrets
from tests.core.launcher.commands import ROOT, finish, launch, make_environment
from tests.simulator.node import ToyModel

SECRET = "correct horse battery staple"
DESCRIBE = """
import json, sitecustomize, sys
print(json.dumps([sys.argv[1:], sitecustomize.OWNER, {"torch", "numpy"}.isdisjoint(sys.modules), sys.path]))
sys.exit(7)
"""


@pytest.fixture
def started(monkeypatch, tmp_path):
    """The environments of the commands that would have been started."""
    environments = []
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(command, "become", lambda program, words, environment: environments.append(environment))
    return environments


def test_arguments_exit_code_and_sitecustomize_are_kept(tmp_path):
    (tmp_path / "sitecustomize.py").write_text("OWNER = 'user'")
    words = ["--help", "--", "--min-nodes", "", "a b", "'\"$HOME", "é\n", "--version"]
    paths = os.pathsep.join([str(tmp_path), make_environment()["PYTHONPATH"]])
    (output,) = finish(launch(tmp_path, "--", "python", "-c", DESCRIBE, *words, PYTHONPATH=paths), code=7)
    *seen, search_path = json.loads(output.splitlines()[0])
    assert seen == [words, "user", True] and str(process.STARTUP) not in search_path
    assert "ended without joining the run" in output
    assert not [path for path in (tmp_path / "run").rglob("*") if path.is_file()]


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGPIPE])
def test_signals_reach_the_command(tmp_path, number):
    (temporary := tmp_path / "temporary").mkdir()
    node = launch(tmp_path, "--", "sh", "-c", "echo $$; exec sleep 60", TMPDIR=str(temporary))
    assert int(node.stdout.readline()) == node.pid
    node.send_signal(number)
    finish(node, code=-number)
    assert not list(temporary.iterdir())


def test_temporary_folders_last_as_long_as_the_command(tmp_path):
    (temporary := tmp_path / "tmp").mkdir()
    joins = f"import os; mark = os.environ[{LAUNCHED!r}]; os.mkdir(mark + '-trainings'); os.rmdir(mark)"
    program = f"{joins}; os.wait(); print(os.listdir(os.path.dirname(mark)))"
    [output] = finish(launch(tmp_path, "--", "python", "-c", program, TMPDIR=str(temporary)))
    assert "-starts" in output and "-trainings" in output
    deadline = time.monotonic() + 100
    while list(temporary.iterdir()):
        assert time.monotonic() < deadline
        time.sleep(0.05)


def test_exit_code_is_kept_without_exec(tmp_path, capsys):
    assert process.run_as_child([sys.executable, "-S", "-c", "raise SystemExit(5)"], {LAUNCHED: str(tmp_path)}) == 5
    assert "ended without joining" in capsys.readouterr().err


def test_command_that_does_not_join_is_noticed_while_it_runs(tmp_path, capsys):
    watcher.watch(str(tmp_path), iter([True, True, False]).__next__, patience=0)
    assert capsys.readouterr().err.count("has joined the run yet") == 1


@pytest.fixture
def packages(tmp_path):
    """The packages of another environment, with a stand-in for a trainer."""
    venv.create(tmp_path / "other", symlinks=True)
    folder = Path(sysconfig.get_path("purelib", "venv", {"base": tmp_path / "other"}))
    (folder / "transformers").mkdir()
    (folder / "transformers" / "trainer.py").write_text("class Trainer:\n def train(self): open('trained', 'w')")
    (tmp_path / "train.py").write_text("from transformers.trainer import Trainer\nTrainer().train()")
    return folder


def test_trainer_of_another_environment_is_stopped(tmp_path, packages):
    (output,) = finish(launch(tmp_path, "--", "sh", "-c", "other/bin/python train.py"), code=1)
    assert "would train alone" in output and "other/bin/python -m pip install" in output
    assert not (tmp_path / "trained").exists()


def test_script_that_replaces_pythonpath_is_reached(tmp_path, packages):
    shutil.copy(ROOT / "scripts" / "gradientmail_run.pth", packages)
    (packages / "gradientmail_core").symlink_to(ROOT / "core" / "gradientmail_core")
    script = f"PYTHONPATH=. $0 train.py; $0 -I train.py; unset {LAUNCHED}; $0 -I train.py"
    (output,) = finish(launch(tmp_path, "--", "sh", "-c", script, "other/bin/python"))
    assert output.count("would train alone") == 2 and (tmp_path / "trained").exists()


@pytest.mark.parametrize(
    ("line", "text"),
    [
        ("./run", "no command"),
        ("./run --", "no command"),
        ("./run python train.py --lr 1", "after two dashes"),
        ("-- sh train.py", "No mailbox"),
        ("./run -- no-such-trainer", "'no-such-trainer' was not found"),
        ("./run -- train.py", "python train.py"),
        ("./run -- A=1 sh", "in front of"),
        ("./run -- docker run image", "Change the order"),
        ("s3:/bucket/run -- sh", "'://'"),
        ("s4://bucket/run -- sh", "s4"),
        ("memory://run -- sh", "train alone"),
        (". -- sh", "holds other objects"),
        ("./train.py/run -- sh", "not a directory"),
        ("./run --encrypt -- sh", "needs a secret"),
        ("./run --secret ./missing -- sh", "can't be read"),
        ("./run --grace soon -- sh", "soon"),
        ("./run --max-cost much -- sh", "much"),
        ("./run --min-nodes 99999 -- sh", "too large"),
        ("./run -- sh --hub_token ...", "Fill in"),
        ("./run --node a/b -- sh", "a/b"),
        ("--on a b -- sh", "--on a,b"),
        ("--on , -- sh", "names no host"),
        ("--on=-v -- sh", "isn't the name of a host"),
        ("--on a --include nothing -- sh", "doesn't exist"),
        ("--on a --env NOT_SET -- sh", "NOT_SET"),
        ("./run --no-local -- sh", "Add --on"),
    ],
)
def test_mistakes_start_nothing(started, line, text):
    Path("train.py").touch()
    with pytest.raises(GradientMailError, match=text):
        run_command(["run", *line.split()])
    assert not started


@pytest.mark.parametrize("flag", ["--buffers", "--evaluate", "--prefer", "--role"])
def test_none_is_not_taken_for_the_default(started, flag):
    with pytest.raises(CycloptsError, match=flag):
        run_command(["run", "./run", flag, "none", "--", "sh"])


def test_windows_line_ends_are_named(started):
    Path("train.sh").write_bytes(b"#!/bin/sh\r\ntrue\r\n")
    Path("train.sh").chmod(0o755)
    with pytest.raises(GradientMailError, match="Windows line ends"):
        run_command(["run", "./run", "--", "./train.sh"])


def test_store_that_is_down_starts_nothing(started, monkeypatch):
    monkeypatch.setattr(store_check, "CONNECT_SECONDS", 0.2)
    for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_EC2_METADATA_DISABLED"):
        monkeypatch.setenv(name, "true")
    with socket.socket() as unused, pytest.raises(GradientMailError, match="Could not connect"):
        unused.bind(("127.0.0.1", 0))
        run_command(["run", f"minio://127.0.0.1:{unused.getsockname()[1]}/bucket/run?tls=false", "--", "sh"])


def test_sharing_needs_conditional_writes(started, monkeypatch):
    async def overwrite(*_):
        return CreateOutcome.CREATED

    monkeypatch.setattr(DirectoryMailbox, "create", overwrite)
    with pytest.raises(GradientMailError, match="conditional writes"):
        run_command(["run", "./run", "--", "sh"])
    run_command(["run", "./run", "--no-split-work", "--", "sh"])
    assert [each["GRADIENTMAIL_SPLIT_WORK"] for each in started] == ["0"]


@pytest.mark.parametrize("name", ["split-work", "own-order", "follow-run"])
def test_switch_reaches_the_command_in_both_positions(started, name, monkeypatch):
    variable = f"GRADIENTMAIL_{name.upper().replace('-', '_')}"
    for flag, inherited in ((f"--{name}", "0"), (f"--no-{name}", "1")):
        monkeypatch.setenv(variable, inherited)
        run_command(["run", "./run", flag, "--", "sh"])
    assert [read_switch(variable, environment) for environment in started] == [True, False]


def test_secret_is_checked_and_not_shown(started, tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("GRADIENTMAIL_ENCRYPT", "1")
    Session(ToyModel(), mailbox="./run", secret=SECRET, callbacks=[]).join().close()
    monkeypatch.delenv("GRADIENTMAIL_ENCRYPT")
    for flags in ([], ["--secret", SECRET[::-1]]):
        with pytest.raises(GradientMailError, match="secret"):
            run_command(["run", "./run", *flags, "--", "sh"])
    monkeypatch.setenv("GRADIENTMAIL_SYNC_EVERY", "8")
    run_command(["run", "./run", "--secret", SECRET, "--encrypt", "--node=a", "--min-nodes=2", "--", "sh", "a b"])
    line = f"SYNC_EVERY=8 GRADIENTMAIL_SECRET=... gradientmail run {tmp_path}/run --min-nodes 2 --encrypt -- sh 'a b'\n"
    assert line in (said := capsys.readouterr().err) and "horse" not in said
    assert started[0]["GRADIENTMAIL_SECRET"] == SECRET and "GRADIENTMAIL_SECRET" not in os.environ


@pytest.mark.parametrize(
    "words",
    [
        ["--hub_token", "hunter2"],
        ["--api-key=a hunter2"],
        ["hf_hub_token=hunter2"],
        ["env", "AWS_SECRET_ACCESS_KEY=hunter2"],
        ["sh", "-c", "train --password 'a hunter2' --lr 1"],
        ['--kwargs={"token": "hunter2"}'],
        ["https://name:hunter2@example.com/data"],
        ["--data=https://example.com/data?a=1&sig=hunter2"],
        ["-t", "hf_" + "hunter2" * 4],
        ["ssh://name:hunter2@host/run"],
        ["-k", "long-hunter2"],
    ],
)
def test_secrets_in_the_command_are_hidden(words):
    assert "hunter2" not in str(hide_secrets(words, {"WANDB_API_KEY": "long-hunter2"}))


def test_other_arguments_are_shown():
    words = ["--tokenizer", "gpt2", "--max_tokens=5", "--eos_token", "</s>", "--use_auth_token", "--lr", "1"]
    words += ["ssh://me@host:22/run"]
    assert hide_secrets(words, {"USE_TOKEN": "1"}) == words


def test_next_machine_gets_plain_words_and_hears_of_hidden_ones(started, capsys):
    words = ["sh", "--dataset_key", "train", "--new_token=<a>", "Answer key: short", "--use_auth_token", "True"]
    run_command(["run", "./run", "--", *words])
    assert hide_secrets(words, {}) == words and "hidden" not in capsys.readouterr().err
    run_command(["run", "./run", "--", "sh", "--service_key", "a1" * 8, "API key: abc"])
    assert "--service_key ... 'API key: ...'\n\nValues that may be secret are hidden" in capsys.readouterr().err
