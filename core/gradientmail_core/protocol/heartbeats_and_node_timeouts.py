"""Which nodes are up, and which of them make progress, as seen from their heartbeats.

A heartbeat is an object whose key contains the node, the heartbeat's number, the node's state and its step. One listing
therefore shows all nodes.

* A node is *down* if it left (state ``x``), or if nothing new was seen of it for the lease timeout. That time is
  measured on the observer's own clock, from when it first saw the node's latest heartbeat, snapshot or commit. Clocks
  of different machines are never compared.
* A node *makes progress* if its step, state or process changed within the progress timeout. A quorum doesn't wait for a
  node that is up but stuck in training.

A listing may miss objects. A heartbeat that is missing from a listing therefore means nothing: the last one still
counts until it is too old.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from operator import attrgetter
from typing import Annotated, Literal

from gradientmail_core.protocol.forged_numbers import MAX_HEARTBEAT_GAP
from gradientmail_core.protocol.keys import HeartbeatKey, NodeState
from gradientmail_core.protocol.strict_json import Rejected, canonical_json, decode, matching

LEARNING_STATES: frozenset[NodeState] = frozenset({"t", "w", "l", "v"})
TRAINING_STATES: frozenset[NodeState] = frozenset({"t", "l"})
PAUSED_STATES: frozenset[NodeState] = frozenset({"e", "p"})
AGGREGATING_STATES: frozenset[NodeState] = frozenset({"t", "w", "e", "s"})
MAX_JOINING_LEASES = 10
MAX_SILENT_LEASES = 2
LEASE_TIMEOUT = 120.0
"""The default in seconds. It outlasts a short outage of the store."""
PROGRESS_TIMEOUT = 300.0
"""The default in seconds. It outlasts an evaluation or a checkpoint."""
MAX_HEARTBEAT_BYTES = 1024
ROUNDING_SECONDS = 1e-3
"""More than the rounding error of adding clock readings, and much less than any timeout."""

_BY_NUMBER = attrgetter("number")


@dataclass(frozen=True, slots=True)
class Timeouts:
    """The times after which other nodes stop waiting for a node.

    Attributes:
        lease: Seconds without a sign of life after which the node counts as down.
        progress: Seconds without a new step or state after which the node counts as stuck.
    """

    lease: float = LEASE_TIMEOUT
    progress: float = PROGRESS_TIMEOUT

    @property
    def heartbeat_interval(self) -> float:
        """Seconds between heartbeats, and between listings of them. Both together stay at a third of ``lease``."""
        return self.lease / 6


@dataclass(frozen=True, slots=True)
class Presence:
    """A node's latest heartbeat, and when the observing node last saw it alive and making progress.

    Attributes:
        seen_at: When the observer last saw a new heartbeat, snapshot or commit of the node, on its own clock.
        progressed_at: When it last saw a new step, state, process or snapshot of the node.
    """

    heartbeat: HeartbeatKey
    seen_at: float
    progressed_at: float


@dataclass(frozen=True, slots=True)
class KnownNodes:
    """The latest heartbeat of every node seen so far, and the times of its last sign of life and its last progress.

    The keys are the nodes' names, and ``heartbeats`` is sorted by them.

    This is one mapping for each field of :class:`Presence`, because a listing updates a thousand nodes at once.
    """

    heartbeats: Mapping[str, HeartbeatKey] = field(default_factory=dict)
    seen_at: Mapping[str, float] = field(default_factory=dict)
    progressed_at: Mapping[str, float] = field(default_factory=dict)

    def get(self, node: str) -> Presence | None:
        """Return a node's latest heartbeat and the times when it was last seen; None if it was never seen."""
        heartbeat = self.heartbeats.get(node)
        return None if heartbeat is None else Presence(heartbeat, self.seen_at[node], self.progressed_at[node])

    @property
    def nodes(self) -> dict[str, Presence]:
        """A new dictionary with the :class:`Presence` of every node seen so far, in name order."""
        return {
            node: Presence(heartbeat, self.seen_at[node], self.progressed_at[node])
            for node, heartbeat in self.heartbeats.items()
        }


@dataclass(frozen=True, slots=True)
class _Framework:
    framework: Annotated[str, matching("[a-z0-9_.-]{1,40}")]


@dataclass(frozen=True, slots=True)
class _DataUnit:
    unit: Literal["samples", "tokens"]


def encode_heartbeat(framework: str, unit: str = "") -> bytes:
    """Return the JSON body of a heartbeat, without empty fields. It is shown to people; nodes read only the key.

    Args:
        framework: The framework that the node trains with.
        unit: The unit in which the node counts its data: ``"samples"`` or ``"tokens"``.
    """
    return canonical_json({name: text for name, text in {"framework": framework, "unit": unit}.items() if text})


def parse_framework(body: bytes) -> str:
    """Return the name of the training framework in a heartbeat's body; empty if it is missing or invalid."""
    stored = decode(body, _Framework, MAX_HEARTBEAT_BYTES)
    return "" if isinstance(stored, Rejected) else stored.framework


