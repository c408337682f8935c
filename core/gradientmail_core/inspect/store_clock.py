"""Finds the time of a store that doesn't tell it, such as a file server, without writing to it."""

from collections.abc import Callable
from contextlib import suppress
from typing import Final

from gradientmail_core.errors import RunMismatch
from gradientmail_core.inspect.run_reader import find_node_activity, list_objects
from gradientmail_core.membership.pulse import PULSE_SECONDS, SILENT_PULSES
from gradientmail_core.membership.run import Host
from gradientmail_core.membership.run_lookup import find_run
from gradientmail_core.protocol.keys import HEARTBEATS
from gradientmail_core.utils.units import SECONDS_PER_DAY

MAX_OFFSET: Final = SECONDS_PER_DAY  # more than a wrong time zone causes


async def observe_clock_offset(host: Host, read_clock: Callable[[], float]) -> float:
    """Return the seconds to add to ``read_clock()`` to get the store's time; 0 if no offset can be observed.

    If the store's clock is behind, all nodes of a shared job seem silent. Only in that case, this waits a few seconds
    for a new heartbeat, whose time of writing shows the offset.
    """
    before = await list_objects(host.mailbox, HEARTBEATS)
    nodes = find_node_activity(before, read_clock(), ()).values()
    youngest_age = min((node.age or 0.0 for node in nodes if node.heartbeat.state != "x"), default=0.0)
    may_be_offset = SILENT_PULSES * PULSE_SECONDS < youngest_age < MAX_OFFSET
    with suppress(RunMismatch):  # an old layout
        run = await find_run(host) if may_be_offset else None
        if run is not None and run.manifest.splits_work:
            await host.clock.sleep(1.5 * PULSE_SECONDS)
            new_entries = set(await list_objects(host.mailbox, HEARTBEATS)).difference(before)
            return max((entry.modified - read_clock() for entry in new_entries if entry.modified), default=0.0)
    return 0.0
