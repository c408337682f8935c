"""Tests what a run's store guarantees, and adapts the nodes' mailboxes to a store with weaker guarantees.

The node that creates a run measures its store and writes the result to the manifest, so that all nodes act alike. On an
*atomic* store, exactly one of several nodes can create an object. On a *racy* store two creates at the same moment may
both succeed. There one node aggregates all fragments, another one takes over only after its lease has expired, and a
created object counts once it is still unchanged some seconds later. On a store with the guarantee *none*, one named
node creates and aggregates everything.

A node may reach the same store through a gateway that ignores the condition of a create. Such a node is refused when it
joins.
"""

from dataclasses import dataclass

from gradientmail_core.errors import MailboxUnavailable, MailboxUnsupported
from gradientmail_core.mailbox import (
    CreateGuarantee,
    ListBeforeReadMailbox,
    Mailbox,
    ProbeResult,
    ReadBackMailbox,
    SingleWriterMailbox,
)
from gradientmail_core.mailbox.base import CreateOutcome
from gradientmail_core.mailbox.conditional_write_probe import PROBE_PREFIX, StartTask, caches_missing_keys, race_creates
from gradientmail_core.membership.lost_objects import MIN_FAILED_READS
from gradientmail_core.membership.run import Host
from gradientmail_core.protocol.parallel_transfers import run_together
from gradientmail_core.protocol.records import Manifest

REMEDY = (
    "Use a store that supports conditional writes (check it with `gradientmail doctor URL`), "
    "or name one node as syncer=... on every node."
)


@dataclass(frozen=True, slots=True)
class StoreCapabilities:
    """The consistency guarantees of a store, as the node that created the run has measured them."""

    create_guarantee: CreateGuarantee
    """Whether exactly one of several creates of a key succeeds: always, unless they are simultaneous, or not at all."""
    needs_listing: bool
    """True if the store may answer from a cache that an object is missing, so that nodes must list before they read."""


async def probe_capabilities(host: Host, start_task: StartTask | None = None) -> StoreCapabilities:
    """Find out with test objects whether the store's creates are atomic, and whether it caches missing keys.

    Args:
        start_task: Starts a background task that ends with the node. With it, the test doesn't wait for creates that
            the store has queued; see :func:`race_creates`.

    Raises:
        MailboxUnsupported: A create can overwrite an existing object.
    """
    result, needs_listing = await _probe_with_retries(host, start_task)
    if result.create_guarantee == "none":
        raise MailboxUnsupported(f"{host.mailbox.url} has no conditional writes: {result.reason}", REMEDY)
    return StoreCapabilities(result.create_guarantee, needs_listing)


async def _probe_with_retries(host: Host, start_task: StartTask | None) -> tuple[ProbeResult, bool]:
    """Test the store, and try again while it is unavailable. Raises the last error if all attempts fail.

    Returns:
        The outcome of simultaneous creates of one key, and whether the store caches that a key is missing.
    """
    for attempt in range(MIN_FAILED_READS - 1):
        try:
            return await _probe(host, f"-{attempt}", start_task)
        except MailboxUnavailable:
            await host.clock.sleep(1.0)
    return await _probe(host, "", start_task)


async def _probe(host: Host, suffix: str, start_task: StartTask | None) -> tuple[ProbeResult, bool]:
    """Test the store once, with objects whose keys end in ``suffix``.

    Returns:
        The outcome of simultaneous creates of one key, and whether the store caches that a key is missing.
    """
    race_key = _probe_key(host, f"race{suffix}")
    absence_key = _probe_key(host, f"absence{suffix}")
    creates = race_creates([host.mailbox], race_key, start_task=start_task)
    return await run_together(creates, caches_missing_keys(host.mailbox, absence_key))


def _probe_key(host: Host, purpose: str) -> str:
    """Return the key for a test object that only this process uses."""
    return f"{PROBE_PREFIX}{host.node}-{host.incarnation}-{purpose}"


def adapt_mailbox(host: Host, capabilities: StoreCapabilities) -> Mailbox:
    """Return the host's mailbox, with wrappers that make up for the guarantees that its store lacks."""
    mailbox: Mailbox = host.mailbox
    if capabilities.needs_listing:
        mailbox = ListBeforeReadMailbox(mailbox)
    if capabilities.create_guarantee == "racy":
        return ReadBackMailbox(mailbox, host.clock)
    return SingleWriterMailbox(mailbox) if capabilities.create_guarantee == "none" else mailbox


def capabilities_from(manifest: Manifest) -> StoreCapabilities:
    """Return the store's capabilities as the run's creator has recorded them in the manifest."""
    return StoreCapabilities(manifest.create_guarantee, manifest.list_before_get)


async def check_conditional_create_on(host: Host, existing_key: str) -> None:
    """Raise :class:`MailboxUnsupported` if this node's connection lets a create overwrite an existing object.

    Args:
        existing_key: The object to try it on. It may be overwritten or deleted, so its content must not matter.
    """
    if await host.mailbox.create(existing_key, b"{}") is CreateOutcome.CREATED:
        # Another node may have deleted the object meanwhile, so a new one decides.
        await check_conditional_create(host)
        await host.mailbox.delete(existing_key)


async def check_conditional_create(host: Host) -> None:
    """Raise :class:`MailboxUnsupported` if this node's connection lets a create overwrite an existing object.

    Tries it on a new test object, which is deleted afterwards.
    """
    key = _probe_key(host, "overwrite")
    await host.mailbox.put(key, b"{}")
    try:
        if await host.mailbox.create(key, b"{}") is CreateOutcome.CREATED:
            raise MailboxUnsupported(
                f"From this node, creating an object at {host.mailbox.url} overwrites the existing one.", REMEDY
            )
    finally:
        await host.mailbox.delete(key)