def parse_data_unit(body: bytes) -> str:
    """Return the unit of the data (samples or tokens) in a heartbeat's body; empty if it is missing or invalid."""
    stored = decode(body, _DataUnit, MAX_HEARTBEAT_BYTES)
    return "" if isinstance(stored, Rejected) else stored.unit


# -- updates -------------------------------------------------------------------------------------------------


def observe_heartbeats(known: KnownNodes, listed: Iterable[HeartbeatKey], now: float, timeouts: Timeouts) -> KnownNodes:
    """Return the known nodes, updated with the heartbeats that a listing of the mailbox shows at time ``now``.

    A node with a new heartbeat counts as seen now. It has also made progress if its state, step or process has changed.
    Without any new heartbeat, the result is ``known`` itself.
    """
    news: dict[str, HeartbeatKey] = {}
    progressed: list[str] = []
    for node, heartbeat in _newest_heartbeats(known, tuple(listed), now, timeouts).items():
        previous = known.heartbeats.get(node)
        if not _is_newer(known, previous, heartbeat, now, timeouts):
            continue
        news[node] = heartbeat
        if (
            previous is None
            or previous.state != heartbeat.state
            or previous.step != heartbeat.step
            or previous.incarnation != heartbeat.incarnation
        ):
            progressed.append(node)
    if not news:
        return known

    heartbeats = {**known.heartbeats, **news}
    has_new_nodes = len(heartbeats) != len(known.heartbeats)
    return KnownNodes(
        dict(sorted(heartbeats.items())) if has_new_nodes else heartbeats,
        {**known.seen_at, **dict.fromkeys(news, now)},
        {**known.progressed_at, **dict.fromkeys(progressed, now)},
    )


def _newest_heartbeats(
    known: KnownNodes, listed: Sequence[HeartbeatKey], now: float, timeouts: Timeouts
) -> dict[str, HeartbeatKey]:
    """Return each node's listed heartbeat with the highest number, leaving out old and implausible ones."""
    latest = known.heartbeats
    changed = [heartbeat for heartbeat in listed if latest.get(heartbeat.node) is not heartbeat]
    # A restarted process may count from 0 again, so all heartbeats of its node have to be compared.
    restarted = {
        heartbeat.node
        for heartbeat in changed
        if heartbeat.node not in latest or heartbeat.incarnation != latest[heartbeat.node].incarnation
    }
    candidates = [
        heartbeat
        for heartbeat in changed
        if heartbeat.node not in restarted
        and latest[heartbeat.node].number < heartbeat.number <= latest[heartbeat.node].number + MAX_HEARTBEAT_GAP
    ]
    for node in restarted:
        heartbeats = drop_implausible_heartbeats(
            [heartbeat for heartbeat in listed if heartbeat.node == node], latest.get(node)
        )
        candidates += [
            heartbeat for heartbeat in heartbeats if not _contradicts_running_process(known, heartbeat, now, timeouts)
        ]
    candidates.reverse()  # of equal numbers, the first listed one wins
    return {heartbeat.node: heartbeat for heartbeat in sorted(candidates, key=_BY_NUMBER)}


def drop_implausible_heartbeats(
    heartbeats: Sequence[HeartbeatKey], last_known: HeartbeatKey | None
) -> list[HeartbeatKey]:
    """Return one node's heartbeats without those whose number is implausibly high.

    A number may be at most :data:`MAX_HEARTBEAT_GAP` above that of ``last_known``. If that is None, the lowest number
    in ``heartbeats`` takes its place.
    """
    numbers = [heartbeat.number for heartbeat in heartbeats]
    last_number = min(numbers, default=0) if last_known is None else last_known.number
    return [heartbeat for heartbeat in heartbeats if heartbeat.number <= last_number + MAX_HEARTBEAT_GAP]


def _contradicts_running_process(known: KnownNodes, heartbeat: HeartbeatKey, now: float, timeouts: Timeouts) -> bool:
    """Return True if a heartbeat says that a node left, but another process of the node is up."""
    presence = known.get(heartbeat.node)
    return (
        heartbeat.state == "x"
        and presence is not None
        and presence.heartbeat.incarnation != heartbeat.incarnation
        and is_alive(presence, now, timeouts)
    )


def _is_newer(
    known: KnownNodes, previous: HeartbeatKey | None, heartbeat: HeartbeatKey, now: float, timeouts: Timeouts
) -> bool:
    """Return whether ``heartbeat`` replaces ``previous`` as the latest one of its node.

    It does if it is the node's first, has a higher number, or comes from a new process after the node was down.
    """
    if previous is None or heartbeat.number > previous.number:
        return True
    # After a node was down, its old heartbeats may have been deleted, and its new process starts from 0.
    was_down = previous.state == "x" or now - known.seen_at[previous.node] >= timeouts.lease
    return heartbeat.incarnation != previous.incarnation and was_down


