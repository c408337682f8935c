"""The promises of every mailbox as scenarios. Each gets a function that opens mailboxes on one empty prefix."""

import asyncio
import contextlib
import functools
import random
from collections.abc import AsyncIterator, Callable, Coroutine

import pytest

from gradientmail_core.errors import ConfigurationError, MailboxDenied, MailboxUnavailable, PayloadTooLarge
from gradientmail_core.mailbox import Body, CreateOutcome, Mailbox, RetryingMailbox, RetryPolicy, probe_store
from gradientmail_core.protocol.create_once import AlreadyExists, Created, create_once
from gradientmail_core.utils.clock import SystemClock
from tests.core.mailbox.simulated_faults import Faults, FaultyMailbox

Open = Callable[[], Mailbox]
Scenario = Callable[[Open], Coroutine[None, None, None]]

EVERY_BYTE = bytes(range(256))
LARGE = (33 << 20) + 1  # bytes: more than any backend sends in one request
RACERS = 16
BAD_KEYS = ("", "/a", "a/", "a//b", "../a", "a/../b", ".hidden", "a/.b", "a b", "a\0b", "ä", "a\\b", "a" * 201, "c:\\x")
ODD_KEYS = ("A-Z_0.9/-a", "_", "a" * 200, "/".join(["segment-of-20-letters"] * 20), "a-1", "a.1", "x/1-2.3_4")


async def missing_object_is_none(open: Open) -> None:
    async with closing(open()) as mailbox:
        assert await mailbox.get("nothing/here") is None
        await mailbox.delete("nothing/here")
        assert await listed(mailbox, "") == {}


async def written_objects_can_be_read(open: Open) -> None:
    async with closing(open()) as mailbox, closing(open()) as other:
        view = memoryview(EVERY_BYTE)[3:9]
        bodies: dict[str, Body] = {"empty": b"", "bytes": EVERY_BYTE, "array": bytearray(EVERY_BYTE), "view": view}
        for name, body in bodies.items():
            await mailbox.put(f"put/{name}", body)
            assert await mailbox.create(f"create/{name}", body) is CreateOutcome.CREATED
            assert await other.get(f"put/{name}") == await other.get(f"create/{name}") == bytes(body)


async def buffers_can_be_reused(open: Open) -> None:
    async with closing(open()) as mailbox:
        buffer = bytearray(b"first")
        await mailbox.put("a", buffer)
        buffer[:] = b"later"
        assert await mailbox.get("a") == b"first"


async def create_has_one_winner(open: Open) -> None:
    async with closing(open()) as mailbox, closing(open()) as other:
        assert await mailbox.create("a/b", b"first") is CreateOutcome.CREATED
        for late in (mailbox, other):
            assert await late.create("a/b", b"late") is CreateOutcome.TAKEN
            assert await late.create("a/b", b"") is CreateOutcome.TAKEN
        assert await other.get("a/b") == b"first"


async def concurrent_creates_have_one_winner(open: Open) -> None:
    """Tests several keys at once, because each takes SeaweedFS some seconds."""
    keys = ["race/0", "race/1"]
    async with contextlib.AsyncExitStack() as stack:
        handles = [await stack.enter_async_context(closing(open())) for _ in range(4)]

        async def create(handle: Mailbox, key: str, body: bytes) -> CreateOutcome:
            try:
                return await handle.create(key, body)
            except MailboxUnavailable:  # SeaweedFS lets some racers wait for longer than a connection lasts
                retrying = RetryingMailbox(handle, SystemClock(), random.Random(0))
                has_won = isinstance(await create_once(retrying, SystemClock(), key, body), Created)
                return CreateOutcome.CREATED if has_won else CreateOutcome.TAKEN

        async def race(key: str) -> None:
            bodies = [b"%d " % racer * random.Random(key).randrange(1, 2000) for racer in range(RACERS)]
            outcomes = await asyncio.gather(*(create(handles[n % 4], key, body) for n, body in enumerate(bodies)))
            assert outcomes.count(CreateOutcome.CREATED) == 1
            assert await handles[0].get(key) == bodies[outcomes.index(CreateOutcome.CREATED)]

        await asyncio.gather(*map(race, keys))


