"""Finds out within a few requests whether a node could join, so that no model is loaded in vain."""

import asyncio
import random
from dataclasses import dataclass
from typing import Final

from gradientmail_core.errors import MailboxUnsupported
from gradientmail_core.mailbox import Mailbox, open_mailbox
from gradientmail_core.mailbox.base import CreateOutcome, find_web_address
from gradientmail_core.mailbox.conditional_write_probe import make_probe_key
from gradientmail_core.mailbox.retries_and_timeouts import RetryingMailbox, RetryPolicy
from gradientmail_core.membership.run_lookup import find_run
from gradientmail_core.protocol.heartbeats_and_node_timeouts import Timeouts
from gradientmail_core.session.runtime.wiring import make_host
from gradientmail_core.sinks import Reporter
from gradientmail_core.utils.clock import SystemClock

CONNECT_SECONDS: Final = 10.0
"""The check waits less for the store than a node does: nothing is lost yet, and the usual cause is a typing error."""


@dataclass(frozen=True, slots=True)
class StoredRun:
    """The facts that the launcher needs about the run that a mailbox holds. Without a run, both are False.

    Attributes:
        has_older_seeds: Whether it must keep the seeding of the versions up to 0.8.0.
        has_separate_steps: Whether it was created without ``split_work``.
    """

    has_older_seeds: bool = False
    has_separate_steps: bool = False


def check_store(url: str, *, secret: str | None, encrypt: bool, splits_work: bool) -> StoredRun:
    """Check that a node could join the mailbox at ``url``, and return what kind of run it holds.

    This writes and deletes a small test object.

    Args:
        url: The mailbox.
        secret: The run's secret or its file, if any.
        encrypt: Whether the run is encrypted.
        splits_work: Whether a new run would share the steps, which needs a store with conditional writes.

    Raises:
        GradientMailError: If the store can't be written, or holds something that can't be joined.
    """

    async def check() -> StoredRun:
        store = open_mailbox(url)
        clock = SystemClock()
        report = Reporter()
        policy = RetryPolicy(deadline=CONNECT_SECONDS, max_wait=2.0, connect_timeout=CONNECT_SECONDS)
        mailbox = RetryingMailbox(store, clock, random.Random(), report, policy)
        try:
            host = make_host("launcher", store, clock, Timeouts(), [report], secret=secret, encrypt=encrypt)
            await mailbox.get(make_probe_key(), limit=1)
            run = await find_run(host)
            if find_web_address(store) and not (encrypt or secret):
                await host.mailbox.put(key := make_probe_key(), b"")  # a node's mailbox refuses a public bucket
                await mailbox.delete(key)
            has_separate_steps = run is not None and not run.manifest.splits_work
            if not await _has_conditional_writes(mailbox) and splits_work and not has_separate_steps:
                raise MailboxUnsupported(
                    f"Sharing the work needs a store with conditional writes, and {store.url} has none.",
                    "Use another store, and check it with `gradientmail doctor URL`.",
                )
        finally:
            await mailbox.close()
            clock.close()

        return StoredRun(run is not None and run.manifest.conventions.has_older_seeds, has_separate_steps)

    return asyncio.run(check())


async def _has_conditional_writes(mailbox: Mailbox) -> bool:
    """Return whether the store refuses to create an object that exists already. Uses a temporary object."""
    key = make_probe_key()
    await mailbox.put(key, b"first")
    try:
        return await mailbox.create(key, b"second") is not CreateOutcome.CREATED
    except MailboxUnsupported:
        return False
    finally:
        await mailbox.delete(key)
