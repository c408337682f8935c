"""Mailboxes that lose answers or miss objects."""

import random
from typing import Any

from gradientmail_core.errors import MailboxUnavailable
from gradientmail_core.mailbox import MemoryMailbox, RetryingMailbox
from gradientmail_core.mailbox.base import Body, CreateOutcome, Mailbox
from gradientmail_core.utils.clock import Clock
from tests.core.mailbox.simulated_faults import Faults, FaultyMailbox


def make_flaky(mailbox: Mailbox, clock: Clock, faults: Faults, seed: int = 0) -> Mailbox:
    return RetryingMailbox(FaultyMailbox(mailbox, clock, random.Random(seed), faults), clock, random.Random(seed))


class LosesAnswers:
    """A mailbox whose first creates succeed, but their answers are lost."""

    def __init__(self, inner: MemoryMailbox, lost: int) -> None:
        self._inner = inner
        self._lost = lost

    def __getattr__(self, name: str) -> Any:
        return getattr(self._inner, name)

    async def create(self, key: str, body: Body) -> CreateOutcome:
        outcome = await self._inner.create(key, body)
        if self._lost:
            self._lost -= 1
            raise MailboxUnavailable("The answer was lost.")
        return outcome


class Forgetful:
    """A mailbox that misses existing objects in its first reads."""

    def __init__(self, inner: MemoryMailbox, misses: int) -> None:
        self._inner = inner
        self._misses = misses

    def __getattr__(self, name: str) -> Any:
        return getattr(self._inner, name)

    async def get(self, key: str, *, limit: int | None = None) -> bytes | None:
        if self._misses:
            self._misses -= 1
            return None
        return await self._inner.get(key, limit=limit)