async def creates_with_lost_responses(open: Open) -> None:
    """Half of the successful creates report an error. Still, each key has one winner, and all know its bytes."""
    policy = RetryPolicy(first_wait=0.001, max_wait=0.01, retry_burst=10_000, retries_per_second=10_000.0)
    async with closing(open()) as mailbox:
        clock, chance = SystemClock(), random.Random(3)
        faulty = FaultyMailbox(mailbox, clock, chance, Faults(lost_answer=0.5, undecided=0.2, broken_read=0.2))
        retrying = RetryingMailbox(faulty, clock, chance, policy=policy)
        bodies = [b"racer %d" % n for n in range(RACERS)]
        outcomes = await asyncio.gather(
            *(create_once(retrying, clock, f"lost/{n % 4}", body) for n, body in enumerate(bodies))
        )
        for key in range(4):
            kept = await mailbox.get(f"lost/{key}")
            won = [n for n in range(key, RACERS, 4) if isinstance(outcomes[n], Created)]
            assert [bodies[n] for n in won] == [kept]
            assert {found.body for found in outcomes[key::4] if isinstance(found, AlreadyExists)} == {kept}


async def put_can_be_repeated(open: Open) -> None:
    async with closing(open()) as mailbox:
        for body in (b"same", b"same", b"other"):
            await mailbox.put("a", body)
            assert await mailbox.get("a") == body


async def readers_see_whole_objects(open: Open) -> None:
    async with closing(open()) as writer, closing(open()) as reader:
        bodies = [bytes([n]) * 300_000 for n in range(4)]
        await writer.put("a", bodies[0])
        done = asyncio.Event()

        async def write() -> None:
            for turn in range(20):
                await writer.put("a", bodies[turn % 4])
            done.set()

        async def read() -> None:
            while not done.is_set():
                with contextlib.suppress(MailboxUnavailable):  # moto fails if an object is replaced during a read
                    assert await reader.get("a") in bodies
                await asyncio.sleep(0)

        await asyncio.gather(write(), read(), read())
        assert await reader.get("a") == bodies[3]


async def parallel_reads(open: Open) -> None:
    async with closing(open()) as mailbox:
        await mailbox.put("a", EVERY_BYTE * 100)
        assert set(await asyncio.gather(*(mailbox.get("a") for _ in range(64)))) == {EVERY_BYTE * 100}


async def listing_matches_the_prefix(open: Open) -> None:
    sizes = {"live/a/1": 1, "live/a/2": 2, "live/b": 3, "live-not": 4, "lively": 5, "other/live/x": 6}
    async with closing(open()) as mailbox:
        for key, size in sizes.items():
            await mailbox.put(key, b"x" * size)
        for prefix in ("", "live", "live/", "live/a", "live/a/", "live/a/2", "live/b", "live-", "nothing/", "other/l"):
            expected = {key: size for key, size in sizes.items() if key.startswith(prefix)}
            assert await listed(mailbox, prefix) == expected, prefix


async def listing_starts_after_a_key(open: Open) -> None:
    keys = [f"commits/{n:010d}-0" for n in range(0, 50, 5)]
    async with closing(open()) as mailbox:
        for key in random.Random(0).sample(keys, len(keys)):
            await mailbox.create(key, b"")
        for after in (
            "",
            "commits/",
            keys[0],
            keys[4],
            keys[4][:-1],
            keys[-1],
            "commits/0000000012",
            "zebra",
            "aardvark",
        ):
            assert sorted(await listed(mailbox, "commits/", after)) == [key for key in keys if key > after], after


async def repeated_faulty_listings_find_everything(open: Open) -> None:
    """Each listing omits and repeats some entries. All listed objects exist, and in the end all were listed."""
    keys = {f"live/{n:03d}" for n in range(12)}
    async with closing(open()) as mailbox:
        await asyncio.gather(*(mailbox.put(key, b"x") for key in keys))
        faults = Faults(unlisted=0.4, repeated=0.4)
        faulty = FaultyMailbox(mailbox, SystemClock(), random.Random(5), faults)
        seen, listings = set[str](), list[list[str]]()
        while seen != keys:
            listings.append([entry.key async for entry in faulty.list("live/")])
            seen.update(listings[-1])
            assert seen <= keys and len(listings) < 100
        assert len(listings) > 1 and any(found != sorted(found) for found in listings)


async def deleted_objects_are_gone(open: Open) -> None:
    async with closing(open()) as mailbox:
        await mailbox.put("a/b/c", b"1")
        await mailbox.put("a/b/d", b"2")
        await mailbox.delete("a/b/c")
        assert await mailbox.get("a/b/c") is None
        assert await listed(mailbox, "a/") == {"a/b/d": 1}
        await mailbox.delete("a/b/d")
        assert await listed(mailbox, "") == {}
        assert await mailbox.create("a/b/c", b"again") is CreateOutcome.CREATED
        assert await mailbox.get("a/b/c") == b"again"


@functools.cache
def _make_large_body() -> bytes:
    return random.Random(1).randbytes(LARGE)


