"""What is sent to a host and fetched from it, and what a host can ask for. The agent runs in this process."""

import json
import os
import shlex
import socket
import threading
import zlib
from concurrent.futures import Future
from pathlib import Path

import pytest

from gradientmail_core import GradientMailError
from gradientmail_core.hosts.agent.agent import Agent
from gradientmail_core.hosts.files import transfer
from gradientmail_core.hosts.files.project import read_project
from gradientmail_core.hosts.files.results import fetch_results
from gradientmail_core.hosts.options.settings import Settings, parse_hosts
from gradientmail_core.hosts.options.variables import collect_credentials, select_settings
from gradientmail_core.hosts.store import Store
from gradientmail_core.ssh.link import Message
from gradientmail_core.ssh.streams import link_socket


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")
    return Path.cwd()


@pytest.fixture
def connect():
    links = []

    def link_to(answer):
        near, far = socket.socketpair()
        links.extend([link_socket(far, answer), link_socket(near)])
        return links[-1]

    yield link_to
    for link in links:
        link.close()


def write(*names, content=b"1"):
    for name in names:
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_bytes(content)


def read(**flags):
    return read_project(Settings([], {"GRADIENTMAIL_MAILBOX": os.path.abspath("runs/1")}, **flags))


def send(link):
    sending = transfer.Transfer(link, read().listing, lambda *_: None)
    sending.send()
    return sorted(Path(name).name for name in sending.missing)


def test_choice_of_files(project):
    write("a/wandb/x", "data/raw/x", "a/data/raw/kept", "runs/1/x", "a/id_rsa", ".env", "../far/x", "out/x", "a/out/x")
    for name, target in (("linked", "../far"), ("a/loop", ".."), ("up", ".."), ("broken", "nowhere")):
        os.symlink(target, name)
    os.mkfifo("pipe")
    found = read(exclude=["wandb/", "data/raw", "./out"], include=[".env"])
    sent = {os.path.relpath(file.path) for file in found.listing.files.values()}
    assert sent == {"a/data/raw/kept", "a/out/x", "linked/x", ".env"}
    _, private, outside = found.describe(["python", "--data=../far", "a", "/"])
    assert private.endswith("a/id_rsa. If the script needs it, add --include a/id_rsa") and outside.endswith(
        "--include ../far"
    )


def test_large_folder_comes_with_advice_before_it_is_sent(project):
    write("data/old [1].ckpt", "data/train.txt")
    os.truncate("data/old [1].ckpt", 500_000_000)
    summary, advice = read().describe(["python"])
    assert summary == "Hosts get this folder: 2 files, 500 MB. Largest: data (500 MB)."
    pattern = shlex.split(advice.partition("add --exclude")[2])
    assert read(exclude=pattern).describe(["python"]) == ["Hosts get this folder: 1 file, 1 B."]


def test_only_paths_within_the_project_are_translated(project):
    words = [f"{project}-2", f"{project}/../x", "/data", "a=b", f"see {project}"]
    translated = read().translate_command(["/usr/bin/python3.12", f"x={project}/a=b", *words], "/r")
    assert translated == ["python", f"x=/r/files{project}/a=b", *words]


@pytest.mark.parametrize("name", ["train.py", "labels.npy"])
def test_edit_that_keeps_the_size_is_sent(project, tmp_path, connect, name):
    (root := tmp_path / "host").mkdir()
    link = connect(Agent(root, root, root, None).answer)
    for seconds, content in enumerate([b"old", b"new"]):
        write(name, content=content)
        os.utime(name, (seconds, seconds))
        send(link)
        assert Path(f"{root}/files{project}", name).read_bytes() == content


def test_copy_follows_every_change(project, tmp_path, connect):
    (root := tmp_path / "host").mkdir()
    link, copy = connect(Agent(root, root, root, None).answer), Path(f"{root}/files{project}")
    odd = os.fsdecode(b"a\n\xff $x")
    write("same", "edited.py", "spoiled", "gone", "to_folder", "to_file/x", odd)
    write("empty", content=b"")
    write("large", content=os.urandom(2 * transfer.PIECE_BYTES + 1))
    os.mkdir("checkpoints")
    os.chmod("same", 0o700)
    send(link)
    assert (copy / "large").read_bytes() == Path("large").read_bytes() and send(link) == []

    for name in ("gone", "to_folder", "to_file/x"):
        os.unlink(name)
    os.rmdir("to_file")
    write("to_folder/x", "to_file", "large", "edited.py", copy / "spoiled", tmp_path / "own/kept", content=b"2")
    (copy / "link").symlink_to(tmp_path / "own")
    assert send(link) == ["edited.py", "large", "spoiled", "to_file", "x"]

    def describe(top):
        return {one.relative_to(top): one.is_file() and one.read_bytes() for one in top.rglob("*")}

    assert (
        describe(copy) == describe(project) and os.access(copy / "same", os.X_OK) and (tmp_path / "own/kept").exists()
    )


