import asyncio
from collections.abc import AsyncIterator, Callable, Sequence

import pytest

from gradientmail_core.errors import MailboxDenied, MailboxUnavailable, PayloadTooLarge
from gradientmail_core.mailbox import CreateOutcome, Entry
from gradientmail_core.mailbox.base import Body
from gradientmail_core.mailbox.objectstore import Credentials
from gradientmail_core.mailbox.objectstore.object_mailbox import MAX_PARTS, ObjectMailbox, choose_part_size
from gradientmail_core.mailbox.objectstore.retryable_errors import ErrorResponse
from gradientmail_core.mailbox.objectstore.s3_credentials import CredentialSource
from gradientmail_core.mailbox.store_info import StoreInfo, UnfinishedWrites


class LibraryError(Exception):
    """An error of the client transport."""

    def __init__(self, answer: ErrorResponse) -> None:
        super().__init__("secret text")
        self.answer = answer


class ScriptedTransport:
    """A transport that raises what ``answer`` returns for an operation, if anything."""

    def __init__(self, answer: Callable[[str], Exception | None] = lambda verb: None) -> None:
        self._answer = answer
        self.running = self.most = self.closed = 0
        self.pages: list[list[Entry]] = []

    async def _send(self, verb: str) -> None:
        self.running += 1
        self.most = max(self.most, self.running)
        await asyncio.sleep(0.001)
        self.running -= 1
        if error := self._answer(verb):
            raise error

    async def get(self, path: str, limit: int | None) -> bytes:
        await self._send(f"get {path}")
        return b"body"

    async def put(self, path: str, body: Body) -> None:
        await self._send(f"put {path}")

    async def create(self, path: str, body: Body) -> None:
        await self._send(f"create {path}")

    async def list(self, prefix: str, after: str) -> AsyncIterator[Sequence[Entry]]:
        for page in self.pages:
            await self._send(f"list {prefix} {after}")
            yield page

    async def delete(self, path: str) -> None:
        await self._send(f"delete {path}")

    async def find_unfinished_uploads(self, prefix: str, older_than: float, remove: bool) -> UnfinishedWrites:
        return UnfinishedWrites(3, 30)

    async def read_store_info(self) -> StoreInfo:
        return StoreInfo(versioned=True)

    async def close(self) -> None:
        self.closed += 1

    def parse_error(self, error: Exception) -> ErrorResponse | None:
        return error.answer if isinstance(error, LibraryError) else None


def open_on(
    transport: ScriptedTransport, prefix: str = "run", at_once: int = 16, source: CredentialSource | None = None
) -> ObjectMailbox:
    return ObjectMailbox(transport, "s3://bucket/run", prefix, max_concurrency=at_once, credentials=source)


def refusing(answer: ErrorResponse) -> ScriptedTransport:
    return ScriptedTransport(lambda verb: LibraryError(answer))


async def test_expected_errors_become_results() -> None:
    missing, taken = open_on(refusing(ErrorResponse(404))), open_on(refusing(ErrorResponse(412)))
    assert await missing.get("a") is None
    await missing.delete("a")
    assert await taken.create("a", b"") is CreateOutcome.TAKEN
    assert await open_on(ScriptedTransport()).create("a", b"") is CreateOutcome.CREATED


async def test_unexpected_errors_are_raised_without_their_text() -> None:
    for call in (
        open_on(refusing(ErrorResponse(404))).put("a", b""),
        open_on(refusing(ErrorResponse(404))).create("a", b""),
    ):
        with pytest.raises(MailboxDenied):
            await call
    for call in (
        open_on(refusing(ErrorResponse(412))).put("a", b""),
        open_on(refusing(ErrorResponse(412))).delete("a"),
    ):
        with pytest.raises(MailboxDenied):
            await call
    with pytest.raises(MailboxUnavailable) as caught:
        await open_on(refusing(ErrorResponse(503, "SlowDown"))).get("a")
    assert "GET a at s3://bucket/run" in caught.value.cause
    assert caught.value.__cause__ is None and caught.value.__context__ is None, "the text must not be shown"