async def large_objects(open: Open) -> None:
    body = _make_large_body()
    async with closing(open()) as mailbox:
        await mailbox.put("blobs/large", body)
        assert await mailbox.get("blobs/large") == body
        assert await mailbox.get("blobs/large", limit=LARGE) == body
        assert (await listed(mailbox, "blobs/")) == {"blobs/large": LARGE}
        await mailbox.delete("blobs/large")


async def size_limit(open: Open) -> None:
    async with closing(open()) as mailbox:
        for size in (0, 1, 10):
            await mailbox.put("a", b"x" * size)
            for limit in (size, size + 1, LARGE, 1 << 40):
                assert await mailbox.get("a", limit=limit) == b"x" * size
        for limit in (0, 9):
            with pytest.raises(PayloadTooLarge):
                await mailbox.get("a", limit=limit)
        assert await mailbox.get("missing", limit=LARGE) is None


async def valid_and_invalid_keys(open: Open) -> None:
    async with closing(open()) as mailbox:
        for n, key in enumerate(ODD_KEYS):
            assert await mailbox.create(key, b"x" * n) is CreateOutcome.CREATED
        assert await listed(mailbox, "") == {key: n for n, key in enumerate(ODD_KEYS)}
        for n, key in enumerate(ODD_KEYS):
            assert await mailbox.get(key) == b"x" * n
        for key in BAD_KEYS:
            for call in (mailbox.get(key), mailbox.put(key, b""), mailbox.create(key, b""), mailbox.delete(key)):
                with pytest.raises(ConfigurationError):
                    await call
        for prefix in ("/", "..", "../", ".a", "a//", "a b"):
            with pytest.raises(ConfigurationError):
                await listed(mailbox, prefix)


async def cancelled_calls(open: Open) -> None:
    body = EVERY_BYTE * 20_000
    async with closing(open()) as mailbox:
        await mailbox.put("whole", body)
        for turn in range(8):
            calls = [mailbox.put(f"cut/{turn}", body), mailbox.create(f"new/{turn}", body), mailbox.get("whole")]
            tasks = [asyncio.ensure_future(call) for call in calls]
            for _ in range(turn * 3):
                await asyncio.sleep(0)
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
        assert await mailbox.get("whole") == body
        for turn in range(8):
            assert await mailbox.get(f"cut/{turn}") in (None, body)
            assert await mailbox.get(f"new/{turn}") in (None, body)
        assert await mailbox.create("after", b"1") is CreateOutcome.CREATED


async def probe_finds_atomic_creates(open: Open) -> None:
    async with closing(open()) as mailbox:
        found = await probe_store(mailbox)
        assert found.create_guarantee == "atomic", found.reason
        assert await listed(mailbox, "") == {}


async def close_can_be_repeated(open: Open) -> None:
    mailbox = open()
    await mailbox.close()
    await mailbox.close()
    unused = open()
    assert unused.url and repr(unused)
    await unused.close()


async def closed_mailbox_raises(open: Open) -> None:
    mailbox = open()
    await mailbox.put("a", b"")
    await mailbox.close()
    for call in (mailbox.get("a"), mailbox.put("a", b""), mailbox.create("b", b""), mailbox.delete("a")):
        with pytest.raises(MailboxDenied):
            await call
    with pytest.raises(MailboxDenied):
        await listed(mailbox, "")


SCENARIOS: tuple[Scenario, ...] = (
    missing_object_is_none,
    written_objects_can_be_read,
    buffers_can_be_reused,
    create_has_one_winner,
    concurrent_creates_have_one_winner,
    creates_with_lost_responses,
    put_can_be_repeated,
    readers_see_whole_objects,
    parallel_reads,
    listing_matches_the_prefix,
    listing_starts_after_a_key,
    repeated_faulty_listings_find_everything,
    deleted_objects_are_gone,
    large_objects,
    size_limit,
    valid_and_invalid_keys,
    cancelled_calls,
    probe_finds_atomic_creates,
    close_can_be_repeated,
)


@contextlib.asynccontextmanager
async def closing(mailbox: Mailbox) -> AsyncIterator[Mailbox]:
    """Close the mailbox at the end."""
    try:
        yield mailbox
    finally:
        await mailbox.close()


async def listed(mailbox: Mailbox, prefix: str, after: str = "") -> dict[str, int]:
    """The sizes of all listed objects by key. Fails if one is listed twice."""
    entries = [entry async for entry in mailbox.list(prefix, after=after)]
    found = {entry.key: entry.size for entry in entries}
    assert len(found) == len(entries)
    return found
