"""The list of trainings in ``gradientmail status``, and their removal with ``gradientmail clean``."""

import json
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from gradientmail_core import Session
from gradientmail_core.errors import ConfigurationError, RunMismatch, RunNotFound
from gradientmail_core.mailbox import DirectoryMailbox
from gradientmail_core.tools.cli.main import run_command
from tests.simulator.node import ToyModel

MAILBOX = Path(".gradientmail/run")
SCRIPT = """
import os, sys
import gradientmail_core as gm
from tests.simulator.node import ToyModel

for rate in sys.argv[1].split("+"):
    model = ToyModel()
    first = int(os.environ.get("CHECKPOINT_STEP", 0))
    with gm.Session(model, mailbox=os.environ["GRADIENTMAIL_MAILBOX"], start_step=first) as session:
        if rate == "typo":
            raise NameError
        for step in session.split(range(int(os.environ.get("STEPS", 10)))):
            model._flat += float(rate)
            session.step()
            print("trained", rate)
            if os.environ.get("STOP") == rate and step == 3:
                raise KeyboardInterrupt
"""


def start(rates, *flags, stop=""):
    """Start the project's script, and return the rate of each step that it trains."""
    run = [sys.executable, "-m", "gradientmail_core.tools.cli.main", "run", str(MAILBOX), *flags]
    words = ["env", f"STOP={stop}", *run, "--", sys.executable, "train.py", rates]
    done = subprocess.run(words, capture_output=True, text=True, timeout=120, check=False)
    assert bool(done.returncode) == bool(stop or rates == "typo"), done.stderr
    return re.findall(r"^trained (\S+)", done.stdout, re.MULTILINE)


@pytest.fixture(scope="module")
def afternoon(tmp_path_factory):
    """A project with the trainings 1, 2 to 4 of one command, the empty 5, and 6 with the stopped 7."""
    folder = tmp_path_factory.mktemp("project")
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(folder)
        MAILBOX.mkdir(parents=True)
        Path("train.py").write_text(SCRIPT)
        for rates in ("0.1", "0.2+0.3+0.4", "typo"):
            start(rates)
        start("0.6+0.7", stop="0.7")
    return folder


@pytest.fixture
def project(afternoon, tmp_path, monkeypatch):
    monkeypatch.chdir(shutil.copytree(afternoon, tmp_path / "project"))


def list_trainings(*url):
    run_command(["status", *url, "--json", "status.json"])
    return {training["number"]: training for training in json.loads(Path("status.json").read_text())["trainings"]}


def list_states(*url):
    return {number: training["state"] for number, training in list_trainings(*url).items()}


def measure(pattern):
    return sum(path.stat().st_size for path in MAILBOX.glob(pattern) if path.is_file())


def clean(*words):
    assert run_command(["clean", *words]) == 0


def train(url, steps, **options):
    model = ToyModel()
    with Session(model, mailbox=url, split_work=True, callbacks=(), **options) as session:
        for _ in session.split(range(steps)):
            model._flat += 1e-3
            session.step()


def test_status_lists_the_trainings(project, capsys):
    trainings = list_trainings()
    table = capsys.readouterr().out.partition("7 trainings in")[2]

    assert re.search(r"\n    1  \w{3} \d\d \d\d:\d\d  finished +[\d.]+ kB  python\S* train.py 0.1\n", table)
    assert re.search(r"\n  \* 7 .* stopped \d0% .* 0.6\+0.7\n +empty .* 1 without a step\n", table)
    assert table.count("finished") == 5 and "    5 " not in table
    assert trainings[3]["size"] == measure("stage-2-*/**/*") and trainings[1]["size"] > measure("blobs/**/*") > 0
    assert [number for number, training in trainings.items() if training["is_shown"]] == [7]


def test_long_command_keeps_its_end_within_80_columns(project, capsys):
    start("0.8" + "0" * 100 + "1")
    clean()
    *_, row = (line for line in capsys.readouterr().out.splitlines() if "finished  " in line)
    assert len(row) == 80 and re.search(r"python.*\.\.\.0+1$", row)


def test_clean_without_a_pick_only_lists(project, capsys):
    size = measure("**/*")
    clean()
    assert "stopped" in capsys.readouterr().out and measure("**/*") == size


@pytest.mark.parametrize(
    ("picks", "left"),
    [
        (["1", "3,5"], [2, 4, 6, 7]),
        (["2-4", "6-7"], [1, 5]),
        (["finished"], [5, 6, 7]),
        (["empty", "stopped"], [1, 2, 3, 4, 6]),
        ([str(MAILBOX), "4"], [1, 2, 3, 5, 6, 7]),
    ],
)
def test_picked_trainings_are_removed_and_the_others_keep_their_numbers(project, picks, left):
    for _ in range(2):
        clean(*picks)
        assert list(list_trainings()) == left
    assert len(list(MAILBOX.glob("stage-*"))) == len({*left} - {1}) and (MAILBOX / "blobs").exists() == (1 in left)


