"""Limits on the number of stored objects and requests while there are no faults.

The limits follow from the protocol, such as one heartbeat and one listing per heartbeat interval, with some slack for
takeovers and delayed writes. A leak exceeds them however large the slack is, because it grows with every round.
"""

from collections import Counter
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, field

from gradientmail_core.algorithms.diloco import DiLoCo
from gradientmail_core.protocol.keys import (
    ClaimKey,
    CommitHintKey,
    HeartbeatKey,
    LiveKey,
    SnapshotKey,
    parse_blob_round,
    parse_live_key,
)
from tests.simulator.store import Traffic

HEARTBEATS_KEPT = 2  # for each node
HINTS_KEPT = 2  # for each fragment
MAX_SECTIONS = 4  # payloads of one commit
OPEN_VERSIONS = 2  # a round's snapshots and claims may stay until this many later versions are committed
CLEANUP_SECONDS = 10.0  # the time that nodes get to delete an object
DELETION_RESUME_SECONDS = 26.0  # two lease timeouts, a listing and the deletions, after a joining node has disappeared
REQUESTS_PER_BURST = 60
REQUESTS_PER_ROUND = 8
EXTRA_REQUESTS_PER_BLOCKED_ROUND = 8
REQUESTS_PER_SECOND = 2


@dataclass(frozen=True, slots=True)
class StoreContents:
    """The keys in the store and the state of the run after some time without faults.

    Attributes:
        ages: The seconds since each key was written, but at most the time without faults.
        live_nodes: The names of the running nodes.
        process_count: The number of processes so far, including those that have ended.
        round_ages: The seconds since each round was committed, but at most the time without faults.
        protected_rounds: For each fragment, the number of rounds whose payloads had to be kept for joining nodes.
    """

    ages: Mapping[str, float]
    settings: DiLoCo
    live_nodes: Collection[str]
    process_count: int
    round_ages: Mapping[int, float]
    protected_rounds: Mapping[int, int] = field(default_factory=dict)


def find_excess_objects(contents: StoreContents) -> Iterator[str]:
    """Yield a message for each object that should have been deleted, and each type of object that exceeds its limit."""
    for key, age in contents.ages.items():
        if age >= CLEANUP_SECONDS and _is_obsolete(parse_live_key(key), contents):
            yield f"{key} of an old round still exists"
    yield from _find_old_heartbeats(contents)

    hints = sum(isinstance(parse_live_key(key), CommitHintKey) for key in contents.ages)
    if hints > HINTS_KEPT * contents.settings.fragments + contents.process_count:
        yield f"there are {hints} commit hints"

    payload_rounds = (parse_blob_round(key) for key in contents.ages)
    payloads = Counter(round % contents.settings.fragments for round in payload_rounds if round is not None)
    usual_versions = (OPEN_VERSIONS + 1) * max(contents.settings.full_every, 1) + 1
    for fragment, count in sorted(payloads.items()):
        versions = usual_versions + contents.protected_rounds.get(fragment, 0)
        limit = MAX_SECTIONS * (versions + contents.process_count)
        if count > limit:
            yield f"there are {count} payloads of fragment {fragment}, the limit is {limit}"


def _is_obsolete(key: LiveKey | None, contents: StoreContents) -> bool:
    """Return whether the key is a snapshot or a claim of an old round, and should have been deleted by now.

    A round is old some seconds after two later versions of its fragment were committed. If an aggregator crashes before
    it has deleted these objects, its successor does so after the next versions.
    """
    if not isinstance(key, SnapshotKey | ClaimKey):
        return False
    fragments = contents.settings.fragments
    version = key.round // fragments
    return version > 0 and contents.round_ages.get(key.round + OPEN_VERSIONS * fragments, 0.0) >= CLEANUP_SECONDS


def _find_old_heartbeats(contents: StoreContents) -> Iterator[str]:
    """Yield a message for each running node that has left too many old heartbeats in the store."""
    old_keys = (parse_live_key(path) for path, age in contents.ages.items() if age >= CLEANUP_SECONDS)
    heartbeats = Counter(
        key.node for key in old_keys if isinstance(key, HeartbeatKey) and key.node in contents.live_nodes
    )
    for node, count in heartbeats.items():
        if count > HEARTBEATS_KEPT:
            yield f"there are {count} old heartbeats of {node}"


@dataclass(frozen=True, slots=True)
class CalmPeriod:
    """A period without faults, and the settings that decide how many requests nodes may send in it.

    Attributes:
        heartbeat_period: The seconds between two heartbeats of a node.
        rounds: The number of commits in the period.
        lists_before_publishing: Whether nodes list snapshots before they publish, as when ``follow`` is a number.
        blocks_training: Whether training may have to wait for commits, as when ``overlap_steps`` is set.
    """

    seconds: float
    heartbeat_period: float
    nodes: int
    rounds: int
    fragments: int
    lists_before_publishing: bool = False
    blocks_training: bool = False


def compute_request_budget(calm: CalmPeriod) -> Traffic:
    """The number of requests that all nodes together may send in a period without faults.

    A node that waits for a commit polls at growing intervals: a few requests per round, then one or two per second. It
    polls more often if its training is blocked, and a blocked aggregator also polls for each snapshot.
    """
    heartbeats = calm.nodes * (calm.seconds / calm.heartbeat_period + 2)
    rounds = calm.rounds + calm.fragments
    per_round = REQUESTS_PER_ROUND + (EXTRA_REQUESTS_PER_BLOCKED_ROUND if calm.blocks_training else 0)
    polls = REQUESTS_PER_BURST + per_round * rounds + REQUESTS_PER_SECOND * calm.fragments * calm.seconds
    snapshot_listings = calm.nodes * polls if calm.lists_before_publishing else 0.0
    return Traffic(
        gets=int(calm.nodes * polls),
        puts=int(heartbeats + rounds * (calm.nodes + MAX_SECTIONS + 2)),
        lists=int(2 * heartbeats + snapshot_listings),
    )


def find_budget_overruns(traffic: Traffic, budget: Traffic) -> Iterator[str]:
    """Yield a message for each of gets, puts and lists whose count in ``traffic`` exceeds that in ``budget``."""
    for kind in ("gets", "puts", "lists"):
        if getattr(traffic, kind) > getattr(budget, kind):
            yield f"{getattr(traffic, kind)} {kind} without faults, the budget is {getattr(budget, kind)}"
