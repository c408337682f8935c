"""What becomes of the files that a host's script writes, and ``gradientmail clean``."""

import errno
import fcntl
import os
import re
import shlex
import shutil
import signal
import threading
import time
from concurrent.futures import Future
from pathlib import Path
from types import SimpleNamespace

import pytest

from gradientmail_core.hosts.agent.agent import Agent
from gradientmail_core.hosts.agent.files.host_folder import HostFolder, lock_if_unused
from gradientmail_core.hosts.files import leftovers, transfer
from gradientmail_core.hosts.files.leftovers import Leftovers
from gradientmail_core.hosts.files.model_copies import SavedHere
from gradientmail_core.hosts.files.results import fetch_results
from gradientmail_core.hosts.host import name_slot
from gradientmail_core.hosts.options.settings import MachineSettings
from gradientmail_core.hosts.terminal import waiting
from gradientmail_core.hosts.terminal.lines import Lines
from gradientmail_core.tools.cli.main import run_command
from tests.core.hosts.test_files import connect, project, read, write  # noqa: F401
from tests.core.hosts.user import PYTHON, TRAIN

LARGE = b"x" * 2000


@pytest.fixture(autouse=True)
def small_limit(monkeypatch):
    monkeypatch.setattr(leftovers, "SMALL_BYTES", 1000)


class Slot:
    """A project's folder on a host. Each start has a new agent in this process, which saves nothing at its end."""

    def __init__(self, link_to, folder, name=None):
        self.root = folder / (name or name_slot(Path.cwd(), "gpu"))
        self.root.mkdir(parents=True)
        self.copy = Path(f"{self.root}/files{Path.cwd()}")
        self.leftovers = Leftovers(
            "gpu", MachineSettings(host_folder=str(folder)), str(self.root), Path.cwd(), Lines("gpu")
        )
        self._link_to = link_to

    def compare(self):
        agent = Agent(self.root, self.root, self.root, None)
        self.calls = []
        self.link = self._link_to(lambda call: self.calls.append(call) or agent.answer(call))
        self.listing = read().listing
        sending = transfer.Transfer(self.link, self.listing, lambda *_: None)
        self.leftovers.tell_of_set_aside(self.link, sending.aside, sending.size)
        return sending

    def start(self):
        sending = self.compare()
        sending.send()
        return sorted(Path(name).name for name in sending.missing)

    def write(self, *names, content=b"theirs"):
        write(*(self.copy / name for name in names), content=content)

    def end(self, *, is_complete=True):
        assert self.leftovers.collect(self.link, lambda: False, SavedHere(time.time() - 60, is_complete))

    def fetch_results(self):
        return fetch_results(self.link, Path.cwd(), lambda *_: None, self.listing.files)


@pytest.fixture
def slot(connect, tmp_path):  # noqa: F811
    return Slot(connect, tmp_path / "host")


def list_files(folder):
    return {str(path.relative_to(folder)) for path in Path(folder).rglob("*") if path.is_file()}


def read_fetched(name):
    return sorted(path.read_bytes() for path in Path(".gradientmail/hosts/gpu").rglob(name))


def test_small_files_are_fetched_and_large_ones_named(slot, capsys):
    write("log.txt")
    for content in (b"first", b"second"):
        slot.start()
        slot.write("log.txt", "../beside.txt", content=content)
        slot.write("empty", content=b"")
        slot.write("out/model", content=LARGE)
        capsys.readouterr()
        slot.end()

    fetched, rest, size = capsys.readouterr().err.splitlines()
    assert read_fetched("log.txt") == read_fetched("beside.txt") == [b"first", b"second"]
    assert Path(fetched.split()[-1], "empty").exists() and Path("log.txt").read_bytes() == b"1"
    assert "not fetched: out/model (4 kB, with versions of earlier runs)" in rest
    assert len(list(Path(rest.split()[-1]).rglob("model"))) == 2
    assert "for the next start. To remove what no other project uses: gradientmail clean --on gpu --host-folder" in size
    assert not list((slot.root / "set-aside").rglob("log.txt"))