@pytest.mark.parametrize(
    ("words", "error"),
    [
        (["1", "8"], "There is no training 8"),
        (["0"], "There is no training 0"),
        (["3-2"], "There is no training 3-2"),
        (["finshed"], "'finshed' is no training. Name numbers"),
        (["1", "6"], "Training 6 is needed to continue training 7"),
        (["--all"], "To remove all trainings: gradientmail clean all"),
        (["1", "--on", "gpu"], "removes no trainings"),
    ],
)
def test_bad_pick_removes_nothing(project, words, error):
    size = measure("**/*")
    with pytest.raises(ConfigurationError, match=error):
        clean(*words)
    assert measure("**/*") == size


def test_others_are_resumed_and_exported_without_the_first_and_a_middle_one(project):
    merged = list_trainings()[7]["steps"]
    clean("1", "3")

    assert start("0.6+0.7", "--resume") == ["0.7"] * (10 - merged) and merged
    assert run_command(["export", str(MAILBOX), "model.safetensors"]) == 0
    assert start("0.2+0.3+0.4", "--resume") == ["0.3"] * 10 + ["0.4"] * 10
    assert start("0.1", "--resume") == ["0.1"] * 10
    assert run_command(["gc", "--older-than", "1s"]) == 0
    assert list(list_trainings()) == [2, 4, 5, 6, 7, 8, 9, 10]


def test_training_that_has_moved_to_a_checkpoint_has_both_runs(project, monkeypatch):
    monkeypatch.setenv("STEPS", "10000")
    start("0.8", stop="0.8")
    monkeypatch.setenv("CHECKPOINT_STEP", "9998")
    assert len(start("0.8", "--resume")) == 2

    assert measure("stage-8-*/**/*") and list_trainings()[8]["size"] == measure("stage-[78]-*/**/*")
    clean("8")
    assert not list(MAILBOX.glob("stage-[78]-*"))


def test_new_start_after_all_are_removed(project):
    clean("all")
    assert {path.name for path in MAILBOX.iterdir()} == {"manifest.json", "job"}
    for words in (["status"], ["export", str(MAILBOX), "model.safetensors"]):
        with pytest.raises(RunNotFound, match="were removed"):
            run_command(words)
    assert len(start("0.1")) == 10 and list_states() == {8: "finished"}


def test_random_states_go_with_the_last_training_of_their_start(project):
    records = [json.loads(path.read_text()) for path in sorted(MAILBOX.glob("job/trainings/*"))]
    files = [Path(f".gradientmail/random/{seeds}.json") for seeds in {one["start"]["seeds"]: 0 for one in records}]
    files[0].parent.mkdir(exist_ok=True)
    for file in files:
        file.touch()
    clean("1-3")
    assert [file.exists() for file in files] == [False, True, True, True]
    clean("4")
    assert [file.exists() for file in files] == [False, False, True, True]


@pytest.mark.parametrize("number", [1, 4])
def test_interrupted_clean_is_finished_by_the_next(project, monkeypatch, number):
    delete = DirectoryMailbox.delete
    deleted = []

    async def delete_a_few(mailbox, key):
        if len(deleted) == 5:
            raise RuntimeError("killed")
        deleted.append(key)
        await delete(mailbox, key)

    with monkeypatch.context() as patch, pytest.raises(RuntimeError, match="killed"):
        patch.setattr(DirectoryMailbox, "delete", delete_a_few)
        clean(str(number))
    assert list_states()[number] == "removed"
    clean(str(number))
    assert number not in list_states() and len(list_states()) == 6


def test_training_with_a_machine_stays(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    with Session(ToyModel(), mailbox=tmp_path / "run", split_work=True, callbacks=()) as session:
        for _ in session.split(range(2)):
            session.step()
            with pytest.raises(ConfigurationError, match="Training 1 has machines"):
                clean("run", "1")
            clean("run", "all")
    assert "It stays." in capsys.readouterr().out and list_states("run") == {1: "finished"}


def test_mailbox_with_a_secret(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    secret = "0123456789abcdef" * 4
    for steps in (4, 5, 6):
        train("run", steps, secret=secret, encrypt=True)
    with pytest.raises(RunMismatch, match="protected by a secret"):
        clean("run", "1")
    monkeypatch.setenv("GRADIENTMAIL_SECRET", secret)
    clean("run", "1", "3")
    assert list_states("run") == {2: "finished"} and not list(Path("run").glob("copies/commits"))
