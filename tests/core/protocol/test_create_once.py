"""Exactly one node creates an object, and each knows whether it did."""

import asyncio
import random
from typing import Any

import pytest

from gradientmail_core.errors import MailboxUnavailable
from gradientmail_core.mailbox import MemoryMailbox, RetryingMailbox
from gradientmail_core.protocol.create_once import AlreadyExists, Created, bounded_get, create_once
from gradientmail_core.utils.clock import Clock
from tests.core.mailbox.simulated_faults import Faults
from tests.core.protocol.flaky_mailboxes import Forgetful, LosesAnswers, make_flaky


async def test_second_create_returns_first_object(mailbox: MemoryMailbox, clock: Clock) -> None:
    assert await create_once(mailbox, clock, "creation/0", b"one") == Created()
    assert await create_once(mailbox, clock, "creation/0", b"two") == AlreadyExists(b"one")


@pytest.mark.parametrize("lost", [1, 2, 5])
async def test_lost_answer_is_not_a_lost_race(mailbox: MemoryMailbox, clock: Clock, lost: int) -> None:
    flaky: Any = LosesAnswers(mailbox, lost)
    assert await create_once(RetryingMailbox(flaky, clock, random.Random(0)), clock, "creation/0", b"one") == Created()
    assert await create_once(mailbox, clock, "creation/0", b"two") == AlreadyExists(b"one")


async def test_unknown_outcome_raises(mailbox: MemoryMailbox, clock: Clock) -> None:
    flaky: Any = LosesAnswers(mailbox, 1)
    with pytest.raises(MailboxUnavailable):
        await create_once(flaky, clock, "creation/0", b"one")
    assert await create_once(flaky, clock, "creation/0", b"one") == Created()


async def test_read_is_repeated_until_found(mailbox: MemoryMailbox, clock: Clock) -> None:
    await mailbox.create("creation/0", b"one")
    lagging: Any = Forgetful(mailbox, 3)
    assert await create_once(lagging, clock, "creation/0", b"two") == AlreadyExists(b"one")
    assert clock.now() == pytest.approx(0.3)


async def test_oversized_object_counts_as_existing(mailbox: MemoryMailbox, clock: Clock) -> None:
    await mailbox.create("creation/0", b"x" * 100)
    assert await create_once(mailbox, clock, "creation/0", b"two", limit=10) == AlreadyExists(b"")
    assert await create_once(mailbox, clock, "creation/0", b"x" * 100, limit=10) == Created()


async def test_one_of_many_racing_nodes_wins(mailbox: MemoryMailbox, clock: Clock) -> None:
    faults = Faults(unavailable=0.2, undecided=0.2, lost_answer=0.3, missing_read=0.2, slow=0.3)
    bodies = [f"node {number}".encode() for number in range(12)]
    outcomes = await asyncio.gather(
        *(
            create_once(make_flaky(mailbox, clock, faults, seed), clock, "creation/0", body)
            for seed, body in enumerate(bodies)
        )
    )
    winners = [body for body, outcome in zip(bodies, outcomes, strict=True) if isinstance(outcome, Created)]
    assert winners == [await mailbox.get("creation/0")]
    assert all(outcome == AlreadyExists(winners[0]) for outcome in outcomes if not isinstance(outcome, Created))


async def test_bounded_get_distinguishes_missing_and_oversized(mailbox: MemoryMailbox) -> None:
    await mailbox.put("creation/0", b"12345")
    assert await bounded_get(mailbox, "creation/0", 5) == b"12345"
    assert await bounded_get(mailbox, "creation/0", 4) == b""
    assert await bounded_get(mailbox, "creation/1", 4) is None