def test_logs_alone_are_fetched_without_a_word(slot, capsys):
    slot.start()
    slot.write("lightning_logs/version_1/hparams.yaml", "runs/events.out.tfevents.1.gpu")
    slot.end()
    assert read_fetched("hparams.yaml") == [b"theirs"] and "hparams" not in capsys.readouterr().err


def test_files_of_a_killed_run_are_set_aside_and_fetched_later(slot, capsys):
    write("log.txt", "gone")
    slot.start()
    slot.write("log.txt", "out/checkpoint", "hub/CACHEDIR.TAG", "hub/download")
    os.unlink("gone")

    slot.start()

    assert list_files(slot.copy) == {"log.txt"} and (slot.copy / "log.txt").read_bytes() == b"1"
    said = capsys.readouterr().err
    assert "set aside from an earlier run: log.txt and out/checkpoint (12 B)" in said
    assert list_files(said.split()[-1]) == {"log.txt", "out/checkpoint"}
    slot.end()
    assert read_fetched("checkpoint") == [b"theirs"] and not (slot.root / "set-aside").exists()


def test_file_that_grows_after_its_download_is_kept(slot):
    slot.start()
    slot.write("log.txt")
    slot.end()
    slot.write("log.txt", content=b"theirs, and more")
    slot.start()
    assert len(list((slot.root / "set-aside").rglob("log.txt"))) == 1


def test_model_that_both_have_is_neither_named_nor_sent(slot, capsys):
    slot.start()
    write("model", content=LARGE)
    write("optimizer", content=LARGE.upper())
    slot.write("model", "optimizer", content=LARGE)
    slot.end()
    assert "not fetched: optimizer (2 kB)" in capsys.readouterr().err and slot.start() == ["optimizer"]


@pytest.mark.parametrize(
    ("theirs", "ours"),
    [
        ("out/model.safetensors", "out/model.safetensors"),
        ("../out/best.pt", "../out/best.pt"),
        ("out/checkpoint-40/trainer_state.json", "out/checkpoint-120/trainer_state.json"),
        ("logs/version_0/epoch=1-step=40.ckpt", "logs/version_2/epoch=2-step=60.ckpt"),
        ("adapters/0000100_adapters.safetensors", "adapters/0000200_adapters.safetensors"),
        ("[a]/ckpt_1.pt", "[a]/ckpt_2.pt"),
    ],
)
@pytest.mark.parametrize("content", [b"small", LARGE])
def test_copies_of_checkpoints_are_neither_fetched_nor_kept(slot, capsys, theirs, ours, content):
    slot.start()
    write(ours)
    slot.write(theirs, content=content)
    slot.end()
    slot.start()
    assert "fetched" not in capsys.readouterr().err and not (slot.root / "set-aside").exists()
    assert not Path(".gradientmail/hosts").exists()


def test_files_that_are_no_copies_are_fetched(slot):
    write("out/old.pt")
    os.utime("out/old.pt", (1e9, 1e9))
    slot.start()
    own = {"out/log.txt", "out/old.pt", "out/samples-1.pt", "out/checkpoint-1/only.json", "other/model.bin"}
    write("out/model.bin", "out/log.txt", "out/samples-2.pt", "out/checkpoint-1/model.bin", content=b"of ours")
    slot.write(*own, "out/model.bin", content=b"not our")
    write("out/config.json", slot.copy / "out/config.json")
    slot.end()
    (folder,) = Path(".gradientmail/hosts/gpu").iterdir()
    assert list_files(folder) == own


def test_after_a_failure_only_checkpoints_of_the_same_step_are_given_up(slot):
    slot.start()
    write("last.ckpt", "checkpoint-1/model.bin", content=b"whole")
    write("checkpoint-2/model.bin", content=b"cut")
    own = {"last.ckpt", "checkpoint-2/model.bin", "checkpoint-3/model.bin"}
    slot.write(*own, "checkpoint-1/model.bin", content=b"other")
    slot.end(is_complete=False)
    (folder,) = Path(".gradientmail/hosts/gpu").iterdir()
    assert list_files(folder) == own


