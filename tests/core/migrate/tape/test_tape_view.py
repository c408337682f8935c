import random

import pytest

from gradientmail_core import MemoryMailbox, RunMismatch
from gradientmail_core.inspect.history import HistoryReader
from gradientmail_core.membership.run import Host
from gradientmail_core.migrate.older_manifests import read_older_manifest
from gradientmail_core.migrate.tape.tape_view import view_tape_run
from gradientmail_core.protocol.heartbeats_and_node_timeouts import Timeouts
from tests.released.stored_runs import TAPE, read_objects, unpack


async def open_view(clock, objects):
    store = MemoryMailbox()
    for key, body in objects.items():
        await store.put(key, body)
    host = Host(
        "visitor",
        "0",
        store,
        clock,
        random.Random(0),
        Timeouts(),
        lambda event: None,
        read_older_manifest=read_older_manifest,
    )
    return host, await view_tape_run(host)


async def test_history_has_every_round_once(clock, tmp_path):
    objects = read_objects(unpack(TAPE, "changes", tmp_path))
    reader = HistoryReader((await open_view(clock, objects))[1], clock.now)
    for _ in range(2):
        history = await reader.read()
        assert len(history.merges) == sum(key.startswith("tape/") for key in objects)
        assert any(entry.key.startswith("live/heartbeats/a/") for entry in history.objects)


async def test_view_changes_nothing(clock, tmp_path):
    host, view = await open_view(clock, read_objects(unpack(TAPE, "preset", tmp_path)))
    await view.mailbox.put("live/missing/0000000002", b"{}")
    assert await host.mailbox.get("live/missing/0000000002") is None
    for write in (view.mailbox.delete("manifest.json"), view.mailbox.create("other", b"")):
        with pytest.raises(RunMismatch, match="can only be read"):
            await write


@pytest.mark.parametrize("objects", [{}, {"manifest.json": b"damaged"}, {"manifest.json": b'{"format": 1}'}])
async def test_other_mailboxes_are_seen_as_they_are(clock, objects):
    host, view = await open_view(clock, objects)
    assert view is host
