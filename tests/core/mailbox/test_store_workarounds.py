import asyncio

import pytest

from gradientmail_core.mailbox import (
    CreateOutcome,
    ListBeforeReadMailbox,
    Mailbox,
    MemoryMailbox,
    ReadBackMailbox,
    SingleWriterMailbox,
)
from gradientmail_core.mailbox.store_workarounds import SETTLE_SECONDS
from tests.core.mailbox import contract
from tests.core.mailbox.defective import NegativeCacheStore, RacyStore, UnconditionalStore
from tests.simulator.virtual_time import VirtualClock


async def test_read_back_decides_racing_creates(clock: VirtualClock) -> None:
    racing = RacyStore()
    wrapped = [ReadBackMailbox(racing, clock) for _ in range(4)]
    bodies = [b"%d" % n for n in range(4)]
    outcomes = await asyncio.gather(*(each.create("a", body) for each, body in zip(wrapped, bodies, strict=True)))
    assert outcomes.count(CreateOutcome.CREATED) == 1
    assert await racing.get("a") == bodies[outcomes.index(CreateOutcome.CREATED)]
    assert clock.now() == SETTLE_SECONDS
    assert await wrapped[0].create("a", b"late") is CreateOutcome.TAKEN
    assert clock.now() == SETTLE_SECONDS, "a failed create must not wait"


async def test_single_writer_creates_without_conditions() -> None:
    mailbox = SingleWriterMailbox(UnconditionalStore())
    assert await mailbox.create("a", b"1") is CreateOutcome.CREATED
    assert await mailbox.create("a", b"2") is CreateOutcome.TAKEN
    assert await mailbox.get("a") == b"1"


async def test_unlisted_objects_are_not_read() -> None:
    store = NegativeCacheStore()
    mailbox = ListBeforeReadMailbox(store)
    assert await mailbox.get("a/b") is None
    await store.put("a/b", b"1")
    await store.put("a/bc", b"2")
    assert await mailbox.get("a/b") == b"1" and not store.missing
    assert await store.get("x") is None
    await store.put("x", b"3")
    assert await store.get("x") is None


@pytest.mark.parametrize("scenario", contract.SCENARIOS, ids=lambda scenario: scenario.__name__)
@pytest.mark.parametrize("wrap", [SingleWriterMailbox, ListBeforeReadMailbox])
def test_wrapped_mailboxes_keep_the_contract(wrap: type[SingleWriterMailbox], scenario: contract.Scenario) -> None:
    if wrap is SingleWriterMailbox and scenario in (
        contract.concurrent_creates_have_one_winner,
        contract.creates_with_lost_responses,
        contract.probe_finds_atomic_creates,
    ):
        pytest.skip("this wrapper supports one writer only")
    inner: Mailbox = MemoryMailbox()
    asyncio.run(scenario(lambda: wrap(inner)))
