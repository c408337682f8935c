"""Each round has one result for all nodes, even if requests are lost or repeated or objects are invalid."""

import asyncio
from dataclasses import replace
from typing import Any

import pytest

from gradientmail_core.errors import RunMismatch
from gradientmail_core.mailbox import MemoryMailbox, MeteredMailbox
from gradientmail_core.mailbox.base import Mailbox
from gradientmail_core.protocol.commit_log import (
    MAX_SLOTS,
    CommittedRound,
    OpenRound,
    commit_round,
    find_latest_commit,
    read_round,
)
from gradientmail_core.protocol.keys import commit_key
from gradientmail_core.protocol.records import MAX_RECORD_BYTES, RoundRecord, digest
from gradientmail_core.protocol.strict_json import MAX_COUNT
from gradientmail_core.utils.clock import Clock
from tests.core.mailbox.simulated_faults import Faults
from tests.core.protocol.flaky_mailboxes import Forgetful, make_flaky
from tests.core.protocol.records import OTHER_RUN, ROUND, RUN

INVALID_OBJECTS: dict[str, bytes] = {
    "empty": b"",
    "not JSON": b"\xff\xfe",
    "another object": b'{"hello": "world"}',
    "too large": b" " * (MAX_RECORD_BYTES + 1),
    "another run": replace(ROUND, run=OTHER_RUN).encode(),
    "another round": replace(ROUND, round=8).encode(),
    "another format": ROUND.encode().replace(b'"format":1', b'"format":99'),
}


async def test_uncommitted_round_is_open(mailbox: MemoryMailbox) -> None:
    assert await read_round(mailbox, RUN, 7) == OpenRound(0)


async def test_committed_round_can_be_read(mailbox: MemoryMailbox, clock: Clock) -> None:
    committed = CommittedRound(ROUND, digest(ROUND.encode()))
    assert await commit_round(mailbox, clock, ROUND) == committed
    assert await read_round(mailbox, RUN, 7) == committed
    assert await mailbox.get(commit_key(7, 0)) == ROUND.encode()


@pytest.mark.parametrize("content", INVALID_OBJECTS)
async def test_invalid_object_moves_all_nodes_to_next_slot(mailbox: MemoryMailbox, clock: Clock, content: str) -> None:
    await mailbox.put(commit_key(7, 0), INVALID_OBJECTS[content])
    assert await read_round(mailbox, RUN, 7) == OpenRound(1)
    first = await commit_round(mailbox, clock, ROUND)
    second = await commit_round(mailbox, clock, replace(ROUND, node="b", nonce="ff"))
    assert first == second == await read_round(mailbox, RUN, 7) == CommittedRound(ROUND, digest(ROUND.encode()))
    assert await mailbox.get(commit_key(7, 1)) == ROUND.encode()
    assert await mailbox.get(commit_key(7, 2)) is None


async def test_several_invalid_slots_are_skipped(mailbox: MemoryMailbox, clock: Clock) -> None:
    for slot in range(5):
        await mailbox.put(commit_key(7, slot), b"garbage")
    await commit_round(mailbox, clock, ROUND)
    assert await mailbox.get(commit_key(7, 5)) == ROUND.encode()


async def test_record_after_empty_slot_is_ignored(mailbox: MemoryMailbox, clock: Clock) -> None:
    await mailbox.put(commit_key(7, 1), replace(ROUND, nonce="ff").encode())
    assert await read_round(mailbox, RUN, 7) == OpenRound(0)
    assert (await commit_round(mailbox, clock, ROUND)).record == ROUND


async def test_one_damaged_read_does_not_skip_slot(mailbox: MemoryMailbox, clock: Clock) -> None:
    class Garbles(Forgetful):
        async def get(self, key: str, *, limit: int | None = None) -> bytes | None:
            body = await self._inner.get(key, limit=limit)
            self._misses -= 1
            return body[:10] if body and self._misses >= 0 else body

    await commit_round(mailbox, clock, ROUND)
    garbling: Any = Garbles(mailbox, 1)
    assert (await commit_round(garbling, clock, replace(ROUND, nonce="ff"))).record == ROUND


async def test_racing_commits_have_one_result(mailbox: MemoryMailbox, clock: Clock) -> None:
    faults = Faults(unavailable=0.2, undecided=0.2, lost_answer=0.4, missing_read=0.2, slow=0.5)
    records = [replace(ROUND, node=f"n{number}", nonce=f"{number:02x}") for number in range(8)]
    results = await asyncio.gather(
        *(commit_round(make_flaky(mailbox, clock, faults, seed), clock, r) for seed, r in enumerate(records))
    )
    assert {result.record for result in results} == {(await read_record(mailbox))}
    assert await mailbox.get(commit_key(7, 1)) is None


async def read_record(mailbox: Mailbox) -> RoundRecord:
    state = await read_round(mailbox, RUN, 7)
    assert isinstance(state, CommittedRound)
    return state.record


async def test_too_many_invalid_slots_raise(mailbox: MemoryMailbox) -> None:
    for slot in range(MAX_SLOTS):
        await mailbox.put(commit_key(7, slot), b"garbage")
    with pytest.raises(RunMismatch, match="prefix of its own"):
        await read_round(mailbox, RUN, 7)


async def test_invalid_record_is_not_committed(mailbox: MemoryMailbox, clock: Clock) -> None:
    with pytest.raises(ValueError, match="merged_tokens"):
        await commit_round(mailbox, clock, replace(ROUND, merged_tokens=MAX_COUNT + 1))
    assert await read_round(mailbox, RUN, 7) == OpenRound(0)


async def store_commits(mailbox: MemoryMailbox, length: int, fragment: int, fragments: int) -> None:
    for version in range(1, length + 1):
        round = version * fragments + fragment
        await mailbox.put(commit_key(round, 0), replace(ROUND, round=round).encode())


@pytest.mark.parametrize("length", [0, 1, 2, 3, 7, 8, 100, 1000])
@pytest.mark.parametrize(("fragment", "fragments"), [(0, 1), (2, 3)])
async def test_latest_commit_is_found_in_few_requests(
    mailbox: MemoryMailbox, length: int, fragment: int, fragments: int
) -> None:
    await store_commits(mailbox, length, fragment, fragments)
    metered = MeteredMailbox(mailbox)
    found = await find_latest_commit(metered, RUN, fragment, fragments, 0)
    assert (found.record.round // fragments if found else 0) == length
    assert metered.usage.requests == metered.usage.gets <= 2 * length.bit_length() + 1


@pytest.mark.parametrize("known", [0, 1, 996, 999, 1000])
async def test_search_from_recent_version_is_short(mailbox: MemoryMailbox, known: int) -> None:
    await store_commits(mailbox, 1000, 0, 1)
    metered = MeteredMailbox(mailbox)
    found = await find_latest_commit(metered, RUN, 0, 1, known)
    assert (found.record.round if found else known) == 1000
    assert metered.usage.gets <= 2 * (1000 - known).bit_length() + 1


async def test_missed_record_only_ends_search_early(mailbox: MemoryMailbox) -> None:
    await store_commits(mailbox, 50, 0, 1)
    forgetful: Any = Forgetful(mailbox, 1)
    found = await find_latest_commit(forgetful, RUN, 0, 1, 0)
    again = await find_latest_commit(forgetful, RUN, 0, 1, found.record.round if found else 0)
    assert again is not None and again.record.round == 50
