"""Barriers: named points at which nodes wait until enough of them have arrived.

Nodes that have stopped responding don't count. The first node that sees enough arrivals opens the barrier by creating
an object. The barrier stays open, so late and restarted nodes pass at once, and each name can be used only once in a
run.
"""

from gradientmail_core.errors import ConfigurationError, WaitTimeout
from gradientmail_core.events import NodeWaiting
from gradientmail_core.modes.patterns.node_context import NodeContext
from gradientmail_core.protocol.create_once import create_once
from gradientmail_core.protocol.pattern_records import barrier_arrival_key, barrier_open_key, check_name, parse_arrival
from gradientmail_core.utils.polling import LISTING, REPORTS

MAX_POLL_SECONDS = 2.0
"""Nodes pass the barrier within this time of each other."""


async def wait_at_barrier(context: NodeContext, name: str, count: int, timeout: float | None = None) -> None:
    """Wait at barrier ``name`` until ``count`` running nodes have arrived, including this one.

    Raises :class:`WaitTimeout` after ``timeout`` seconds; this node then no longer counts.
    """
    if count < 1:
        raise ConfigurationError(f"The barrier is for {count!r} nodes.", "Use 1 or more.")
    arrival_key = barrier_arrival_key(check_name(name, "barrier"), context.node)
    started = context.clock.now()
    report_at = started
    await context.mailbox.put(arrival_key, context.make_claim().encode())

    while True:
        keys = [entry.key async for entry in context.mailbox.list(f"barriers/{name}/")]
        present = sorted(node for node in map(parse_arrival, keys) if node and context.is_alive(node, started))
        if barrier_open_key(name) in keys:
            return
        if len(present) >= count:
            await create_once(context.mailbox, context.clock, barrier_open_key(name), context.make_claim().encode())
            return

        now = context.clock.now()
        if timeout is not None and now - started >= timeout:
            await context.mailbox.delete(arrival_key)
            names = ", ".join(present)
            raise WaitTimeout(
                f"Only {len(present)} of {count} nodes reached barrier {name!r} in {timeout:.0f} s: {names}.",
                "Start the missing nodes, or wait for fewer.",
            )
        if now >= report_at:
            missing = count - len(present)
            context.emit(NodeWaiting(f"barrier {name!r}: waiting for {missing} more nodes; here: {', '.join(present)}"))
            report_at = now + REPORTS.pause(now - started)
        await context.clock.sleep(LISTING.pause(now - started, MAX_POLL_SECONDS))