def test_linked_data_with_odd_names_is_sent(project, tmp_path, connect):
    (root := tmp_path / "a 'b' $c").mkdir()
    link = connect(Agent(root, root, root, None).answer)
    write("../far/# a\n", content=(content := os.urandom(transfer.PIECE_BYTES)))
    os.symlink("../far", "data")
    assert send(link) and not send(link)
    assert Path(f"{root}/files{project}/data/# a\n").read_bytes() == content


def test_results_change_no_code_and_nothing_outside(project, tmp_path, connect):
    write("venv/pyvenv.cfg")
    names = ["out/model.pth", "helper.py", ".git/config", "venv/x.pth", "../up", "a/../../up"]
    sizes = dict.fromkeys([*(f"files{project}/{name}" for name in names), f"files{tmp_path}/up", "../up"], (1, 0))

    def answer(call):
        counts = [1] * len(call.head.get("pieces", ()))
        return Message({"free": 0, "counts": counts}, bytes(counts) or zlib.compress(json.dumps(sizes).encode()))

    assert "held-back" in fetch_results(connect(answer), project, lambda *_: None)
    files = {os.path.relpath(one) for one in tmp_path.rglob("*") if one.is_file() and ".gradientmail" not in one.parts}
    assert files == {"venv/pyvenv.cfg", "out/model.pth"}


def test_host_reaches_only_the_mailbox(project, connect):
    write("private", "run/a")
    os.symlink("..", "run/up")
    link = connect(Store(str(project / "run")).answer)
    assert link.ask("get", key="a", limit=None).body == b"1"
    assert not link.ask("get", key="up/private", limit=None).head["is_found"]
    for do, key in (("get", "../private"), ("delete", f"{project}/private"), ("put", "up/private"), ("try", "a")):
        with pytest.raises(GradientMailError):
            link.ask(do, key=key, limit=None)
    assert Path("private").read_bytes() == b"1"


def test_request_that_is_given_up_is_not_relayed_any_further(connect):
    is_waiting, is_cancelled = threading.Event(), threading.Event()

    class Relayed(Future):
        def result(self):
            self.add_done_callback(lambda _: is_cancelled.set())
            is_waiting.set()
            return super().result()

    request = connect(lambda _: Relayed()).call(Message({}))
    assert is_waiting.wait(30) and request.cancel() and is_cancelled.wait(30)


def test_only_the_stores_credentials_are_sent():
    write("google.json", content=b"{}")
    variables = {"AZURE_STORAGE_ACCOUNT_KEY": "k", "AZURE_OPENAI_KEY": "o", "GOOGLE_API_KEY": "g", "HF_TOKEN": "h"}
    variables |= {"GOOGLE_APPLICATION_CREDENTIALS": "google.json", "GRADIENTMAIL_NODE": "a", "GRADIENTMAIL_GRACE": "1"}
    assert collect_credentials("az://a/b", variables) == ({"AZURE_STORAGE_ACCOUNT_KEY": "k"}, {}, None)
    assert collect_credentials("gs://a/b", variables) == ({}, {"GOOGLE_APPLICATION_CREDENTIALS": "{}"}, None)
    assert collect_credentials("ssh://a/b", variables) == ({}, {}, None)
    assert collect_credentials("az://a/b", {"SSL_CERT_FILE": "google.json"}) == ({}, {"SSL_CERT_FILE": "{}"}, None)
    assert select_settings(variables) == {"GRADIENTMAIL_GRACE": "1", "PYTHONHASHSEED": "0"}


def test_default_logins_stay_here_until_they_are_named(project, monkeypatch):
    write(".aws/credentials", content=b"[default]\naws_access_key_id = all\naws_secret_access_key = of-it")
    write(".config/gcloud/application_default_credentials.json", content=b"{}")
    for name in [name for name in os.environ if name.startswith(("AWS_", "GOOGLE_"))]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("HOME", str(project))
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    amazon, google = (collect_credentials(url, os.environ) for url in ("s3://a/b", "gs://a/b"))
    assert "AWS_SECRET_ACCESS_KEY" not in amazon.variables and "AWS_PROFILE" in amazon.remedy
    assert "GOOGLE_APPLICATION_CREDENTIALS" not in google.files and "GOOGLE_APPLICATION_CREDENTIALS" in google.remedy

    monkeypatch.setenv("AWS_PROFILE", "default")
    assert collect_credentials("s3://a/b", os.environ).variables["AWS_SECRET_ACCESS_KEY"] == "of-it"


def test_hosts_as_people_list_them():
    assert parse_hosts(["\ufeffa, b,", "me@c:22\r\nd\r\n", "'a'"]) == ["a", "b", "me@c:22", "d"]