def test_other_exceptions_pass_through() -> None:
    for error in (PayloadTooLarge("long"), ValueError("a bug")):
        with pytest.raises(type(error)):
            asyncio.run(open_on(ScriptedTransport(lambda verb, error=error: error)).get("a"))  # type: ignore[misc]  # bound as it is called


async def test_request_limit() -> None:
    transport = ScriptedTransport()
    mailbox = open_on(transport, at_once=3)
    await asyncio.gather(*(mailbox.get(f"k/{n}") for n in range(20)))
    assert transport.most == 3


async def test_listing_is_filtered_to_the_prefix() -> None:
    operations: list[str] = []
    transport = ScriptedTransport(lambda verb: operations.append(verb))
    transport.pages = [
        [Entry("run/live/b", 1), Entry("run/live/a", 2), Entry("runner/live/c", 3)],
        [],
        [
            Entry("run/live//x", 4),
            Entry("run/live/../y", 5),
            Entry("run/live/", 6),
            Entry("run/other", 7),
            Entry("z", 8),
        ],
        [Entry("run/live/c", 9)],
    ]
    mailbox = open_on(transport)
    found = [entry async for entry in mailbox.list("live/", after="live/a")]
    assert found == [Entry("live/b", 1), Entry("live/c", 9)]
    await mailbox.get("x")
    assert [entry.key async for entry in open_on(transport, "").list("run/live/")] == [
        "run/live/b",
        "run/live/a",
        "run/live/c",
    ]
    assert operations[0] == "list run/live/ run/live/a"
    assert "get run/x" in operations


class Keys:
    """A provider that counts its calls; credentials before number ``good_from`` count as expired."""

    def __init__(self, good_from: int) -> None:
        self.calls = 0
        self._good_from = good_from

    def provide(self) -> Credentials:
        self.calls += 1
        return Credentials(str(self.calls), "x")

    def refuse(self, verb: str) -> Exception | None:
        return None if self.calls >= self._good_from else LibraryError(ErrorResponse(400, "ExpiredToken"))


async def test_expired_credentials_are_renewed_once() -> None:
    keys = Keys(good_from=2)
    mailbox = open_on(ScriptedTransport(keys.refuse), source=CredentialSource(keys.provide))
    assert await asyncio.gather(*(mailbox.get(f"k/{n}") for n in range(16))) == [b"body"] * 16
    assert keys.calls == 2


async def test_credentials_expire_during_a_listing() -> None:
    keys = Keys(good_from=1)
    calls = iter([None, LibraryError(ErrorResponse(403, "ExpiredToken")), None, None])
    transport = ScriptedTransport(lambda verb: next(calls))
    transport.pages = [[Entry("run/a", 1)], [Entry("run/b", 2)]]
    mailbox = open_on(transport, source=CredentialSource(keys.provide))
    assert {entry.key async for entry in mailbox.list("")} == {"a", "b"}
    assert keys.calls == 2


async def test_credentials_that_stay_expired() -> None:
    keys = Keys(good_from=99)
    transport = ScriptedTransport(keys.refuse)
    transport.pages = [[]]
    mailbox = open_on(transport, source=CredentialSource(keys.provide))
    with pytest.raises(MailboxDenied, match="expired"):
        await mailbox.put("a", b"")
    with pytest.raises(MailboxDenied, match="expired"):
        _ = [entry async for entry in mailbox.list("")]
    with pytest.raises(MailboxDenied, match="expired"):
        await open_on(transport).put("a", b"")


async def test_closed_mailbox() -> None:
    transport = ScriptedTransport()
    mailbox = open_on(transport)
    assert await mailbox.find_unfinished_writes(0, remove=False) == UnfinishedWrites(3, 30)
    await mailbox.close()
    await mailbox.close()
    with pytest.raises(MailboxDenied, match="closed"):
        await mailbox.get("a")
    assert transport.closed == 1


@pytest.mark.parametrize("size", [0, 1, 8 << 20, 12 << 30, 80 << 30, 81 << 30, 5 << 40])
def test_part_size(size: int) -> None:
    part_size = choose_part_size(size, 8 << 20)
    assert 8 << 20 <= part_size <= 5 << 30 and -(-size // part_size) <= MAX_PARTS
    assert part_size == 8 << 20 or size > MAX_PARTS * (8 << 20)