def test_model_of_an_earlier_start_is_no_copy(slot):
    slot.start()
    slot.write("model.bin")
    slot.start()
    write("model.bin")
    slot.end()
    assert read_fetched("model.bin") == [b"theirs"]


def test_end_does_not_wait_for_a_silent_host(slot, connect, monkeypatch):  # noqa: F811
    monkeypatch.setattr(leftovers, "ANSWER_SECONDS", 0.1)
    assert not slot.leftovers.collect(connect(lambda _: Future()), lambda: False, SavedHere(0.0, is_complete=True))


def test_large_file_continues_after_a_cut(slot):
    content = os.urandom(5 * transfer.PIECE_BYTES + 1)
    write("large", content=content)
    slot.compare()
    slot.write("large", content=content[: 4 * transfer.PIECE_BYTES + 7])

    slot.start()

    assert sum(len(call.body) for call in slot.calls if call.head["do"] == "write") == transfer.PIECE_BYTES + 1
    assert (slot.copy / "large").read_bytes() == content and not (slot.root / "set-aside").exists()


def test_long_wait_shows_progress(monkeypatch):
    monkeypatch.setattr(waiting, "TICK_SECONDS", 0.01)
    shown = threading.Event()
    with waiting.showing_progress(SimpleNamespace(show_progress=lambda _: shown.set()), str):
        assert shown.wait(30)


def test_results_replace_only_earlier_results(slot):
    own = ["notes", "data/labels.csv", "out/README.md", "hf_token.txt"]
    write(*own, content=b"my_own_words")
    slot.start()
    slot.write("out/model", "out/edited.json", "logs/hparams.yaml", content=b"first")
    slot.fetch_results()
    write("out/edited.json", content=b"my_own_words")
    assert slot.start() == ["edited.json"]
    code = ["sitecustomize.py", "tests/conftest.py", ".git/hooks/pre-commit", "pytest.ini", "new/Makefile"]
    slot.write(*own, *code, "out/edited.json", "out/model", "logs/hparams.yaml", "notes2/a", content=b"second")
    slot.write("tool", content=b"#!/bin/sh")
    write("notes2")

    said = slot.fetch_results()

    assert {Path(name).read_bytes() for name in (*own, "out/edited.json")} == {b"my_own_words"}
    assert Path("out/model").read_bytes() == Path("logs/hparams.yaml").read_bytes() == b"second"
    assert not any(map(os.path.exists, [*code, "tool"])) and "NOT replaced" in said
    assert list_files(said.split()[-1].rstrip(".")) == {*own, *code, "tool", "out/edited.json", "notes2/a"}
    assert [path.read_bytes() for path in Path(".gradientmail").rglob("replaced/out/model")] == [b"first"]


@pytest.fixture
def workspace(lab):
    """The folder of ``--host-folder`` on the host ``gpu``."""
    (folder := lab.add("gpu").home / "work space").mkdir()
    return folder


def claim(slot, *, is_running=False):
    folder = HostFolder(slot.root.parent.parent)
    folder.claim(slot.root)
    if not is_running:
        os.close(folder._claim)


def clean(folder, *flags):
    return run_command(["clean", "--on", "gpu", "--host-folder", str(folder), *flags])


def test_clean_removes_only_ours(workspace, connect, capsys):  # noqa: F811
    foreign = {"cache/mine", "data-0123abcd/x/files/mine", "notes"}
    write("train.py", *(workspace / name for name in foreign))
    own, other = Slot(connect, workspace), Slot(connect, workspace, "other-01234567/gpu")
    for one in (own, other):
        claim(one)
        one.start()
        write(one.root / "environment/bin/python", workspace / "pythons/3.12/python")
    own.write("log.txt")
    write(workspace / "pythons/run/manifest.json", content=b'{"algorithm":{}}')

    assert clean(workspace) == 0
    assert not own.root.parent.exists() and (workspace / "pythons/3.12").exists() and list_files(other.copy)
    assert read_fetched("log.txt") == [b"theirs"]

    assert run_command(shlex.split(capsys.readouterr().err.rpartition("all: gradientmail")[2])) == 0
    assert list_files(workspace) == {*foreign, "pythons/run/manifest.json", "pythons/.made-by-gradientmail"}


