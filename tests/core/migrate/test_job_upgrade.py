"""The upgrade of stored jobs, on virtual time. ``tests/released`` continues them, and runs the old code."""

import asyncio
import itertools
import json
import random
from dataclasses import replace

import pytest

from gradientmail_core import MailboxDenied, MemoryMailbox, RunMismatch
from gradientmail_core.adapters.data.epoch_order import decode_orders
from gradientmail_core.membership.run import Host
from gradientmail_core.membership.run_lookup import find_run
from gradientmail_core.migrate.job_upgrade import convert_sample_orders, upgrade_job
from gradientmail_core.migrate.older_manifests import read_older_manifest
from gradientmail_core.protocol.heartbeats_and_node_timeouts import Timeouts
from gradientmail_core.protocol.job_records import Job, find_newer_assignment
from gradientmail_core.protocol.keys import HeartbeatKey, SnapshotKey, blob_key
from gradientmail_core.protocol.order_records import agree_on_bytes
from gradientmail_core.session.runtime.signed_objects import protect_mailbox
from tests.core.migrate.tape.test_conversion import read_all
from tests.released.program import SECRET
from tests.released.stored_runs import read_objects, unpack


class Store(MemoryMailbox):
    """A write takes a second, and all after ``writes_left`` fail."""

    writes_left = float("inf")

    async def _begin_write(self):
        await asyncio.sleep(1)
        self.writes_left -= 1
        if self.writes_left < 0:
            raise MailboxDenied("interrupted")

    async def put(self, key, body):
        await self._begin_write()
        await super().put(key, body)

    async def create(self, key, body):
        await self._begin_write()
        return await super().create(key, body)


@pytest.fixture
def open_job(clock, tmp_path):
    async def open_job(store, commit="387cbfd", secret=None):
        mailbox = protect_mailbox(store, secret, clock, print)
        for key, body in read_objects(unpack(commit, "job-plain", tmp_path) / "run").items():
            await mailbox.create(key, body)
        return Host(
            "new",
            "0" * 16,
            mailbox,
            clock,
            random.Random(0),
            Timeouts(),
            lambda event: None,
            read_older_manifest=read_older_manifest,
        )

    return open_job


async def upgrade(host, delay=0):
    await asyncio.sleep(delay)
    await upgrade_job(host, await find_run(host))


async def describe(host):
    """All objects but the fences, of which each attempt writes one."""
    objects = await read_all(host.mailbox)
    others = {key: body for key, body in objects.items() if b'"fence' not in body}
    assert others != objects
    return others


@pytest.mark.parametrize("commit", ["a8ce6dc", "387cbfd", "8ec43ce", "be0e48f", "c0d830a7"])
async def test_next_node_completes_an_upgrade_that_crashed(open_job, commit):
    whole = await open_job(Store(), commit)
    old = await find_run(whole)
    assignment = (await find_newer_assignment(whole.mailbox, old.manifest.run, 0))[1]
    await upgrade(whole)
    new = await find_run(whole)
    assert (new.manifest.format, new.digest) == (13, old.digest)
    for writes in itertools.count():
        host = await open_job(store := Store(), commit)
        store.writes_left = writes
        try:
            await upgrade(host)
            break
        except MailboxDenied:
            store.writes_left = float("inf")
        assert await find_run(host) == old
        await upgrade(host)
        assert await describe(host) == await describe(whole)
        assert (await find_newer_assignment(store, old.manifest.run, 0))[1] == assignment
    assert writes >= 2


@pytest.mark.parametrize("delay", [0, 0.5, 1.5, 3.5, 5.5, 20])
async def test_two_nodes_upgrade_at_once(open_job, delay):
    alone, host = await open_job(Store()), await open_job(Store())
    await asyncio.gather(upgrade(alone), upgrade(host), upgrade(replace(host, node="other"), delay))
    assert await describe(host) == await describe(alone)


async def test_member_follows_an_upgrade_but_cannot_make_it(open_job, clock):
    host = await open_job(store := Store(), secret=SECRET)
    invited = protect_mailbox(store, (await host.mailbox.toggle_membership("guest")).encode(), clock, print)
    guest, before = replace(host, node="guest", mailbox=invited, signer=invited), await read_all(store)
    with pytest.raises(RunMismatch, match="with the secret first"):
        await upgrade(guest)
    assert await read_all(store) == before
    await upgrade(host)
    assert (await find_run(guest)).manifest.format == 13


@pytest.mark.parametrize(
    "sign",
    [HeartbeatKey("old", 1, "t", 0, "1" * 16).path, SnapshotKey(99, "old").path, blob_key(99, "old", "1" * 64), None],
)
async def test_only_a_silent_old_node_allows_the_upgrade(open_job, clock, sign):
    host = await open_job(Store())
    await host.mailbox.put(HeartbeatKey("old", 0, "t", 0, "1" * 16).path, b"{}")
    before, upgrading = await read_all(host.mailbox), asyncio.ensure_future(upgrade(host))
    await clock.sleep(2 * host.timeouts.heartbeat_interval)
    await host.mailbox.put(sign or HeartbeatKey("joining", 0, "j", 0, "2" * 16).path, b"{}")
    if sign is None:
        await upgrading
        assert (await find_run(host)).manifest.format == 13
    else:
        with pytest.raises(RunMismatch, match="still runs on old"):
            await upgrading
        assert await read_all(host.mailbox) == before | {sign: b"{}"}


async def test_orders_keep_their_types_and_a_begun_stream_stays_undivided(open_job, clock):
    old = await open_job(Store())
    host = replace(old, mailbox=MemoryMailbox())
    for name, value in {"epoch-0": b"[1,[[[0],[[1,2],3]]]]", "epoch-1": b"[1,[[[3],[0]]]]", "random-0": b"[]"}.items():
        await agree_on_bytes(host.mailbox, clock, name, value)
    async for key, body in convert_sample_orders(host, (await find_run(old)).manifest, Job(3, 2, 4)):
        await host.mailbox.put(key, body)
    names = "epoch-0", "epoch-1-until-3", "length-4", "stream"
    first, last, length, stream = [await agree_on_bytes(host.mailbox, clock, name, b"") for name in names]
    assert (decode_orders(first)[2][0].get(1), decode_orders(last)[2][0].get(0)) == ([(1, 2), 3], [3])
    assert (json.loads(length), json.loads(stream)) == ([3, 2, 1], {"streams": []})
