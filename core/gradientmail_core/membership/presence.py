"""Heartbeats: how a node shows that it is up, and how it sees the others.

A heartbeat is an object whose key holds everything: the node, a growing number, its state and its step. Heartbeat n-1
stays until n+1 exists. If the store lists new objects late, it stays longer, so a running node never seems to be gone.
"""

from collections.abc import Callable, Iterable

from gradientmail_core.errors import RunMismatch
from gradientmail_core.mailbox.base import list_all
from gradientmail_core.membership.roles import Role, heartbeat_state_for
from gradientmail_core.membership.run_view import RunView
from gradientmail_core.protocol.forged_numbers import MAX_HEARTBEAT_GAP
from gradientmail_core.protocol.heartbeats_and_node_timeouts import drop_implausible_heartbeats, encode_heartbeat
from gradientmail_core.protocol.keys import HEARTBEATS, HeartbeatKey, LiveKey, NodeState, parse_live_key

HEARTBEATS_KEPT = 2  # a listing that misses the newest one still shows the node
MAX_HEARTBEATS_KEPT = 64  # twenty minutes: no store lists an object later
MAX_LATE_HEARTBEATS = 3  # the number that may land late, or be missed by listings, on a store that works


class Heartbeats:
    """Writes the heartbeats that show that this node is up, and lists those of all nodes into ``run_view``.

    Each node has one, and uses it on the engine thread.

    Args:
        get_local_step: Returns the node's number of optimizer steps, which each heartbeat contains.
        prefix: The prefix of the mailbox that a listing covers. The heartbeats must be below it.
        role: Decides how the node's state is written. The attribute may be changed at any time.
    """

    def __init__(
        self,
        run_view: RunView,
        get_local_step: Callable[[], int],
        *,
        prefix: str = HEARTBEATS,
        role: Role = "both",
    ) -> None:
        self._run_view = run_view
        self._get_local_step = get_local_step
        self._prefix = prefix
        self._number = 0
        self._written: list[HeartbeatKey] = []
        self._other_incarnations: set[str] = set()
        self.first_listing = frozenset[HeartbeatKey]()
        """The heartbeats that were there before this process."""
        self._keep_count = HEARTBEATS_KEPT
        self._missed_listings = 0
        self.are_missing = False
        """Whether the last listing lacked a heartbeat that this node has written a while ago."""
        self.role = role
        self.state: NodeState = "j"

    @property
    def newest(self) -> HeartbeatKey:
        """The key of the last heartbeat that this node has written."""
        return self._written[-1]

    def continue_from(self, keys: Iterable[HeartbeatKey]) -> None:
        """Continue the numbering of the heartbeats that an earlier process of this node has left.

        Args:
            keys: The heartbeats of all nodes at the start. They are kept as :attr:`first_listing`.
        """
        self.first_listing = frozenset(keys)
        own_keys = drop_implausible_heartbeats(
            [key for key in self.first_listing if key.node == self._run_view.host.node], None
        )
        self._written = sorted(own_keys, key=lambda key: key.number)
        self._number = self._written[-1].number + 1 if self._written else 0

    async def send(self, state: NodeState | None = None) -> None:
        """Write a heartbeat to the mailbox, and delete this node's oldest ones.

        Args:
            state: The node's new state, such as ``"t"`` for training. None keeps the current state.
        """
        host = self._run_view.host
        self.state = heartbeat_state_for(self.role, state or self.state)
        number = self._number
        self._number = self._number + 1
        key = HeartbeatKey(host.node, number, self.state, self._get_local_step(), host.incarnation)
        started_at = host.clock.now()
        unit = self._run_view.data_unit if host.splits_work else ""
        await host.mailbox.put(key.path, encode_heartbeat(host.framework, unit))
        host.uploader.record_latency(host.clock.now() - started_at)
        self._run_view.nodes.add_own_heartbeat(key)
        await self._add_written([key])

    async def keep_sending(self) -> None:
        """Send a heartbeat in each interval, forever. Skip it if an upload has just shown that the node is up."""
        host = self._run_view.host
        while True:
            await host.clock.sleep(host.add_jitter(host.timeouts.heartbeat_interval))
            published_at = self._run_view.published_at
            if published_at == 0 or host.clock.now() - published_at >= host.timeouts.heartbeat_interval:
                await self.send()

    async def list_nodes(self) -> None:
        """List the heartbeats and other objects below ``prefix``, and update the run view with them.

        Sends a heartbeat too, if an earlier process of this node has left some with higher numbers.

        Raises:
            RunMismatch: Another process runs under this node's name.
        """
        keys: list[LiveKey] = []
        for entry in await list_all(self._run_view.host.mailbox, self._prefix):
            key = parse_live_key(entry.key)
            if key is None:
                self._run_view.report_ignored(entry.key, "no key of this protocol")
            else:
                keys.append(key)
        must_get_ahead = self._check_other_incarnations(keys)
        self._update_keep_count(keys)
        self._run_view.update_from_listing(keys)
        if must_get_ahead:
            await self.send()

    def _check_other_incarnations(self, keys: Iterable[LiveKey]) -> bool:
        """Look for heartbeats that another process wrote under this node's name, and skip past their numbers.

        That process may be gone: its last write can land late, and a listing that lags shows its heartbeats one by one.
        Only a process that overtakes this node's numbers a second time is known to be running.

        Returns:
            Whether there are such heartbeats. This node must then send a new one to get ahead of them.

        Raises:
            RunMismatch: The other process is running. Usually the older of the two processes raises this.
        """
        host = self._run_view.host
        ahead = [
            key
            for key in keys
            if isinstance(key, HeartbeatKey)
            and key.node == host.node
            and self._number <= key.number <= self._number + MAX_HEARTBEAT_GAP
        ]
        running = {key.incarnation for key in ahead if key.state != "x"} - {host.incarnation}
        if running & self._other_incarnations:
            raise RunMismatch(
                f"Another process runs as node {host.node!r} in this run.", "Give each process a name of its own."
            )
        self._other_incarnations |= running
        for key in ahead:
            self._run_view.report_ignored(key.path, "another process wrote it in the name of this node")
            self._number = max(self._number, key.number + MAX_LATE_HEARTBEATS)
        return bool(ahead)

    def _update_keep_count(self, keys: Iterable[LiveKey]) -> None:
        """Decide from the ``keys`` of a listing how many own heartbeats to keep, and set :attr:`are_missing`.

        Each heartbeat stays until a newer one is listed, which takes long on some stores.
        """
        listed = {*self._written}.intersection(keys)
        self.are_missing = bool(self._written) and self._written[0] not in listed
        if listed:
            newest_listed = max(key.number for key in listed)
            self._missed_listings = 0
            keep_count = self.newest.number - newest_listed + HEARTBEATS_KEPT
        else:
            self._missed_listings += 1
            is_late = self._missed_listings >= MAX_LATE_HEARTBEATS  # any single listing may miss some objects
            keep_count = len(self._written) + 1 if is_late else self._keep_count
        self._keep_count = min(max(keep_count, HEARTBEATS_KEPT), MAX_HEARTBEATS_KEPT)

    async def delete_late_heartbeats(self) -> None:
        """Delete this node's old heartbeats that reached the store after their successors.

        A write that failed or was cancelled may still have landed. It counts as written once a listing shows it.
        """
        host = self._run_view.host
        oldest_kept = self._written[0].number if self._written else 0
        own_keys = [key for key in self._run_view.nodes.listed_heartbeats if key.node == host.node]
        await self._add_written(
            key for key in own_keys if key.incarnation == host.incarnation and oldest_kept <= key.number < self._number
        )
        for key in own_keys:
            # If a listing missed the last heartbeat of an earlier process, this one has used its number again.
            is_duplicate = key.number == oldest_kept < self._number - 1 and key not in self._written
            if key.number < oldest_kept or is_duplicate:
                await host.mailbox.delete(key.path)

    async def delete_expired_leases(self) -> None:
        """Delete the heartbeats of nodes that left or have been silent for long."""
        for key in self._run_view.nodes.find_expired_heartbeats():
            await self._run_view.host.mailbox.delete(key.path)

    async def _add_written(self, keys: Iterable[HeartbeatKey]) -> None:
        """Record these heartbeats as written by this node, and delete its oldest ones beyond the number to keep."""
        self._written = sorted({*self._written, *keys}, key=lambda key: key.number)
        while len(self._written) > self._keep_count:
            await self._run_view.host.mailbox.delete(self._written.pop(0).path)
