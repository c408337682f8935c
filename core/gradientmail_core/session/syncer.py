"""Runs a syncer: a node that aggregates for all others and doesn't train.

It needs neither a model nor a training framework, because the run's manifest describes everything. If the syncer stops,
the other nodes aggregate again.
"""

import asyncio
import random
import secrets
from collections.abc import Coroutine, Sequence

from gradientmail_core.clock import Clock, SystemClock
from gradientmail_core.diloco.node import Node
from gradientmail_core.engine.join import FoundRun, find_run
from gradientmail_core.engine.run import Host
from gradientmail_core.events import Callback, NodeWaiting, combine_callbacks, log_event
from gradientmail_core.mailbox import Mailbox
from gradientmail_core.mailbox.prices import OWN_STORE, find_prices
from gradientmail_core.mailbox.protected import ProtectedMailbox
from gradientmail_core.mailbox.retrying import CONNECT_SECONDS, RetryingMailbox, RetryPolicy
from gradientmail_core.protocol.fragment_plan import manifest_schema
from gradientmail_core.protocol.liveness import Timeouts
from gradientmail_core.protocol.payload_uploader import OWN_STORE_SPEED, PayloadUploader
from gradientmail_core.session.migration.converted_mailbox import follow_conversion
from gradientmail_core.session.protection import protect_mailbox

POLL_SECONDS = 2.0
REPORT_SECONDS = 60.0


async def run_syncer(
    mailbox: Mailbox,
    *,
    node: str,
    stopping: asyncio.Event,
    timeouts: Timeouts | None = None,
    clock: Clock | None = None,
    callbacks: Sequence[Callback] = (log_event,),
) -> int:
    """Aggregate the rounds of the run at ``mailbox`` until ``stopping`` is set. Returns how many rounds it has seen.

    If there is no run yet, this waits for a training node to create it. Raises the error that ends the node, such as
    :class:`MailboxDenied` or :class:`RunMismatch`.
    """
    timeouts, clock, emit = timeouts or Timeouts(), clock or SystemClock(), combine_callbacks(callbacks)
    rng = random.Random(secrets.randbits(64))
    store = follow_conversion(protect_mailbox(mailbox, None, clock, emit))
    retrying = RetryingMailbox(store, clock, rng, emit, RetryPolicy(connect_timeout=CONNECT_SECONDS))
    signer = store if isinstance(store, ProtectedMailbox) else None
    prices = find_prices(retrying.url)
    host = Host(
        node,
        secrets.token_hex(8),
        retrying,
        clock,
        rng,
        timeouts,
        emit,
        signer=signer,
        has_free_requests=prices == OWN_STORE,
        prices=prices,
        uploader=PayloadUploader(OWN_STORE_SPEED if prices == OWN_STORE else None),
    )
    syncer = Node(host, None, role="syncer")
    try:
        if await _finish_unless_stopped(_join_run(host, syncer, stopping), stopping):
            await stopping.wait()
            if syncer.failure is not None:
                raise syncer.failure
            syncer.prepare_to_leave()
            await syncer.leave_or_abort(syncer.leave_timeout)
        else:
            await syncer.abort("stopped before it had joined")
    except BaseException as error:
        await syncer.abort(f"{type(error).__name__}: {error}")
        raise
    return syncer.rounds_seen


async def _finish_unless_stopped(work: Coroutine[object, None, None], stopping: asyncio.Event) -> bool:
    """Return True if ``work`` has finished before ``stopping`` is set. Otherwise cancel it."""
    working, waiting = asyncio.ensure_future(work), asyncio.ensure_future(stopping.wait())
    try:
        await asyncio.wait({working, waiting}, return_when=asyncio.FIRST_COMPLETED)
        if working.done():
            working.result()
        return working.done()
    finally:
        waiting.cancel()
        working.cancel()


async def _join_run(host: Host, syncer: Node, stopping: asyncio.Event) -> None:
    """Join the run and start to aggregate. ``stopping`` is set if the node fails later."""
    found = await syncer.find_run() or await _wait_for_run(host)
    commits = await syncer.join(
        found, manifest_schema(found.manifest), found.manifest.frozen_fingerprint, found.layouts, ()
    )
    await syncer.wait_for_nodes()
    syncer.start(None, commits, lambda failure: stopping.set())


async def _wait_for_run(host: Host) -> FoundRun:
    """Return the run once a training node has created it."""
    report_at = host.clock.now()
    while True:
        if host.clock.now() >= report_at:
            host.emit(NodeWaiting(f"there is no run at {host.mailbox.url} yet: waiting for a node that trains"))
            report_at = host.clock.now() + REPORT_SECONDS
        await host.clock.sleep(POLL_SECONDS)
        if (found := await find_run(host)) is not None:
            return found
