"""A node's view of its run: the other nodes, and the objects that the mailbox has for each round.

All tasks of a node share one view. A listing only adds news and never takes a fact back.
"""

import asyncio
import contextlib
import math
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence

from gradientmail_core.events import ObjectIgnored
from gradientmail_core.membership.learner_interface import Leaving
from gradientmail_core.membership.membership import Membership
from gradientmail_core.membership.run import Host
from gradientmail_core.membership.token_accounting import MAX_REMEMBERED, NodeTotals
from gradientmail_core.protocol.keys import (
    ClaimKey,
    CommitHintKey,
    HeartbeatKey,
    LiveKey,
    MissingPayloadKey,
    SnapshotKey,
    WantedCopyKey,
)
from gradientmail_core.protocol.step_sets import StepSet
from gradientmail_core.utils.clock import Clock, DeadlineExceeded


class Waker:
    """Lets an asyncio task sleep until a timeout, or until another task wakes it early."""

    def __init__(self) -> None:
        self._event = asyncio.Event()

    def wake(self) -> None:
        """End the current wait, or the next one if none is in progress."""
        self._event.set()

    async def wait(self, clock: Clock, seconds: float) -> None:
        """Sleep until :meth:`wake` is called, for at most ``seconds``. Return at once if a wake-up is pending."""
        if not self._event.is_set():
            with contextlib.suppress(DeadlineExceeded):
                await clock.within(seconds, self._event.wait())
        self._event.clear()


