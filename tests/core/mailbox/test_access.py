"""Refusals of a store that has worked."""

import asyncio
import json
import random

import pytest

from gradientmail_core.errors import MailboxDenied, MailboxUnavailable, MailboxUnsupported
from gradientmail_core.mailbox import MemoryMailbox, RetryingMailbox, RetryPolicy, open_mailbox
from gradientmail_core.mailbox.access import Access, find_access
from gradientmail_core.mailbox.base import MailboxGone
from gradientmail_core.protocol.heartbeats_and_node_timeouts import Timeouts
from gradientmail_core.session.runtime.wiring import make_host
from gradientmail_core.utils.clock import SystemClock
from tests.core.mailbox.objectstore.scripted import Reply, scripted
from tests.core.mailbox.test_retries_and_timeouts import Failing, fails


async def test_refusal_is_an_outage_after_a_write(clock):
    async def refuse(attempt):
        if attempt == 1 or 10 <= clock.now() < 3600:
            raise MailboxDenied("Refused.", "Renew the key.")

    events, store, access = [], Failing(refuse), Access()
    policy = RetryPolicy(connect_timeout=30)
    first, second = (RetryingMailbox(store, clock, random.Random(0), events.append, policy, access) for _ in "ab")
    await first.get("a")
    with pytest.raises(MailboxDenied):
        await first.put("a", b"1")
    await first.put("a", b"1")
    await clock.sleep(10)
    assert await second.get("a") == b"1" and 3600 <= clock.now() <= 3600 + policy.max_wait
    assert events[0].seconds == 0 and "Refused. Renew the key." in str(events[0])


async def test_deleted_bucket_is_no_outage(clock):
    with pytest.raises(MailboxGone):
        await RetryingMailbox(Failing(fails(1, MailboxGone)), clock, random.Random(0), access=Access(True)).get("a")


def test_other_credentials_must_prove_themselves(monkeypatch):
    find_access("s3://proven").has_accepted_write = True
    assert find_access("s3://proven").has_accepted_write and not find_access("s3://unproven").has_accepted_write
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "mistyped")
    assert not find_access("s3://proven").has_accepted_write


@pytest.mark.parametrize("error", [MailboxDenied, MailboxUnavailable, MailboxUnsupported])
async def test_failed_deletes_are_repeated_later(clock, caplog, error):
    class Store(MemoryMailbox):
        async def delete(self, key):
            if clock.now() < 10 or key == "a":
                raise error("no")
            await super().delete(key)

    mailbox = make_host("a", Store("deletes"), clock, Timeouts(), []).mailbox
    for key in "abc":
        await mailbox.put(key, b"old")
        await mailbox.delete(key)
    assert clock.now() < 1 and caplog.text.count("A cleanup failed") == 1
    await clock.sleep(10)
    await mailbox.create("c", b"new")
    for key in "xyz":
        await mailbox.delete(key)
    assert [await mailbox.get(key) for key in "abc"] == [b"old", None, b"new"]


@pytest.mark.parametrize("scheme", ["s3", "az", "gs"])
async def test_every_client_gets_a_late_key(scheme, tmp_path, monkeypatch):
    valid, file = "first", tmp_path / "credentials"

    def answer(request):
        if valid not in repr(request):
            return Reply(403, "InvalidAccessKeyId")
        return Reply(201 if scheme == "az" else 200)

    def renew(event=None):
        monkeypatch.setenv("AZURE_STORAGE_SAS_TOKEN", f"sig={valid}")
        google = dict.fromkeys(("private_key", "private_key_id", "client_email"), "")
        google |= {"type": "service_account", "disable_oauth": True, "gcs_base_url": f"{server.url}/{valid}"}
        amazon = f"[default]\naws_access_key_id={valid}\naws_secret_access_key=test"
        file.write_text(json.dumps(google) if scheme == "gs" else amazon)

    for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_PROFILE", "AZURE_STORAGE_ACCOUNT_KEY"):
        monkeypatch.delenv(name, raising=False)
    for name in ("AWS_SHARED_CREDENTIALS_FILE", "GOOGLE_SERVICE_ACCOUNT"):
        monkeypatch.setenv(name, str(file))
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    monkeypatch.setenv("AZURE_STORAGE_ACCOUNT_NAME", "account")
    with scripted(answer) as server:
        renew()
        store = open_mailbox(f"{scheme}://bucket/run" + f"?endpoint_url={server.url}" * (scheme != "gs"))
        clock = SystemClock()
        mailbox = RetryingMailbox(store, clock, random.Random(0), renew, RetryPolicy(first_wait=0.01), Access())
        await mailbox.put("a", b"1")
        valid = "second"
        for request in (
            store.get,
            lambda key: store.get(key, limit=9),
            store.delete,
            lambda key: store.create(key, b""),
            lambda key: anext(store.list(key)),
        ):
            with pytest.raises(MailboxDenied):  # and not a missing or existing object
                await request("a")
        await asyncio.wait_for(mailbox.put("a", b"2"), 60)
        assert server.requests[-1].body == b"2" and valid in repr(server.requests[-1])
        await mailbox.close()
        clock.close()
