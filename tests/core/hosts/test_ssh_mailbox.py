"""What a mailbox over ssh does beyond the contract of all mailboxes."""

import asyncio
import os
import random
import re
import shutil
import signal
import subprocess

import pytest

from gradientmail_core import ConfigurationError, DiLoCo, MailboxDenied, MailboxUnavailable, Session, open_mailbox
from gradientmail_core.errors import DirectoryNotFound
from gradientmail_core.mailbox import RetryingMailbox
from gradientmail_core.mailbox.routes import parse_ssh_url
from gradientmail_core.ssh import link
from gradientmail_core.tools.cli.main import run_command
from gradientmail_core.utils.clock import SystemClock
from tests.core.mailbox.contract import closed_mailbox_raises, closing, listed
from tests.simulator.node import ToyModel

URL = "ssh://store/~/run"


@pytest.mark.parametrize(
    ("url", "arguments", "path"),
    [
        ("ssh://a/b/c", ["a"], "/b/c"),
        ("ssh://a:/b", ["a"], "/b"),
        ("ssh://me@a.example:2222/~/b%20c", ["-p", "2222", "me@a.example"], "~/b c"),
        ("ssh://[::1]:22/b", ["-p", "22", "::1"], "/b"),
    ],
)
def test_url(url, arguments, path):
    address, found = parse_ssh_url(url)
    assert (address.arguments, found) == (arguments, path)


@pytest.mark.parametrize(
    "url",
    [
        "ssh://a",
        "ssh://a/~",
        "ssh:///b",
        "ssh://-v/b",
        "ssh://a:b/c",
        "ssh://me:hunter2@a/b",
        "me@a:b",
        "ssh://me@a/$RUN",
    ],
)
def test_wrong_url(url):
    with pytest.raises(ConfigurationError) as caught:
        open_mailbox(url)
    assert "hunter2" not in str(caught.value)


def test_every_command_takes_it(lab, tmp_path, capsys):
    host = lab.add("store")
    with pytest.raises(DirectoryNotFound):
        run_command(["status", URL])
    assert not os.listdir(host.home)
    assert run_command(["doctor", URL, "--races=1", "--mebibytes=1"]) == 0
    every_step = DiLoCo(sync_every=1, overlap_steps=0)  # or one merge may finish the job, with no model to fork
    with Session(model := ToyModel(), mailbox=URL, split_work=True, algorithm=every_step) as session:
        for _ in session.split(range(8)):
            model.spread()
            session.step()
    run_command(["status", URL])
    fork = ["fork", f"{URL}-2", "--step", re.search(r"step (\d+): contains", capsys.readouterr().out)[1]]
    for words in (["gc"], ["migrate"], ["export", f"{tmp_path}/m.safetensors"], fork):
        assert run_command([words[0], URL, *words[1:]]) == 0
    assert (tmp_path / "m.safetensors").exists() and sorted(os.listdir(host.home)) == ["run", "run-2"]
    asyncio.run(closed_mailbox_raises(lambda: open_mailbox(URL)))
    assert not lab.find_leftovers()


async def test_small_requests_overtake_large_ones(lab):
    host = lab.add("store", wire=(1e6, 0.0))
    async with closing(open_mailbox(URL)) as mailbox:
        await mailbox.put("large", b"")
        (host.home / "run" / "large").write_bytes(bytes(2 << 20))  # ssh would take all of it at once
        transfers = [asyncio.ensure_future(one) for one in (mailbox.put("other", bytes(2 << 20)), mailbox.get("large"))]
        await asyncio.sleep(0.2)
        await mailbox.put("heartbeat", b"1")
        assert not any(one.done() for one in transfers)
        for one in transfers:
            one.cancel()
        assert await listed(mailbox, "") == {"heartbeat": 1, "large": 2 << 20}


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGSTOP], ids=["closed", "silent"])
async def test_upload_survives_a_cut(lab, number, monkeypatch):
    monkeypatch.setattr(link, "PING_SECONDS", 0.2)
    host, body = lab.add("store", wire=(2e7, 0.0)), os.urandom(2 << 20)
    async with closing(open_mailbox(URL)) as mailbox:
        await mailbox.put("first", b"")
        upload = asyncio.ensure_future(RetryingMailbox(mailbox, SystemClock(), random.Random(0)).put("large", body))
        await asyncio.sleep(0.05)
        host.cut(number)
        await upload
    assert (host.home / "run" / "large").read_bytes() == body


async def test_master_connection_that_hangs_is_avoided(lab, monkeypatch):
    monkeypatch.setattr(link, "PING_SECONDS", 0.2)
    monkeypatch.chdir(lab.folder)
    lab.add("store")
    with (lab.folder / "config").open("a") as config:
        config.write("ControlPath master\n")
    master = subprocess.Popen(["ssh", "-MN", "store"], stdin=subprocess.DEVNULL)
    while not os.path.exists("master"):
        await asyncio.sleep(0.05)
    async with closing(open_mailbox(URL)) as mailbox:
        await mailbox.put("a", b"1")
        master.send_signal(signal.SIGSTOP)
        with pytest.raises(MailboxUnavailable):
            await mailbox.get("a")
        assert await mailbox.get("a") == b"1"


async def test_directory_is_not_made_again_after_a_reboot(lab):
    host = lab.add("store")
    async with closing(open_mailbox(URL)) as mailbox:
        await mailbox.put("a", b"")
        host.kill()
        shutil.rmtree(host.home / "run")
        host.boot()
        for _ in range(3):
            with pytest.raises(MailboxUnavailable) as caught:
                await mailbox.create("a", b"")
    assert "mounted" in str(caught.value) and not os.listdir(host.home)


async def test_missing_tools_are_named(lab, monkeypatch):
    (lab.add("store").tools / "python3").unlink()
    async with closing(open_mailbox(URL)) as mailbox:
        if not os.path.exists("/opt/conda/bin/python"):
            with pytest.raises(MailboxDenied, match=r"store has no Python.*install"):
                await mailbox.get("a")
        monkeypatch.setenv("PATH", str(lab.folder))
        with pytest.raises(ConfigurationError, match="openssh-client"):
            await mailbox.get("a")
