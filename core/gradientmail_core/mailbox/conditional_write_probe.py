"""Measures a store's :data:`CreateGuarantee` with concurrent creates of one key.

A single writer can't notice a store that ignores the condition, or one that checks and then writes. So the probe
creates one new key with sixteen different bodies at the same time, creates it again when it exists, and compares the
results with the object that remains.
"""

import asyncio
import itertools
import secrets
from dataclasses import dataclass

from gradientmail_core.errors import MailboxUnavailable, MailboxUnsupported
from gradientmail_core.mailbox.base import CreateGuarantee, CreateOutcome, Mailbox
from gradientmail_core.mailbox.retries_and_timeouts import RetryingMailbox

CONCURRENT_CREATES = 16
PROBE_PREFIX = "probe/"
REPEATED_READS = 3
MAX_BODY_BYTES = 1024  # a read without a limit is only repeated after the time for a large download


@dataclass(frozen=True, slots=True)
class ProbeResult:
    """The guarantee, and the observation behind it in one sentence."""

    create_guarantee: CreateGuarantee
    reason: str


def make_probe_key() -> str:
    """A key that no run and no other probe uses."""
    return f"{PROBE_PREFIX}{secrets.token_hex(8)}"


async def probe_store(
    mailbox: Mailbox, *others: Mailbox, key: str = "", contenders: int = CONCURRENT_CREATES
) -> ProbeResult:
    """Measure the store's guarantee with ``contenders`` creates of ``key`` (default: a new key), and delete the key.

    ``others`` are more mailboxes at the same place, whose connections take part. The result ``atomic`` means that this
    probe saw no error; a store where creates rarely collide can pass. Raises :class:`MailboxUnavailable` if too few
    requests succeeded, and :class:`MailboxDenied` if the store refuses access.
    """
    key = key or make_probe_key()
    bodies = [b"%d of %s" % (n, key.encode()) for n in range(contenders)]
    try:
        mailboxes = itertools.cycle((mailbox, *others))
        attempts = (_contend(each, key, body, body is bodies[0]) for each, body in zip(mailboxes, bodies, strict=False))
        results = await asyncio.gather(*attempts, return_exceptions=True)
        if any(isinstance(result, MailboxUnsupported) for result in results):
            return ProbeResult("none", "The store doesn't support conditional writes.")
        for result in results:
            if isinstance(result, BaseException) and not isinstance(result, MailboxUnavailable):
                raise result
        winners = [body for body, result in zip(bodies, results, strict=True) if result is CreateOutcome.CREATED]
        return await _evaluate_race(mailbox, key, bodies, winners)
    finally:
        await mailbox.delete(key)


async def _contend(mailbox: Mailbox, key: str, body: bytes, is_first: bool) -> CreateOutcome:
    """Only the first create is repeated, so that one succeeds.

    A repeated one is no longer part of the race, and R2 and Google admit only one write to a key each second.
    """
    if isinstance(mailbox, RetryingMailbox) and not is_first:
        return await mailbox.create_without_retries(key, body)
    return await mailbox.create(key, body)


async def _evaluate_race(mailbox: Mailbox, key: str, bodies: list[bytes], winners: list[bytes]) -> ProbeResult:
    before = await mailbox.get(key, limit=MAX_BODY_BYTES)
    if before is None:
        raise MailboxUnavailable("An object that was just written can't be read.")
    repeated = await mailbox.create(key, b"late")
    after = await mailbox.get(key, limit=MAX_BODY_BYTES)
    if after is None:
        raise MailboxUnavailable("An object that was just read can't be read again.")
    if repeated is CreateOutcome.CREATED or after != before:
        return ProbeResult("none", "A create overwrote an existing object.")
    if len(winners) > 1:
        return ProbeResult("racy", f"{len(winners)} of {len(bodies)} concurrent creates of one key succeeded.")
    if before not in (winners or bodies):
        return ProbeResult("racy", "The stored object isn't the one whose create succeeded.")
    return ProbeResult("atomic", f"Exactly one of {len(bodies)} concurrent creates of one key succeeded.")


async def caches_missing_keys(mailbox: Mailbox, key: str) -> bool:
    """Whether a read of the missing ``key`` makes the store report it as missing after it was written."""
    try:
        await mailbox.get(key, limit=MAX_BODY_BYTES)
        await mailbox.put(key, b"here")
        for _ in range(REPEATED_READS):
            if await mailbox.get(key, limit=MAX_BODY_BYTES) is not None:
                return False
        return key in [entry.key async for entry in mailbox.list(key)]
    finally:
        await mailbox.delete(key)
