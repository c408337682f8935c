"""Runs a syncer: a node that aggregates for all others and doesn't train.

It needs neither a model nor a training framework, because the run's manifest describes everything. If the syncer stops,
the other nodes aggregate again.
"""

import asyncio
from collections.abc import Coroutine, Sequence

from gradientmail_core.events import Callback, NodeWaiting, log_event
from gradientmail_core.mailbox import Mailbox
from gradientmail_core.membership.run import Host
from gradientmail_core.membership.run_lookup import FoundRun, find_run
from gradientmail_core.migrate.job_upgrade import upgrade_job
from gradientmail_core.node.node import Node
from gradientmail_core.protocol.fragment_plan import manifest_schema
from gradientmail_core.protocol.heartbeats_and_node_timeouts import Timeouts
from gradientmail_core.session.runtime.training_thread import next_report
from gradientmail_core.session.runtime.wiring import make_host
from gradientmail_core.utils.clock import Clock, SystemClock
from gradientmail_core.utils.polling import PAID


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
    host = make_host(node, mailbox, clock or SystemClock(), timeouts or Timeouts(), callbacks)
    syncer = Node(host, None, role="syncer", on_accepted=upgrade_job)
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
    """Run ``work`` until it finishes or ``stopping`` is set, which cancels it. Return whether it has finished.

    An error of ``work`` is raised.
    """
    working = asyncio.ensure_future(work)
    waiting = asyncio.ensure_future(stopping.wait())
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
    """Poll the mailbox until a training node has created the run, and return it. Events report the wait."""
    started_at = host.clock.now()
    report_after = 0.0
    while True:
        waited = host.clock.now() - started_at
        if waited >= report_after:
            host.emit(NodeWaiting(f"there is no run at {host.mailbox.url} yet: waiting for a node that trains"))
            report_after = next_report(waited)
        await host.clock.sleep(PAID.pause(waited, host.timeouts.heartbeat_interval))
        found = await find_run(host)
        if found is not None:
            return found
