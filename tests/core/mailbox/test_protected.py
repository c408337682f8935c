from typing import Any

import pytest

from gradientmail_core.errors import ConfigurationError, MailboxUnavailable, RunMismatch
from gradientmail_core.events import ObjectIgnored
from gradientmail_core.mailbox import CreateOutcome, MemoryMailbox
from gradientmail_core.mailbox.conditional_write_probe import make_probe_key
from gradientmail_core.mailbox.protected import COPIES, PROTECTION, Contents, ProtectedMailbox
from gradientmail_core.utils.clock import SystemClock

SECRET = "correct horse battery"
CONTENTS = Contents(
    permanent=("manifest.json", "commits/"), self_verifying=("blobs/",), unprotected_run="manifest.json"
)


class Store:
    """An unprotected store, and what its protected mailboxes report."""

    def __init__(self) -> None:
        self.raw = MemoryMailbox()
        self.reports: list[ObjectIgnored] = []

    def open(self, secret: str = SECRET, **options: Any) -> ProtectedMailbox:
        return ProtectedMailbox(self.raw, secret, SystemClock(), self.reports.append, contents=CONTENTS, **options)

    async def names(self, prefix: str = "") -> list[str]:
        return [entry.key async for entry in self.raw.list(prefix)]

    async def alter(self, key: str) -> None:
        """Flip the last byte of the object with this key."""
        (name,) = await self.names(key)
        body = bytearray(await self.raw.get(name) or b"")
        body[-1] ^= 1
        await self.raw.put(name, body)


@pytest.fixture
def store() -> Store:
    return Store()


async def keys(mailbox: ProtectedMailbox, prefix: str = "", after: str = "") -> list[str]:
    return sorted([entry.key async for entry in mailbox.list(prefix, after=after)])


@pytest.mark.parametrize("encrypt", [False, True])
async def test_nodes_with_the_secret_share_objects(store: Store, encrypt: bool) -> None:
    writer, reader = store.open(encrypt=encrypt), store.open()
    assert await reader.get("live/a") is None and await keys(reader) == [] and await store.names() == []
    await writer.put("live/a", b"first")
    assert await reader.create("live/a", b"second") is CreateOutcome.TAKEN
    assert await reader.get("live/a") == b"first" and await keys(reader) == ["live/a"]
    await writer.put("live/b", b"")
    assert await keys(reader, "live/", after="live/a") == ["live/b"]
    stored = [await store.raw.get(name) for name in await store.names("live/")]
    is_readable = any(b"first" in (body or b"") for body in stored)
    assert is_readable == (not encrypt)
    await reader.delete("live/a")
    assert await keys(writer) == ["live/b"] and store.reports == []


async def test_objects_without_the_secret_do_not_exist(store: Store) -> None:
    mailbox = store.open()
    await mailbox.put("live/a", b"mine")
    await store.raw.put("live/b", b"forged")
    await store.raw.put("live/a.0123456789abcdef", b"forged")
    for _ in range(2):
        assert await keys(mailbox, "live/") == ["live/a"]
    assert await mailbox.get("live/b") is None
    assert [event.key for event in store.reports] == ["live/a.0123456789abcdef", "live/b"], "each once"
    assert "not signed" in str(store.reports[0])


async def test_probe_of_a_launcher_is_ignored_without_a_warning(store: Store) -> None:
    mailbox = store.open()
    await mailbox.put("live/a", b"mine")
    await store.raw.put(make_probe_key(), b"")
    assert await keys(mailbox) == ["live/a"] and store.reports == []


async def test_altered_object_does_not_exist(store: Store) -> None:
    mailbox = store.open()
    await mailbox.put("live/a", b"mine")
    await store.alter("live/a")
    assert await mailbox.get("live/a") is None
    assert "altered" in str(store.reports[0])
    assert await mailbox.create("live/a", b"again") is CreateOutcome.CREATED
    assert await store.open().get("live/a") == b"again"


async def test_permanent_object_is_restored(store: Store) -> None:
    mailbox = store.open()
    assert await mailbox.create("commits/0", b"record") is CreateOutcome.CREATED
    await store.alter("commits/0")
    assert await mailbox.create("commits/0", b"other") is CreateOutcome.TAKEN
    assert await store.open().get("commits/0") == b"record"
    assert await mailbox.get("commits/0") == b"record" and len(store.reports) == 1
    await store.alter("commits/0")
    await store.alter(f"{COPIES}commits/0")
    with pytest.raises(MailboxUnavailable, match="and so was its copy"):
        await mailbox.get("commits/0")


