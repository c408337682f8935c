import asyncio
from dataclasses import replace

import pytest

from gradientmail_core.errors import RunMismatch
from gradientmail_core.mailbox import MemoryMailbox
from gradientmail_core.protocol import keys
from gradientmail_core.protocol.heartbeats_and_node_timeouts import Timeouts
from gradientmail_core.session.runtime.wiring import make_host
from tests.core.protocol.records import CLAIM, MANIFEST
from tests.simulator.store import SimulatedStore
from tests.simulator.virtual_time import VirtualClock


async def join(loop, store):
    await store.put(keys.MANIFEST, MANIFEST.encode())
    host = make_host("a", store, VirtualClock(loop), Timeouts(), ())
    host.confine_writes(MANIFEST)
    return host.mailbox


@pytest.mark.parametrize("write", ["put", "create", "delete"])
async def test_next_run_is_not_written_to(loop, write):
    store = MemoryMailbox()
    mailbox = await join(loop, store)
    await mailbox.put("key", b"old")
    await store.put(keys.MANIFEST, replace(MANIFEST, run="f" * 32).encode())
    await store.put("key", b"new")
    with pytest.raises(RunMismatch, match="no longer holds"):
        await (mailbox.delete("key") if write == "delete" else getattr(mailbox, write)("key", b"old"))
    assert await store.get("key") == b"new"


async def test_write_waits_for_a_manifest_that_returns(loop):
    store = MemoryMailbox()
    mailbox = await join(loop, store)
    await store.delete(keys.MANIFEST)
    writing = asyncio.ensure_future(mailbox.put("key", b"1"))
    await asyncio.sleep(5)
    assert await store.get("key") is None
    await store.put(keys.MANIFEST, MANIFEST.encode())
    await writing


async def test_delete_and_snapshot_cost_one_small_read(loop):
    store = SimulatedStore(MemoryMailbox(), VirtualClock(loop), 0)
    await store.put(keys.creation_key(0), CLAIM.encode())
    mailbox = await join(loop, store)
    await mailbox.put("key", b"1")
    before = replace(store.traffic)
    await mailbox.delete("key")
    await mailbox.put(keys.SnapshotKey(1, "a").path, b"1")
    cost = store.traffic - before
    assert (cost.requests, cost.bytes_down) == (3, len(CLAIM.encode()))
    await store.delete(keys.creation_key(0))  # as gc does
    await mailbox.delete("key")