def mark_progress(known: KnownNodes, nodes: Iterable[str], now: float) -> KnownNodes:
    """Return the known nodes, with ``nodes`` marked as alive and making progress at time ``now``.

    Call this when they have published something that they trained. Nodes without a known heartbeat are ignored.
    """
    times = dict.fromkeys([node for node in nodes if node in known.heartbeats], now)
    if not times:
        return known
    return KnownNodes(known.heartbeats, {**known.seen_at, **times}, {**known.progressed_at, **times})


def mark_alive(known: KnownNodes, nodes: Iterable[str], now: float) -> KnownNodes:
    """Return the known nodes, with ``nodes`` marked as alive at time ``now``, but not as making progress.

    Call this when they have committed a round, which doesn't show that they train. Nodes without a known heartbeat are
    ignored.
    """
    times = dict.fromkeys([node for node in nodes if node in known.heartbeats], now)
    return KnownNodes(known.heartbeats, {**known.seen_at, **times}, known.progressed_at) if times else known


# -- questions -----------------------------------------------------------------------------------------------


def is_alive(presence: Presence, now: float, timeouts: Timeouts) -> bool:
    """Return True if the node is up: it has not left, and there was news of it within the lease timeout."""
    return presence.heartbeat.state != "x" and now - presence.seen_at < timeouts.lease


def absent_nodes(known: KnownNodes, now: float, timeouts: Timeouts) -> set[str]:
    """Return the names of the nodes that have left, or have shown no sign of life for the lease timeout."""
    departed = {node for node, heartbeat in known.heartbeats.items() if heartbeat.state == "x"}
    return departed | _older_than(known.seen_at, now, timeouts.lease)


def live_learners(known: KnownNodes, now: float, timeouts: Timeouts) -> tuple[str, ...]:
    """Return the sorted names of the nodes whose updates a round waits for.

    These nodes are up, and either wait for other nodes, or train and have made progress within the progress timeout.
    """
    silent = _older_than(known.seen_at, now, timeouts.lease)
    stuck = _older_than(known.progressed_at, now, timeouts.progress)
    return tuple(
        node
        for node, heartbeat in known.heartbeats.items()
        if heartbeat.state in LEARNING_STATES
        and node not in silent
        and (node not in stuck or heartbeat.state not in TRAINING_STATES)
    )


@dataclass(frozen=True, slots=True)
class LiveLearners:
    """A cached result of :func:`live_learners`: the nodes whose updates a round waits for.

    Attributes:
        learners: The names of these nodes, sorted.
        members: The same names as a set.
        heartbeats: The heartbeats from which the result was computed.
        valid_until: The earliest time at which one of these nodes could time out.
    """

    learners: tuple[str, ...]
    members: frozenset[str]
    heartbeats: Mapping[str, HeartbeatKey]
    valid_until: float

    def is_current(self, known: KnownNodes, now: float) -> bool:
        """Return whether the cached learners are still valid: there is no new heartbeat, and no timeout has passed."""
        return self.heartbeats is known.heartbeats and now < self.valid_until


def collect_live_learners(known: KnownNodes, now: float, timeouts: Timeouts) -> LiveLearners:
    """Return the nodes whose updates a round waits for, with the time until which the result may be cached."""
    learners = live_learners(known, now, timeouts)
    silent_at = min((known.seen_at[node] for node in learners), default=now) + timeouts.lease
    stuck_at = min((known.progressed_at[node] for node in learners), default=now) + timeouts.progress
    return LiveLearners(learners, frozenset(learners), known.heartbeats, min(silent_at, stuck_at) - ROUNDING_SECONDS)


def live_aggregators(known: KnownNodes, now: float, timeouts: Timeouts) -> tuple[str, ...]:
    """Return the sorted names of the nodes that are up and may merge rounds.

    If a syncer (a node that only merges) is up, only syncers are returned.
    """
    silent = _older_than(known.seen_at, now, timeouts.lease)
    candidates = [
        node
        for node, heartbeat in known.heartbeats.items()
        if heartbeat.state in AGGREGATING_STATES and node not in silent
    ]
    syncers = [node for node in candidates if known.heartbeats[node].state == "s"]
    return tuple(syncers or candidates)


def is_any_joining(known: KnownNodes, now: float, timeouts: Timeouts) -> bool:
    """Return True while a node may be downloading committed parameters, so that they must not be deleted.

    A joining node counts for at most :data:`MAX_JOINING_LEASES` lease timeouts in all, and for
    :data:`MAX_SILENT_LEASES` after its last heartbeat: deleting can wait, and a listing may miss a heartbeat.
    """
    longest = MAX_JOINING_LEASES * timeouts.lease
    longest_silence = MAX_SILENT_LEASES * timeouts.lease
    return any(
        heartbeat.state == "j"
        and now - known.progressed_at[node] < longest
        and now - known.seen_at[node] < longest_silence
        for node, heartbeat in known.heartbeats.items()
    )


def _older_than(times: Mapping[str, float], now: float, seconds: float) -> set[str]:
    """Return the nodes whose time is at least ``seconds`` ago."""
    if not times or now - min(times.values()) < seconds:
        return set()
    return {node for node, time in times.items() if not now - time < seconds}