@pytest.mark.parametrize("flag", ["--fetch", "--discard"])
def test_clean_keeps_large_results_until_told(workspace, connect, capsys, flag):  # noqa: F811
    own = Slot(connect, workspace)
    claim(own)
    own.start()
    own.write("out/model", content=LARGE)

    assert clean(workspace) == 1 and list(workspace.rglob("model"))
    assert re.search(f"(?s)not fetched: out/model.*{flag}", capsys.readouterr().err)
    assert clean(workspace, flag) == 0 and not os.listdir(workspace)
    assert read_fetched("model") == [LARGE] * (flag == "--fetch")


def test_advice_for_a_crowded_disk_spares_the_running_job(workspace, connect, capsys, monkeypatch):  # noqa: F811
    write("train.py")
    own = Slot(connect, workspace)
    claim(own, is_running=True)
    own.start()
    own.write("old", content=LARGE)
    with monkeypatch.context() as patch:
        patch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=1500))
        own.start()
    own.write("new")

    run_command(shlex.split(capsys.readouterr().err.rpartition("here: gradientmail")[2]))

    assert "a job is using" in capsys.readouterr().err and (workspace / "cache").exists()
    assert list_files(own.copy) == {"train.py", "new"}
    assert read_fetched("old") == [LARGE] and not list(workspace.rglob("old"))


def test_running_job_is_noticed_without_locks(slot, monkeypatch):
    def refuse(*_):
        raise OSError(errno.ENOSYS, "no locks")

    monkeypatch.setattr(fcntl, "flock", refuse)
    os.close(lock_if_unused(slot.root))
    claim(slot)
    assert lock_if_unused(slot.root) is None


@pytest.mark.slow
@pytest.mark.long
def test_files_come_back_after_ctrl_c_and_the_printed_command_cleans(lab, user):
    host = lab.add("gpu")
    user.hold()
    user.write("train.py", "open('samples.txt', 'w').write('a')\n" + (user.project / "train.py").read_text())
    command = user.run("--on", "gpu", *PYTHON, *TRAIN)
    command.wait_for("gpu: has joined")
    assert "a job is using" in user.run("--on", "gpu", command="clean").finish(1)
    command.process.send_signal(signal.SIGINT)

    (advice,) = re.findall("stays there for the next start. To remove .*?: (.*)", command.finish(130))

    assert len(list(user.project.glob(".gradientmail/hosts/gpu/*/samples.txt"))) == 1 and not lab.find_leftovers()
    assert "gpu: removed" in user.start(*shlex.split(advice)).finish() and not os.listdir(host.home)


SAVING = """
Path("out/model.bin").write_text(str(result["weights"]))
Path("out/log.txt").write_text(str(os.getpid()))
os.makedirs(f"out/checkpoint-{samples[-1:]}".replace("[", "1").replace("]", ""), exist_ok=True)
for folder in Path("out").glob("checkpoint-*"):
    (folder / "optimizer.pt").write_text(str(samples))
if os.environ.get("FAILS_AT_THE_END"):
    raise OSError("the disk is full")
"""


@pytest.mark.long
def test_hosts_model_is_fetched_only_if_the_script_fails_here(lab, user):
    host = lab.add("gpu")
    user.write("train.py", (user.project / "train.py").read_text() + SAVING)
    words = ("--on", "gpu", "--min-nodes", "2", "--exclude", "out", *PYTHON, *TRAIN)

    def list_fetched():
        return {path.name for path in user.project.glob(".gradientmail/hosts/gpu/**/*") if path.is_file()}

    for _ in range(2):
        user.run(*words).finish()
    assert list_fetched() == {"log.txt", "result.json"}
    assert len(list(host.home.rglob("optimizer.pt"))) == len(list(host.home.rglob("model.bin"))) == 1

    user.run(*words, FAILS_AT_THE_END="1").finish(1)
    assert "model.bin" in list_fetched()
