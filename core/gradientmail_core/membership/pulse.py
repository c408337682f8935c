"""Notices within seconds that a node of a shared job has fallen silent, long before its lease expires.

For that, the nodes send and list heartbeats every few seconds, which is called their *pulse*. A silence is only a
suspicion: rounds stop waiting for the node, and others take over its work. If the suspicion is wrong, some work is done
twice, and the first result counts.
"""

import asyncio
from collections.abc import Callable, Coroutine, Mapping
from dataclasses import dataclass, field
from typing import Final

from gradientmail_core.events import NodeSilent
from gradientmail_core.mailbox.prices import Prices
from gradientmail_core.membership.presence import MAX_LATE_HEARTBEATS, Heartbeats
from gradientmail_core.membership.run_view import RunView
from gradientmail_core.protocol.heartbeats_and_node_timeouts import KnownNodes, Timeouts
from gradientmail_core.utils.units import SECONDS_PER_DAY

PULSE_SECONDS = 3.0
"""The usual time between two heartbeats. A crash is noticed after about ten seconds, for $0.29 a day on S3."""
PULSES_PER_LEASE = 40
"""The interval is at least the lease timeout divided by this. So a longer lease than the default slows the pulse."""
BUDGET_SHARE: Final = 0.02
"""With a small ``max_cost``, the pulse slows down until it costs this part of it, which the budget's reserve covers."""
SILENT_PULSES: Final = 2.5
"""The pulse intervals without news after which a node is silent.

One listing may come just before a heartbeat, and the next one may miss it. The third one counts.
"""
SILENT_LATENCIES: Final = 4
"""On a slow store, a single write can take this multiple of the usual latency."""
BREAK_MARGIN: Final = 1.5
"""A node that came back after a silence is from then on allowed this multiple of that silence."""


def choose_pulse_interval(timeouts: Timeouts, prices: Prices, budget: float | None) -> float | None:
    """Return the seconds between the frequent heartbeats (and listings) that reveal a crash in a shared job.

    Args:
        budget: The dollars that the node may spend in a day; None for no limit.

    Returns:
        The interval, or None if the budget doesn't even pay for the rate of regular heartbeats.
    """
    # Each pulse is a write and a listing, and both are priced as writes.
    affordable_interval = prices.cost(2 * SECONDS_PER_DAY, 0, 0) / (BUDGET_SHARE * budget) if budget else 0.0
    if affordable_interval > timeouts.heartbeat_interval:
        return None
    return min(max(PULSE_SECONDS, timeouts.lease / PULSES_PER_LEASE, affordable_interval), timeouts.heartbeat_interval)


@dataclass(frozen=True, slots=True)
class Silences:
    """Which processes have stopped sending heartbeats. The keys are pairs of node name and incarnation.

    Attributes:
        silent: When each silent process was last seen.
        allowed: For each process that came back after a silence, the seconds that it may be silent from now on.
    """

    silent: Mapping[tuple[str, str], float] = field(default_factory=dict)
    allowed: Mapping[tuple[str, str], float] = field(default_factory=dict)


def find_silences(before: Silences, known: KnownNodes, listed_at: float, seconds: float) -> Silences:
    """Return which processes are silent after a new listing of the heartbeats.

    A process that has come back after a silence is from then on allowed a longer one.

    Args:
        before: The result for the previous listing.
        known: Each node's last heartbeat, and when the node was last seen.
        listed_at: The time of the new listing.
        seconds: How long a node may usually go unseen before it counts as silent.
    """
    silent = {}
    allowed = dict(before.allowed)
    for node, heartbeat in known.heartbeats.items():
        process = (node, heartbeat.incarnation)
        seen_at = known.seen_at[node]
        if heartbeat.step and seen_at > before.silent.get(process, seen_at):  # a node that joins has no pulse yet
            allowed[process] = BREAK_MARGIN * (seen_at - before.silent[process])
        if heartbeat.state != "x" and listed_at - seen_at > max(seconds, allowed.get(process, 0.0)):
            silent[process] = seen_at
    return Silences(silent, allowed)


class Pulse:
    """Detects crashed nodes within seconds, by sending and listing heartbeats often.

    The node of a shared job creates and starts it when training begins. Its tasks run on the engine thread, and mark
    silent nodes in ``run_view``.

    Args:
        start_task: Starts a background task that ends with the node.
        budget: The dollars that the node may spend in a day; None for no limit.
    """

    def __init__(
        self,
        run_view: RunView,
        heartbeats: Heartbeats,
        start_task: Callable[[Coroutine[object, object, None]], "asyncio.Task[None]"],
        budget: float | None,
    ) -> None:
        self._run_view = run_view
        self._host = run_view.host
        self._heartbeats = heartbeats
        self._start_task = start_task
        self._sent_at = self._host.clock.now()
        self._interval = choose_pulse_interval(self._host.timeouts, self._host.prices, budget)

    def start(self) -> None:
        """Start the background tasks that send and list heartbeats until the node stops.

        Does nothing if the budget is too small. Then only an expired lease shows a crash.
        """
        if self._interval is None:
            return
        self._run_view.pulse_seconds = self._interval
        self._start_task(self._keep_sending())
        self._start_task(self._keep_listening())

    async def _keep_sending(self) -> None:
        """Start sending a heartbeat in each pulse interval, forever, with at most two requests at a time."""
        running: list[asyncio.Task[None]] = []
        while True:
            running = [task for task in running if not task.done()]
            if len(running) < MAX_LATE_HEARTBEATS - 1:  # a request that hangs mustn't silence the node
                running.append(self._start_task(self._send()))
            await self._host.clock.sleep(self._run_view.pulse_seconds)

    async def _send(self) -> None:
        """Send a heartbeat, and record when the store has accepted it."""
        await self._heartbeats.send()
        self._sent_at = self._host.clock.now()

    async def _keep_listening(self) -> None:
        """List the heartbeats in each pulse interval, forever, and mark and report the nodes that fall silent."""
        host = self._host
        nodes = self._run_view.nodes
        interval = self._run_view.pulse_seconds
        min_silence = max(SILENT_PULSES * interval, min(SILENT_PULSES * PULSE_SECONDS, host.timeouts.lease / 2))
        silences = Silences()
        trusted_at = host.clock.now()
        while True:
            started_at = host.clock.now()
            allowed_silence = min_silence + min(SILENT_LATENCIES * host.uploader.latency, min_silence)
            await host.clock.sleep(interval)
            if nodes.present_nodes() - {host.node}:
                await self._heartbeats.list_nodes()

            # If this node's requests were held up, the store may have failed for all nodes, or at least their writes.
            # The others may find out later that it is back, so no further node counts as silent until `trusted_at`.
            delay = host.clock.now() - min(started_at, self._sent_at) - interval
            if delay > interval:
                trusted_at = max(trusted_at, host.clock.now() + allowed_silence + min(delay, host.timeouts.lease / 2))
            updated = find_silences(silences, nodes.known, nodes.listed_at, allowed_silence)
            if host.clock.now() < trusted_at or self._heartbeats.are_missing:
                still_silent = {process: at for process, at in updated.silent.items() if process in silences.silent}
                updated = Silences(still_silent, updated.allowed)
            silences = updated

            # Tell the rounds and the user.
            silent_before = nodes.silent
            self._run_view.set_stalled(silent=frozenset(node for node, _ in silences.silent) - {host.node})
            for node in nodes.crashed_nodes():
                if node not in silent_before:
                    host.emit(NodeSilent(node))
