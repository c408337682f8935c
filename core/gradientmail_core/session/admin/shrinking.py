"""Shrinks a finished job to its final and kept models, by the rules of ``gradientmail gc``.

The last node that leaves does it, within a time limit. The next trainings in the mailbox do what is left, in the
background. Only a small model in a directory gets new full copies. For any other, that would cost the user time.

Special cases (Costs):

* A finished job keeps its logs and the outer optimizer's state, so that you can make it longer. If it still has a
  machine when three further trainings have begun, only ``gradientmail gc`` shrinks it.
"""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import Final

from gradientmail_core.events import logger
from gradientmail_core.inspect.compaction import compact_job, count_idle_seconds
from gradientmail_core.inspect.gc_rules import delete_garbage, find_garbage, read_mailbox
from gradientmail_core.mailbox.nested import NestedMailbox
from gradientmail_core.mailbox.urls import find_scheme
from gradientmail_core.membership.run import Host
from gradientmail_core.protocol.keys import HEARTBEATS
from gradientmail_core.session.runtime.wiring import make_host
from gradientmail_core.session.trainings.progress import read_progress
from gradientmail_core.session.trainings.stage import list_stages

LEAVING_SECONDS: Final = 0.5
"""The time that any job's end has for shrinking. A directory needs a tenth of it."""
LEAVING_SHARE: Final = 0.005
"""The share of the session's time that is added. A distant bucket needs a few seconds, and gets them after 15 min."""
MOST_LEAVING_SECONDS: Final = 20.0
"""A store that needs longer is probably down."""
MOST_COPIED_PARAMETERS: Final = 2**21
"""Copies of a job's usual six models of this size take about half a second."""
EARLIER_RUNS: Final = 3
"""A killed machine seems to be up for a lease, so the next training may come too early. Each look costs requests."""


async def shrink_own_run(host: Host, session_seconds: float) -> None:
    """Shrink the finished job that a node has just left after ``session_seconds``, as far as a short time allows."""
    seconds = min(LEAVING_SECONDS + LEAVING_SHARE * session_seconds, MOST_LEAVING_SECONDS)
    with _ignoring_errors():
        await host.clock.within(seconds, _shrink(host, now=0.0))  # the node's last heartbeat shows the store's time


async def shrink_earlier_runs(host: Host, secret: str | os.PathLike[str] | None) -> None:
    """If this node has created its run, shrink the finished jobs among the mailbox's few runs before it."""
    manifest = host.guard.manifest if host.guard else None
    if host.outer is None or manifest is None or manifest.node != host.node:
        return
    with _ignoring_errors():
        for _, folder in (await list_stages(host.outer))[1 : 1 + EARLIER_RUNS]:
            store = NestedMailbox(host.outer, folder) if folder else host.outer
            earlier = make_host("reader", store, host.clock, host.timeouts, (), secret=secret)
            with _ignoring_errors():
                if (await read_progress([earlier])).state == "finished":
                    # With this machine's clock, nodes that are up could seem to be gone.
                    now = max([entry.modified or 0.0 async for entry in host.mailbox.list(HEARTBEATS)])
                    await _shrink(earlier, now)


async def _shrink(host: Host, now: float) -> None:
    """Delete the payloads and snapshots that a job's models don't need, if no node is up at the store's ``now``."""
    lease = host.timeouts.lease
    contents = await read_mailbox(host, now)
    if contents.run is None or count_idle_seconds(contents, lease) is None:
        return
    is_small = sum(layout.size for layout in contents.run.definition.layouts) <= MOST_COPIED_PARAMETERS
    writes_copies = is_small and find_scheme(host.mailbox.url) == "file"
    compaction = await compact_job(host, contents, lambda text: None, writes_copies=writes_copies)
    garbage = find_garbage(replace(contents, needed=compaction.needed), 0.0, lease)
    # The other kinds stay: `status` shows the heartbeats, and another start may be using a test object.
    garbage = replace(garbage, by_kind={kind: garbage.by_kind[kind] for kind in ("snapshots", "payloads")})
    await delete_garbage(host, garbage, lease, lambda: contents.now, lambda count: None)


@contextmanager
def _ignoring_errors() -> Iterator[None]:
    """Only log an error, because no training may fail for the sake of some space."""
    try:
        yield
    except Exception as error:
        logger.debug("GradientMail: A finished job wasn't shrunk: %r", error)
