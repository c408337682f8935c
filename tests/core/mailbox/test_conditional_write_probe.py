import asyncio
import secrets

import pytest

from gradientmail_core.errors import MailboxDenied, MailboxUnavailable, MailboxUnsupported
from gradientmail_core.mailbox import CreateOutcome, Mailbox, MemoryMailbox, probe_store
from gradientmail_core.mailbox.base import Body
from gradientmail_core.mailbox.conditional_write_probe import caches_missing_keys, make_probe_key, race_creates
from tests.core.mailbox.defective import NegativeCacheStore, OverwritingStore, RacyStore, UnconditionalStore
from tests.simulator.virtual_time import run_virtually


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


class QueueingStore(MemoryMailbox):
    """Answers the first ``prompt`` creates of a race at once, and the others a second apart."""

    def __init__(self, prompt=2, last_wins=False):
        super().__init__()
        self.prompt, self.last_wins = prompt, last_wins

    async def create(self, key, body):
        number = 0 if body == b"late" else int(body.split()[0])
        await asyncio.sleep(max(number + 1 - self.prompt, 0))
        outcome = await super().create(key, body)
        return CreateOutcome.CREATED if self.last_wins and number == 15 else outcome


@pytest.mark.parametrize(("prompt", "seconds"), [(16, 0.0), (2, 0.2), (1, 1.2)])
def test_node_does_not_wait_for_queued_creates(prompt, seconds):
    async def main(loop):
        store, tasks, started_at = QueueingStore(prompt), [], loop.time()
        result = await race_creates([store], "probe/a", start_task=lambda work: tasks.append(loop.create_task(work)))
        assert result.create_guarantee == "atomic"
        assert loop.time() - started_at == pytest.approx(seconds)
        await asyncio.gather(*tasks)
        assert [entry async for entry in store.list("")] == []

    run_virtually(main)


def test_queued_create_that_succeeds_is_still_noticed():
    async def main(loop):
        store, rest = QueueingStore(last_wins=True), []
        assert (await probe_store(store)).create_guarantee == "racy"
        await race_creates([store], "probe/a", start_task=rest.append)
        with pytest.raises(MailboxUnsupported, match="Two creates of one object"):
            await rest[0]
        assert [entry async for entry in store.list("")] == []

    run_virtually(main)