class RunView:
    """A node's current knowledge of its run: the other nodes, the open merge rounds, and their objects.

    Each node has one view, which all its tasks on the engine thread share and update. The view itself makes no
    requests. Rounds, snapshots, claims and hints belong to DiLoCo; gossip uses only the rest.
    """

    def __init__(self, host: Host, *, can_aggregate: bool = True) -> None:
        self.host = host
        self.nodes = Membership(host)

        # This node itself.
        self.can_aggregate = can_aggregate
        self.leaving: Leaving | None = None
        self.resting_since: float | None = None
        """Since when a shared job has had no step for this node."""
        self.job_steps: StepSet | None = None
        """The steps of a shared job that the run has to merge."""
        self.resting_nodes: dict[str, StepSet] = {}
        """The nodes that a shared job doesn't need now, with their steps. All but one of these are trained."""
        self.unused_nodes = frozenset[str]()
        """Those of them that have rested from their start."""
        self.slowest_speed = math.inf
        """The bytes per second of the slowest connection of a job's other training nodes, if one has proved slow."""
        self.others_transfer_seconds = 0.0
        """The longest time that one of these nodes takes to download a merge and to upload its next update."""
        self.resting_transfer_seconds = 0.0
        """The longest such time among the resting nodes, while only one node trains; otherwise 0."""
        self.find_transfer_seconds: Callable[[], float] = lambda: 0.0
        """Returns that time for this node."""
        self.data_unit = ""
        """The unit of a step's data on this node, ``samples`` or ``tokens``; empty if only the script knows."""
        self.pulse_seconds = host.timeouts.heartbeat_interval
        """The seconds between two heartbeats."""
        self.list_evaluations: Callable[[int, int], Sequence[int]] = lambda after, until: ()
        """Returns the steps of a shared job, between two given ones, at which the model is evaluated."""
        self.get_global_step: Callable[[], int] = lambda: 0
        self.has_unpublished_steps: Callable[[int], bool] = lambda fragment: False
        self.last_step: int | None = None
        """The step at which training ends, if the trainer has said so."""
        self.published_at = 0.0
        """When this node last published something that others take as a sign of life, as far as it knows."""
        self._acknowledged_at = 0.0
        self.sought_nodes_at = -math.inf
        """When a round last began to list the nodes for all fragments."""
        self.overdue_fragments: set[int] = set()
        """Fragments for which this node's snapshot has waited too long to be merged."""
        self.rollbacks = 0
        """How often this node's model was set back because of its values."""

        # Fragments, as their newest commits describe them.
        self.wakers: dict[int, Waker] = {}
        self.open_rounds: dict[int, int] = {}
        """For each fragment, the round after its newest commit."""
        self.aggregators: dict[int, str] = {}
        """For each fragment, the node that aggregates its open round."""
        self.newest_step = 0
        """The furthest step of the run that any loaded commit names."""
        self.node_totals = NodeTotals()

        # Objects in the mailbox, by round or by fragment.
        self.snapshot_nodes: defaultdict[int, set[str]] = defaultdict(set)
        """For each round, the nodes that have published a snapshot."""
        self.claims: defaultdict[int, set[int]] = defaultdict(set)
        """For each round, the numbers of the claims to aggregate it."""
        self.missing_payload_rounds: set[int] = set()
        """Rounds with a payload that a node could not find."""
        self.wanted_copies: set[int] = set()
        """Fragments of which a joining node wants a new full copy."""
        self.on_wanted_copy: dict[int, Callable[[], None]] = {}
        self.hinted_rounds: dict[int, int] = {}
        """For each fragment, the newest round that a hint names as committed."""
        self.hint_keys: list[CommitHintKey] = []
        self._ignored_keys: set[str] = set()

    # -- news ----------------------------------------------------------------------------------------------

    def update_from_listing(self, keys: Iterable[LiveKey]) -> None:
        """Update the view from one listing of the objects below ``live/``, and wake the task of every fragment.

        The listing contains heartbeats, snapshots, claims, hints at commits, and requests of other nodes.
        """
        for round in self.snapshot_nodes.keys() | self.claims.keys():
            if self.open_rounds and not self.is_open(round):
                self.forget_round(round)
        self.hint_keys = []
        self.missing_payload_rounds = set()
        self.wanted_copies = set()

        heartbeats: list[HeartbeatKey] = []
        snapshots: defaultdict[int, set[str]] = defaultdict(set)
        for key in keys:
            match key:
                case HeartbeatKey():
                    heartbeats.append(key)
                case SnapshotKey():
                    snapshots[key.round].add(key.node)
                case CommitHintKey():
                    self.hint_keys.append(key)
                    self.hinted_rounds[key.fragment] = max(self.hinted_rounds.get(key.fragment, 0), key.round)
                case MissingPayloadKey():
                    self.missing_payload_rounds.add(key.round)
                case WantedCopyKey():
                    self.wanted_copies.add(key.fragment)
                    if key.fragment in self.on_wanted_copy:
                        self.on_wanted_copy[key.fragment]()
                case ClaimKey():
                    self.claims[key.round].add(key.number)

        # A new snapshot for an open round shows that its node is up.
        publishers: set[str] = set()
        for round, nodes in snapshots.items():
            if self.is_open(round):
                publishers |= nodes - self.snapshot_nodes[round]
            self.snapshot_nodes[round] |= nodes
        self.nodes.add_listing(heartbeats, publishers)
        self.wake_all()

    def add_snapshots(self, round: int, nodes: Iterable[str]) -> None:
        """Record that these nodes have uploaded a usable snapshot (model update) for a round, and so are up.

        Each snapshot is a sign of life once, when it is first seen. If a dead aggregator's old snapshots counted again
        with every round that merges one, it would not be replaced. Refused snapshots are no sign of life: any process
        may have written them.
        """
        new_nodes = [node for node in nodes if node not in self.snapshot_nodes[round]]
        self.snapshot_nodes[round].update(new_nodes)
        self.nodes.mark_active(new_nodes)

    def update_published_at(self, is_sign_of_life: bool) -> None:
        """At the end of a round, set :attr:`published_at` to the last time that others saw this node take part.

        A recent ``published_at`` lets the node skip a heartbeat. But if its snapshot came late or was refused, the
        others did not see it, and a node that relied on that snapshot as its heartbeat would be declared dead.

        Args:
            is_sign_of_life: Whether the round merged this node's snapshot, or was committed by this node.
        """
        if is_sign_of_life:
            self._acknowledged_at = self.host.clock.now()
        self.published_at = self._acknowledged_at

    def report_ignored(self, key: str, reason: str) -> None:
        """Emit :class:`ObjectIgnored` for an invalid object in the mailbox, at most once for each key."""
        if key not in self._ignored_keys and len(self._ignored_keys) < MAX_REMEMBERED:
            self._ignored_keys.add(key)
            self.host.emit(ObjectIgnored(key[:200], reason))

    def wake_all(self) -> None:
        """Wake the background task of every model fragment, so that it checks its round again."""
        for waker in self.wakers.values():
            waker.wake()

    # -- rounds --------------------------------------------------------------------------------------------

    def is_open(self, round: int) -> bool:
        """Return True if the round is not committed yet, as far as this node knows."""
        fragments = len(self.open_rounds)
        return fragments > 0 and round >= self.open_rounds[round % fragments]

    def has_later_snapshot(self, round: int) -> bool:
        """Return True if a snapshot for a later round of the fragment was seen, so that this round must be over."""
        fragments = max(len(self.open_rounds), 1)
        return any(other > round and (other - round) % fragments == 0 for other in self.snapshot_nodes)

    def has_moved_on(self, fragment: int, round: int) -> bool:
        """Return whether another node has committed or claimed the round, according to the listed objects.

        The evidence is a hint at a commit, a claim to aggregate the round, or a snapshot for a later round.
        """
        return (
            self.hinted_rounds.get(fragment, 0) >= round
            or bool(self.claims.get(round))
            or self.has_later_snapshot(round)
        )

    def committed_rounds(self, fragment: int) -> list[int]:
        """Return the committed rounds of a fragment that still had snapshots or claims in a listing, sorted."""
        listed = self.snapshot_nodes.keys() | self.claims.keys()
        return sorted(
            round for round in listed if round % len(self.open_rounds) == fragment and not self.is_open(round)
        )

    def forget_round(self, round: int) -> None:
        """Remove the snapshots and claims of a committed round from this view. The mailbox isn't changed."""
        self.snapshot_nodes.pop(round, None)
        self.claims.pop(round, None)

    # -- nodes ---------------------------------------------------------------------------------------------

    @property
    def is_spare(self) -> bool:
        """Whether the shared job doesn't need this node now. It may rest for hours, so nothing is urgent for it."""
        return self.host.node in self.resting_nodes

    def set_stalled(self, *, silent: frozenset[str] | None = None, late: frozenset[str] | None = None) -> None:
        """Record which nodes of a shared job are stalled. Merge rounds stop waiting for them at once.

        Args:
            silent: All nodes whose heartbeats have stopped. None keeps the current set.
            late: All nodes whose training step takes far too long. None keeps the current set.
        """
        nodes = self.nodes
        stalled_before = nodes.silent | nodes.late
        newly_silent = (silent or nodes.silent) - nodes.silent
        if any(nodes.known.heartbeats[node].step for node in newly_silent):
            nodes.silenced_at = self.host.clock.now()
        if silent is not None:
            nodes.silent = silent
        if late is not None:
            nodes.late = late
        if (nodes.silent | nodes.late) - stalled_before:
            nodes.lost_at = self.host.clock.now()
            self.wake_all()

    def leaving_nodes(self) -> set[str]:
        """Return the nodes that are leaving or have left, this one included as soon as it knows."""
        others = self.nodes.leaving_nodes()
        return others | {self.host.node} if self.leaving else others
