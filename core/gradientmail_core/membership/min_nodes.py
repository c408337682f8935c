"""Waits before the first step until enough nodes are there (``min_nodes``)."""

import math
import re
from collections.abc import Callable, Collection

from gradientmail_core.events import NodeWaiting, count_of, join_names, strip_stage
from gradientmail_core.membership.presence import Heartbeats
from gradientmail_core.membership.run_view import RunView
from gradientmail_core.protocol.keys import HeartbeatKey, NodeState
from gradientmail_core.utils.polling import PAUSED, REPORTS

DEFAULT_MIN_NODES = 1
"""The first node trains at once, because others can join at any time."""
REFUSED_WAIT_SECONDS = 20.0
"""How long others wait for a node that couldn't join. A launcher restarts it in that time; a person can join later."""
NEXT_JOB_WAIT_SECONDS = 20.0
"""How long the next job of a script waits for other nodes.

Machines finish the previous job together, but some of them may be gone for good.
"""


def must_wait(min_nodes: int, *, run_has_commits: bool) -> bool:
    """Return whether a node must wait for others before it trains. It needn't once the run has merged anything."""
    return min_nodes > 1 and not run_has_commits


async def wait_for_nodes(
    run_view: RunView,
    heartbeats: Heartbeats,
    count: int,
    earlier: frozenset[str] | None = None,
    patience: float = math.inf,
    is_needless: Callable[[], bool] = bool,
) -> None:
    """Wait until ``count`` nodes are present, while sending heartbeats and reporting the wait now and then.

    A node is present if it trains, waits or pauses. Nodes that have come and left again meanwhile count too, because a
    node may train for less time than passes between two listings.

    A node that was refused since this one started is named in the reports, and counts after ``REFUSED_WAIT_SECONDS``.

    Args:
        count: The number of nodes to wait for, this one included.
        earlier: The incarnations (random ids of sessions) of a previous training. If given, all other incarnations
            count, except syncers. This node then stays in the state "joining", so that nodes that still train don't
            wait for it.
        patience: The longest wait, in seconds.
        is_needless: Polled during the wait, which ends when it returns True. The default never does.
    """
    host = run_view.host
    known_before = run_view.nodes.known.heartbeats
    state: NodeState = "w" if earlier is None else "j"
    await heartbeats.send(state)
    started_at = host.clock.now()
    report_at = started_at
    send_at = host.clock.now() + host.timeouts.heartbeat_interval
    url = re.sub(r"/stage-\d+-[0-9a-f]{8}(?=\?|$)", "", host.mailbox.url)  # a script finds that folder itself
    accepted = set[str]()
    refused_at = dict[HeartbeatKey, float]()
    while True:
        # Count the nodes that are present.
        await heartbeats.list_nodes()
        now = host.clock.now()
        nodes = run_view.nodes.live_trainers()
        departed = run_view.nodes.nodes_that_left_since(known_before)
        if earlier is not None:
            known = run_view.nodes.known.heartbeats
            departed = set()
            nodes = [node for node, key in known.items() if key.incarnation not in earlier and key.state != "s"]
        if len({*nodes, *departed}) >= count or is_needless():
            return
        if now - started_at >= patience:
            host.emit(NodeWaiting(f"starting with fewer machines, although min_nodes is {count}. More can join later"))
            return

        # Wait only a short while for nodes that were refused.
        accepted.update(nodes)
        refused = _find_refused(run_view, accepted)
        if any(key not in refused_at for key in refused):
            report_at = now
        refused_at = {key: refused_at.get(key, now) for key in refused}
        overdue = [key for key in refused if now - refused_at[key] >= REFUSED_WAIT_SECONDS]
        given_up = [key.node for key in overdue if key not in heartbeats.first_listing]
        if len({*nodes, *departed, *given_up}) >= count:
            names = join_names(given_up)
            host.emit(NodeWaiting(f"starting without {names}, although min_nodes is {count}. More can join later"))
            return

        if now >= report_at:
            missing = count_of(count - len(nodes), "more machine")
            here = join_names(nodes)
            host.emit(
                NodeWaiting(
                    f"waiting for {missing}, because min_nodes is {count}; here: {here}. Start the same script on "
                    f"another machine with the mailbox {strip_stage(url)}{_describe_refused(refused)}"
                )
            )
            report_at = now + REPORTS.pause(now - started_at)
        if now >= send_at:
            await heartbeats.send(state)
            send_at = now + host.timeouts.heartbeat_interval
        # The last node starts at once. The later this one follows, the more steps that one makes without a merge.
        await host.clock.sleep(PAUSED.pause(now - started_at, host.timeouts.heartbeat_interval / 20))


def _find_refused(run_view: RunView, accepted: Collection[str]) -> list[HeartbeatKey]:
    """Return the last heartbeats of the nodes that were probably refused when they tried to join.

    These nodes have left without a training step, and aren't among the ``accepted`` ones.
    """
    heartbeats = run_view.nodes.known.heartbeats.values()
    return [key for key in heartbeats if key.state == "x" and not key.step and key.node not in accepted]


def _describe_refused(refused: Collection[HeartbeatKey]) -> str:
    """Return the end of the waiting message, which names the refused nodes; empty if there are none."""
    names = join_names([key.node for key in refused])
    return f". Came and left without a step, probably refused: {names}. The output there says why" if refused else ""