async def test_object_of_another_run_is_rejected(store: Store) -> None:
    """Even if both runs have the same secret."""
    other = Store()
    for place in (store, other):
        await place.open().put("live/a", b"mine")
    (name,) = await other.names("live/")
    await store.raw.put(name, await other.raw.get(name) or b"")
    assert await keys(store.open()) == ["live/a"] and store.reports[0].key == name


async def test_payloads_are_stored_as_they_are(store: Store) -> None:
    await store.open().put("blobs/1", b"tensors")
    (name,) = await store.names("blobs/")
    assert await store.raw.get(name) == b"tensors" and await store.open().get("blobs/1") == b"tensors"


async def test_wrong_secret_is_refused(store: Store) -> None:
    await store.open().put("live/a", b"mine")
    with pytest.raises(RunMismatch, match="The secret is not that of the run"):
        await store.open("another secret, also long").get("live/a")


@pytest.mark.parametrize("old", [b'"encrypted": true', b'"salt": "', b"{"])
async def test_altered_protection_is_restored_or_refused(store: Store, old: bytes) -> None:
    """Else a node could be made to write without encryption."""
    await store.open(encrypt=True).put("live/a", b"mine")
    body = await store.raw.get(PROTECTION) or b""
    assert old in body
    altered = body.replace(old, old.replace(b"true", b"false") if b"true" in old else old + b"0")
    await store.raw.put(PROTECTION, altered)
    assert await store.open().get("live/a") == b"mine" and await store.raw.get(PROTECTION) == body
    for name in (PROTECTION, COPIES + PROTECTION):
        await store.raw.put(name, altered)
    with pytest.raises(RunMismatch, match=r"or protection\.json was altered"):
        await store.open().get("live/a")


async def test_run_without_its_protection_is_not_replaced(store: Store) -> None:
    await store.open().put("live/a", b"mine")
    await store.raw.delete(PROTECTION)
    assert await store.open().get("live/a") == b"mine"
    for name in (PROTECTION, COPIES + PROTECTION):
        await store.raw.delete(name)
    with pytest.raises(RunMismatch, match=r"protection\.json is missing"):
        await store.open().put("live/a", b"another run")


@pytest.mark.parametrize("key", ["commits/0", "live/claims/0"])
async def test_enlarged_object_counts_as_altered(store: Store, key: str) -> None:
    """Else nodes would take a record for an invalid one, and commit its round again."""
    mailbox = store.open()
    await mailbox.create(key, b"record")
    (name,) = await store.names(key)
    await store.raw.put(name, bytes(2**21))
    body = await mailbox.get(key, limit=100)
    assert body == (b"record" if key.startswith("commits") else None) and "altered" in str(store.reports[0])
    await store.raw.put(name, bytes(2**21))
    taken = CreateOutcome.TAKEN if key.startswith("commits") else CreateOutcome.CREATED
    assert await mailbox.create(key, b"other") is taken


async def test_deleted_commit_is_restored(store: Store) -> None:
    mailbox = store.open()
    await mailbox.create("commits/0", b"record")
    for request in (lambda: store.open().get("commits/0"), lambda: mailbox.create("commits/0", b"other")):
        (name,) = await store.names("commits/0")
        await store.raw.delete(name)
        assert await request() in (b"record", CreateOutcome.TAKEN)
        assert await mailbox.get("commits/0") == b"record"


async def test_encryption_is_required_if_asked_for(store: Store) -> None:
    await store.open().put("live/a", b"mine")
    with pytest.raises(RunMismatch, match="is not encrypted"):
        await store.open(encrypt=True).get("live/a")


async def test_run_without_secret_is_refused(store: Store) -> None:
    await store.raw.create("manifest.json", b"{}")
    with pytest.raises(RunMismatch, match="was created without a secret"):
        await store.open().get("manifest.json")


def test_short_secret_is_refused(store: Store) -> None:
    with pytest.raises(ConfigurationError, match="openssl rand -hex 32"):
        store.open("1234")
