import asyncio
import secrets

import pytest

from gradientmail_core.errors import MailboxDenied, MailboxUnavailable
from gradientmail_core.mailbox import CreateOutcome, Mailbox, MemoryMailbox, probe_store
from gradientmail_core.mailbox.base import Body
from gradientmail_core.mailbox.conditional_write_probe import caches_missing_keys, make_probe_key
from tests.core.mailbox.defective import NegativeCacheStore, OverwritingStore, RacyStore, UnconditionalStore


class WrongWinnerStore(MemoryMailbox):
    """Reports success to one writer and keeps the bytes of another."""

    async def create(self, key: str, body: Body) -> CreateOutcome:
        outcome = await super().create(key, body)
        if outcome is CreateOutcome.CREATED:
            await self.put(key, b"1 of " + key.encode())
        return outcome


class LostResponsesStore(MemoryMailbox):
    """Writes the objects, but its first sixteen responses are lost."""

    calls = 0

    async def create(self, key: str, body: Body) -> CreateOutcome:
        self.calls += 1
        outcome = await super().create(key, body)
        if self.calls <= 16:
            raise MailboxUnavailable("reset")
        return outcome


class UnavailableStore(MemoryMailbox):
    """Fails every create."""

    async def create(self, key: str, body: Body) -> CreateOutcome:
        raise MailboxUnavailable("503")


class ReadOnlyStore(MemoryMailbox):
    """Refuses to write."""

    async def create(self, key: str, body: Body) -> CreateOutcome:
        raise MailboxDenied("403")


@pytest.mark.parametrize(
    ("mailbox", "guarantee"),
    [
        (MemoryMailbox(), "atomic"),
        (LostResponsesStore(), "atomic"),
        (RacyStore(), "racy"),
        (WrongWinnerStore(), "racy"),
        (OverwritingStore(), "none"),
        (UnconditionalStore(), "none"),
    ],
    ids=lambda value: type(value).__name__ if isinstance(value, MemoryMailbox) else "",
)
async def test_guarantees(mailbox: Mailbox, guarantee: str) -> None:
    result = await probe_store(mailbox)
    assert result.create_guarantee == guarantee
    assert result.reason
    assert [entry async for entry in mailbox.list("")] == []


class UnreliableReadStore(MemoryMailbox):
    """Fails to find an existing object once."""

    calls = 0

    async def get(self, key: str, *, limit: int | None = None) -> bytes | None:
        self.calls += 1
        return None if self.calls == 2 else await super().get(key, limit=limit)


@pytest.mark.parametrize(
    ("mailbox", "error"),
    [
        (UnavailableStore(), MailboxUnavailable),
        (ReadOnlyStore(), MailboxDenied),
        (UnreliableReadStore(), MailboxUnavailable),
    ],
    ids=lambda value: type(value).__name__ if isinstance(value, MemoryMailbox) else "",
)
def test_no_result_from_a_failing_store(mailbox: Mailbox, error: type[Exception]) -> None:
    with pytest.raises(error):
        asyncio.run(probe_store(mailbox))


def test_each_probe_uses_a_new_key(monkeypatch: pytest.MonkeyPatch) -> None:
    keys = []

    class Watched(MemoryMailbox):
        async def delete(self, key: str) -> None:
            keys.append(key)
            await super().delete(key)

    asyncio.run(probe_store(Watched()))
    asyncio.run(probe_store(Watched(), key=f"probe/{secrets.token_hex(2)}"))
    assert len(set(keys)) == 2


@pytest.mark.parametrize(("mailbox", "caches"), [(MemoryMailbox(), False), (NegativeCacheStore(), True)])
async def test_cached_missing_keys(mailbox: Mailbox, caches: bool) -> None:
    assert await caches_missing_keys(mailbox, make_probe_key()) is caches
    assert [entry async for entry in mailbox.list("")] == []


def test_probe_with_several_mailboxes() -> None:
    class Counted(MemoryMailbox):
        creates = 0

        async def create(self, key: str, body: Body) -> CreateOutcome:
            Counted.creates += 1
            return await super().create(key, body)

    first, second = Counted(), Counted()
    second._objects, second._sorted_keys, second._sorted_entries = (
        first._objects,
        first._sorted_keys,
        first._sorted_entries,
    )
    assert asyncio.run(probe_store(first, second, contenders=4)).create_guarantee == "atomic"
    assert Counted.creates == 5
