"""A mailbox that can notify ends a wait at once, and a node that gets no notice, or a wrong one, still polls."""

import asyncio
import socket
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import numpy as np
import pytest

from gradientmail_core import DiLoCo, Session
from gradientmail_core.errors import ConfigurationError, MailboxUnavailable
from gradientmail_core.events import SessionSummary
from gradientmail_core.mailbox import (
    DirectoryMailbox,
    MemoryMailbox,
    MeteredMailbox,
    directory_files,
    file_arrivals,
    open_mailbox,
)
from gradientmail_core.mailbox.directory_server import DirectoryServer
from gradientmail_core.mailbox.nested import NestedMailbox
from gradientmail_core.membership.run_view import Waker
from gradientmail_core.node.notices import Notices
from gradientmail_core.node.syncer.follower import Follower
from gradientmail_core.ssh.link import Message
from gradientmail_core.ssh.streams import link_socket
from tests.simulator.node import ToyModel

PATIENCE = 60


@pytest.mark.parametrize("kind", ["directory", "ssh"])
async def test_notice_comes_when_another_process_writes(kind, tmp_path, request):
    folder = url = tmp_path
    if kind == "ssh":
        folder = request.getfixturevalue("lab").add("gpu").home / "run"
        url = "ssh://gpu/~/run"
    meter = MeteredMailbox(NestedMailbox(open_mailbox(url), "stage-1"))
    assert await meter.get("new/folder/a") is None
    awaited, other = (asyncio.ensure_future(meter.wait_for(f"new/folder/{name}")) for name in "ab")
    assert not (await asyncio.wait([awaited, other], timeout=0.1))[0]

    await DirectoryMailbox(folder).put("stage-1/new/folder/a", b"1")
    assert await asyncio.wait_for(awaited, PATIENCE)
    assert not other.done() and meter.usage.requests == 1
    other.cancel()
    await meter.close()


async def test_bucket_and_network_folder_give_no_notice_and_get_no_request(tmp_path, monkeypatch):
    monkeypatch.setattr(directory_files, "is_on_local_file_system", lambda path: False)
    monkeypatch.setattr(directory_files.sys, "platform", "linux")
    for store in (MemoryMailbox(), DirectoryMailbox(tmp_path)):
        await store.put("a", b"1")
        meter = MeteredMailbox(store)
        assert not await meter.wait_for("a") and meter.usage.requests == 0


def test_server_limits_waits_and_frees_cancelled_ones(tmp_path, monkeypatch):
    monkeypatch.setattr(file_arrivals, "MOST_WAITS", 1)
    server = DirectoryServer(str(tmp_path), must_exist=True)
    first = server.answer(Message({"do": "wait_for", "key": "a"}))
    assert server.answer(Message({"do": "wait_for", "key": "b"})).result(0).head == {"is_found": False}
    first.cancel()
    (tmp_path / "b").touch()
    replies = (server.answer(Message({"do": "wait_for", "key": "b"})).result(PATIENCE) for _ in range(10**6))
    assert any(reply.head["is_found"] for reply in replies)


def test_host_cannot_wait_for_a_file_outside_the_mailbox(tmp_path):
    here, there = socket.socketpair()
    with (
        closing(link_socket(here, DirectoryServer(str(tmp_path), must_exist=True).answer)),
        closing(link_socket(there)) as host,
        pytest.raises(ConfigurationError),
    ):
        host.ask("wait_for", key="../other")


async def test_each_key_gives_one_notice_and_a_fault_none(clock):
    class Store:
        async def wait_for(self, key):
            if key == "faulty":
                raise MailboxUnavailable("It is down.")
            return key == "a"

    waker = Waker()
    with closing(Notices(Store(), waker)) as notices:
        for seconds, has_news in ((0, True), (10, False)):
            notices.expect(["a", "b", "faulty"])
            await waker.wait(clock, 10)
            assert (clock.now(), notices.take()) == (pytest.approx(seconds), has_news)


def train_together(mailbox, secret=None):
    """Two nodes wait for each merge. Return how many merges with both each has got."""

    def train(node):
        model, events = ToyModel(), []
        options = {"node": node, "min_nodes": 2, "secret": secret, "sigterm": False, "callbacks": [events.append]}
        with Session(model, mailbox=mailbox, algorithm=DiLoCo(sync_every=2, overlap_steps=0), **options) as session:
            for step in range(6):
                model.train(np.random.default_rng([step, ord(node)]))
                session.step()
        return next(event.shared_merges for event in events if isinstance(event, SessionSummary))

    with ThreadPoolExecutor(2) as pool:
        return list(pool.map(train, "ab"))


@pytest.mark.parametrize("secret", [None, "correct horse battery staple"])
def test_notice_brings_a_commit_without_a_poll(secret, tmp_path, monkeypatch):
    monkeypatch.setattr(Follower, "_next_poll_at", lambda _: float("inf"))
    monkeypatch.delattr(Follower, "_take_over")  # which would end the wait, too
    assert min(train_together(tmp_path, secret)) >= 2


@pytest.mark.parametrize("is_wrong", [False, True], ids=["lost", "wrong"])
def test_nodes_merge_without_true_notices(is_wrong, tmp_path, monkeypatch):
    async def wait_for(self, key):
        return is_wrong or await asyncio.Future()

    monkeypatch.setattr(DirectoryMailbox, "wait_for", wait_for)
    assert min(train_together(tmp_path)) >= 2
