"""Tracks which nodes of a run are up and what they do, from the view of one node."""

import math
from collections.abc import Collection, Iterable, Mapping

from gradientmail_core.events import NodeAppeared, NodeGone
from gradientmail_core.membership.aggregator_election import rendezvous_order
from gradientmail_core.membership.roles import NON_AGGREGATING_STATES
from gradientmail_core.membership.run import Host, Run
from gradientmail_core.protocol.heartbeats_and_node_timeouts import (
    AGGREGATING_STATES,
    LEARNING_STATES,
    PAUSED_STATES,
    KnownNodes,
    LiveLearners,
    absent_nodes,
    collect_live_learners,
    is_alive,
    is_any_joining,
    live_aggregators,
    mark_alive,
    mark_progress,
    observe_heartbeats,
)
from gradientmail_core.protocol.keys import HeartbeatKey, NodeState

LEASE_RETENTION_TIMEOUTS = 10  # a node that restarts meanwhile finds its heartbeats, and knows of its crash


def _without(nodes: tuple[str, ...], excluded: Collection[str]) -> tuple[str, ...]:
    return tuple(node for node in nodes if node not in excluded) if excluded else nodes


class Membership:
    """Tracks which nodes are up, train, or may aggregate, from their heartbeats and other objects they publish.

    Each node has one, as ``run_view.nodes``. It makes no requests: the engine thread gives it the listings of the
    mailbox. A listing only adds news. A node whose heartbeats are missing from a listing counts as up until its lease
    expires, that is, until nothing was seen of it for the lease timeout.
    """

    def __init__(self, host: Host) -> None:
        self._host = host
        self.known = KnownNodes()
        self.listed_at = -math.inf
        """When this node last listed the heartbeats."""
        self.lost_at = -math.inf
        """When this node last noticed that another one has crashed."""
        self.listed_heartbeats: list[HeartbeatKey] = []
        self._first_listed: Collection[HeartbeatKey] = ()
        self.silent = frozenset[str]()
        """The nodes of a shared job whose frequent heartbeats have stopped."""
        self.late = frozenset[str]()
        """The nodes of a shared job whose training stands still."""
        self.silenced_at = -math.inf
        """When this node last noticed that a node that had trained has fallen silent."""
        self.holders = frozenset[str]()
        """The nodes that hold steps of a shared job. Only their heartbeats can show a new node that they are gone."""
        self._announced: set[str] = set()
        self._live_learners: LiveLearners | None = None
        self._leaving_cache: tuple[Mapping[str, HeartbeatKey], set[str]] | None = None

    # -- news ----------------------------------------------------------------------------------------------

    def add_listing(self, heartbeats: list[HeartbeatKey], publishers: Iterable[str]) -> None:
        """Update the known nodes from a listing of the mailbox, and emit events for nodes that came or went.

        Args:
            heartbeats: The listed heartbeats of all nodes.
            publishers: The nodes of which the listing showed a new snapshot (an uploaded model update).
        """
        if self.listed_at == -math.inf:
            self._first_listed = tuple(heartbeats)
        self.listed_at = self._host.clock.now()
        self.listed_heartbeats = heartbeats
        # An invited node that says it aggregates would stop the run: everybody would wait for it.
        heartbeats = [
            key for key in heartbeats if key.state not in AGGREGATING_STATES or self._host.can_commit(key.node)
        ]
        self.known = observe_heartbeats(self.known, heartbeats, self.listed_at, self._host.timeouts)
        self.mark_active(sorted(publishers))
        self._emit_changes()

    def add_own_heartbeat(self, key: HeartbeatKey) -> None:
        """Record a heartbeat that this node has just written, without waiting for a listing to show it."""
        self.known = observe_heartbeats(self.known, [key], self._host.clock.now(), self._host.timeouts)

    def mark_active(self, nodes: Iterable[str]) -> None:
        """Note that these nodes published something they trained: they are up, and training makes progress."""
        nodes = list(nodes)
        self.known = mark_progress(self.known, nodes, self._host.clock.now())
        self._invalidate_live_learners(nodes)

    def mark_alive(self, node: str) -> None:
        """Record that ``node`` is up, because it committed a round. That says nothing about its training."""
        self.known = mark_alive(self.known, [node], self._host.clock.now())
        self._invalidate_live_learners([node])

    def _invalidate_live_learners(self, nodes: Iterable[str]) -> None:
        """Drop the cached result of :meth:`live_learners` if it lacks any of ``nodes``."""
        if self._live_learners is not None and not self._live_learners.members.issuperset(nodes):
            self._live_learners = None

    def _emit_changes(self) -> None:
        """Emit an event for each other node that has appeared or gone since the last call.

        Sets :attr:`lost_at` if a node is gone without having said that it leaves.
        """
        absent = absent_nodes(self.known, self._host.clock.now(), self._host.timeouts)
        appeared = self.known.heartbeats.keys() - absent - self._announced - {self._host.node}
        gone = self._announced & absent
        self._announced = (self._announced | appeared) - gone
        for node in sorted(appeared | gone):
            has_left = self.known.heartbeats[node].state == "x"
            if node in gone and not has_left:
                self.lost_at = self._host.clock.now()
            self._host.emit(NodeAppeared(node) if node in appeared else NodeGone(node, left=has_left))

    # -- who is there --------------------------------------------------------------------------------------

    def live_learners(self) -> tuple[str, ...]:
        """Return the nodes that a merge round waits for, in name order.

        These nodes are up, train or wait, and are neither stuck, silent nor late.
        """
        now = self._host.clock.now()
        live = self._live_learners  # the training thread asks too
        if live is None or not live.is_current(self.known, now):
            live = self._live_learners = collect_live_learners(self.known, now, self._host.timeouts)
        return _without(live.learners, self.silent | self.late)

    def makes_progress(self, node: str) -> bool:
        """Return whether ``node`` trains or waits, and neither its lease nor its progress timeout has run out.

        Unlike in :meth:`live_learners`, a silent or late node counts.
        """
        return node in self.live_learners() or (self._live_learners is not None and node in self._live_learners.members)

    @property
    def is_alone(self) -> bool:
        """Whether merge rounds wait for no other node than this one."""
        return self.live_learners() in ((), (self._host.node,))

    @property
    def has_met_others(self) -> bool:
        """Whether this node knows of a heartbeat of any other node, however old."""
        return not self.known.heartbeats.keys() <= {self._host.node}

    def active_nodes(self) -> list[str]:
        """Return the nodes that train or wait, in name order, even if their training makes no progress."""
        return self._nodes_in(LEARNING_STATES)

    def waiting_nodes(self) -> list[str]:
        """Return the nodes that wait for others to join, or for their last steps of a job to be merged."""
        return self._nodes_in({"w"})

    def live_trainers(self) -> list[str]:
        """Return the nodes that train, wait or pause, in name order. A node pauses during validation, for example."""
        return self._nodes_in(LEARNING_STATES | PAUSED_STATES)

    def crashed_nodes(self) -> list[str]:
        """Return the nodes that have fallen silent while they trained, waited or paused, in name order."""
        states = LEARNING_STATES | PAUSED_STATES
        return sorted(node for node in self.silent if self.known.heartbeats[node].state in states)

    def present_nodes(self) -> set[str]:
        """Return the nodes that are up, also those that join or leave."""
        return self.known.heartbeats.keys() - absent_nodes(self.known, self._host.clock.now(), self._host.timeouts)

    def _nodes_in(self, states: Collection[NodeState]) -> list[str]:
        """Return the nodes that are up and whose last heartbeat has one of these states, in name order."""
        absent = absent_nodes(self.known, self._host.clock.now(), self._host.timeouts)
        return [
            node
            for node, heartbeat in self.known.heartbeats.items()
            if heartbeat.state in states and node not in absent
        ]

    def other_active_nodes(self) -> tuple[str, ...]:
        """Return the other nodes that train or wait, in name order, even if their training makes no progress."""
        return tuple(node for node in self.active_nodes() if node != self._host.node)

    def live_aggregators(self) -> tuple[str, ...]:
        """Return the responding nodes that may merge rounds, in name order.

        If any syncers (nodes that merge without training) are up, only these may.
        """
        return _without(live_aggregators(self.known, self._host.clock.now(), self._host.timeouts), self.silent)

    def aggregator_candidates(self, run: Run, fragment: int) -> tuple[str, ...]:
        """Return the nodes that may aggregate ``fragment``, the first choice first."""
        return rendezvous_order(run.id, 0 if run.has_single_aggregator else fragment, self.live_aggregators())

    def leaving_nodes(self) -> set[str]:
        """Return the nodes whose last heartbeat says that they are leaving or have left. Don't change the set."""
        if self._leaving_cache is None or self._leaving_cache[0] is not self.known.heartbeats:
            leaving = {node for node, heartbeat in self.known.heartbeats.items() if heartbeat.state in ("d", "x")}
            self._leaving_cache = self.known.heartbeats, leaving
        return self._leaving_cache[1]

    def finishing_nodes(self) -> set[str]:
        """Return the other nodes that are leaving, and wait for their last updates to be merged."""
        absent = absent_nodes(self.known, self._host.clock.now(), self._host.timeouts) | {self._host.node}
        return {
            node for node, heartbeat in self.known.heartbeats.items() if heartbeat.state == "d" and node not in absent
        }

    def nodes_that_left_since(self, heartbeats: Mapping[str, HeartbeatKey]) -> set[str]:
        """Return the other nodes that have trained and then left, or begun to leave, since an earlier moment.

        Args:
            heartbeats: The newest heartbeat of each node at that moment.
        """
        return {
            node
            for node in self.leaving_nodes() - {self._host.node}
            if heartbeats.get(node) != self.known.heartbeats[node] and self.known.heartbeats[node].step > 0
        }

    def has_joining_node(self) -> bool:
        """Return whether a joining node may be downloading parameters. Also True if the last listing is too old."""
        now = self._host.clock.now()
        timeouts = self._host.timeouts
        return now - self.listed_at > timeouts.lease / 2 or is_any_joining(self.known, now, timeouts)

    def count_joining_seconds(self) -> float:
        """Return for how long another node has been joining, as far as this one has seen; 0 if none is."""
        joining = {*self._nodes_in({"j"})} - {self._host.node}
        return max((self._host.clock.now() - self.known.progressed_at[node] for node in joining), default=0.0)

    def has_shown_life(self, node: str) -> bool:
        """Return whether ``node`` has sent a new heartbeat since this node first listed the heartbeats."""
        return node in self.known.heartbeats and self.known.heartbeats[node] not in self._first_listed

    def may_be_alive(self, node: str, unseen_since: float) -> bool:
        """Return whether ``node`` may still be up: it hasn't left, and its lease hasn't expired.

        Args:
            unseen_since: The time from which the lease is counted if the node was never seen.
        """
        presence = self.known.get(node)
        now = self._host.clock.now()
        if presence is None:
            return now - unseen_since < self._host.timeouts.lease
        return is_alive(presence, now, self._host.timeouts)

    def unavailable_reason(self, node: str, unseen_since: float) -> str | None:
        """Return why ``node`` can't be expected to merge a round, such as "it left"; None if it can.

        Args:
            unseen_since: The time from which the node's lease is counted if it was never seen.
        """
        presence = self.known.get(node)
        if presence is not None and presence.heartbeat.state == "x":
            return "it left"
        if presence is not None and presence.heartbeat.state in NON_AGGREGATING_STATES:
            return "it does not aggregate"
        return None if self.may_be_alive(node, unseen_since) and node not in self.silent else "no sign of life"

    def find_expired_heartbeats(self) -> list[HeartbeatKey]:
        """Return the listed heartbeats that may be deleted, because their nodes left or were silent for long.

        The heartbeats of this node, and of nodes that hold steps of a job, always stay.
        """
        now = self._host.clock.now()
        lease = self._host.timeouts.lease
        silent_seconds = {node: now - seen_at for node, seen_at in self.known.seen_at.items() if now - seen_at > lease}
        for node in (self._host.node, *self.holders):
            silent_seconds.pop(node, None)
        return [
            key
            for key in (self.listed_heartbeats if silent_seconds else ())
            if silent_seconds.get(key.node, 0.0) > LEASE_RETENTION_TIMEOUTS * lease
            or (key.node in silent_seconds and self.known.heartbeats[key.node].state == "x")
        ]
