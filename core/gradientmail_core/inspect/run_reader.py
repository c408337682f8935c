"""Reads the current state of a run from its mailbox, without writing anything.

It lists ``live/`` and ``blobs/`` and reads the newest records, but never the whole commit log, so it takes about the
same number of requests at any age of the run. All ages come from the store's clock: when an object was written, and
what time it is now.
"""

import asyncio
import itertools
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass

from gradientmail_core.algorithms.gossip import ALGORITHM_NAME
from gradientmail_core.mailbox.base import Entry, Mailbox
from gradientmail_core.membership.run import Host
from gradientmail_core.membership.run_lookup import FoundRun, find_run
from gradientmail_core.modes.gossip.roster import GossipListing
from gradientmail_core.protocol.commit_log import CommittedRound, find_latest_commit, read_round
from gradientmail_core.protocol.create_once import bounded_get
from gradientmail_core.protocol.gossip_records import (
    GOSSIP,
    GossipKey,
    MeanKey,
    MeanRecord,
    RosterKey,
    RosterRecord,
    ShareKey,
    parse_gossip_key,
    parse_mean,
    parse_roster,
)
from gradientmail_core.protocol.keys import (
    BASE,
    BLOBS,
    LIVE,
    CommitHintKey,
    HeartbeatKey,
    SnapshotKey,
    commit_key,
    parse_live_key,
)
from gradientmail_core.protocol.records import MAX_RECORD_BYTES, RoundRecord

RECENT_ROUNDS = 12


@dataclass(frozen=True, slots=True)
class NodeActivity:
    """A node's newest heartbeat, and the seconds since it last wrote anything (None if the store reports no times)."""

    heartbeat: HeartbeatKey
    age: float | None

    def is_alive(self, lease_timeout: float) -> bool:
        """Return whether the node may still be running: it hasn't left, and wrote within ``lease_timeout`` seconds.

        A node of unknown age counts as running, unless it has left.
        """
        return self.heartbeat.state != "x" and (self.age is None or self.age < lease_timeout)


@dataclass(frozen=True, slots=True)
class CommitChain:
    """The newest commits (merge results) of one fragment of the model.

    Attributes:
        fragment: The fragment's number.
        records: The commit records, newest first. There are none before the first merge.
        fragment_count: The number of fragments in the run.
        ages: The seconds since each record was written; None where that is unknown.
    """

    fragment: int
    records: tuple[RoundRecord, ...]
    fragment_count: int
    ages: tuple[float | None, ...]

    @property
    def age(self) -> float | None:
        """The seconds since the newest commit; None if there is none, or its time is unknown."""
        return self.ages[0] if self.ages else None

    @property
    def activity(self) -> Iterator[tuple[str, float | None]]:
        """Pairs of node name and commit age, for the aggregator and each merged or refused node of each commit."""
        for record, age in zip(self.records, self.ages, strict=True):
            yield record.node, age
            yield from ((participant.node, age) for participant in record.participants)
            yield from ((refusal.node, age) for refusal in record.refusals)

    @property
    def version(self) -> int:
        """The number of all commits of this fragment since the run began."""
        return self.records[0].round // self.fragment_count if self.records else 0


@dataclass(frozen=True, slots=True)
class GossipProgress:
    """How far a gossip run is.

    Attributes:
        roster: The newest readable list of a round's members; None if there is none.
        means: For each fragment, the record of its newest complete average and its age in seconds; None where missing.
    """

    roster: RosterRecord | None
    means: tuple[tuple[MeanRecord | None, float | None], ...]


@dataclass(frozen=True, slots=True)
class RunContents:
    """The current state of a run.

    Attributes:
        url: The mailbox.
        definition: The manifest and the fragments that it describes.
        now: The store's clock, in seconds since 1970.
        objects: All objects below ``live/``, ``blobs/`` and ``base/``.
        chains: The newest commits of each fragment; empty for a gossip run.
        gossip: The progress of a gossip run; None for others.
    """

    url: str
    definition: FoundRun
    now: float
    objects: tuple[Entry, ...]
    chains: tuple[CommitChain, ...]
    gossip: GossipProgress | None

    @property
    def fragment_count(self) -> int:
        """The number of fragments, which are the parts of the model that are merged separately."""
        return len(self.definition.layouts)

    @property
    def nodes(self) -> Mapping[str, NodeActivity]:
        """The last activity of each node with a heartbeat, by name. It is computed again on each access."""
        return find_node_activity(
            self.objects, self.now, itertools.chain.from_iterable(chain.activity for chain in self.chains)
        )


async def read_run(host: Host, now: float) -> RunContents | None:
    """Read the current state of the run in the host's mailbox; return None if there is no run.

    Args:
        now: The store's clock, in seconds since 1970.

    Raises:
        RunMismatch: The mailbox contains other files.
    """
    definition = await find_run(host)
    if definition is None:
        return None
    prefixes = (LIVE, BLOBS, BASE) if definition.manifest.base else (LIVE, BLOBS)
    listings = await asyncio.gather(*(list_objects(host.mailbox, prefix) for prefix in prefixes))
    objects = tuple(itertools.chain(*listings))
    # The estimate of the clock may be behind; the store's clock is never behind the newest object.
    now = max([now, *(entry.modified for entry in objects if entry.modified is not None)])
    is_gossip = definition.manifest.algorithm.get("name") == ALGORITHM_NAME
    chains = () if is_gossip else await _read_chains(host, definition, objects, now)
    gossip = await _read_gossip(host, definition, objects, now) if is_gossip else None
    return RunContents(host.mailbox.url, definition, now, objects, chains, gossip)


async def list_objects(mailbox: Mailbox, prefix: str, *, after: str = "") -> tuple[Entry, ...]:
    """List and return all objects below ``prefix`` whose key sorts after ``after``."""
    return tuple([entry async for entry in mailbox.list(prefix, after=after)])


def find_node_activity(
    objects: Iterable[Entry], now: float, other_activity: Iterable[tuple[str, float | None]]
) -> dict[str, NodeActivity]:
    """Return each node's newest heartbeat and the seconds since its last sign of life, by node name.

    Heartbeats, snapshots and gossip shares count as signs of life. Nodes without a heartbeat are left out, and so are
    nodes that left before their first step.

    Args:
        objects: A listing of the mailbox.
        now: The store's clock, in seconds since 1970.
        other_activity: Further signs of life, as pairs of node name and age in seconds (None if unknown).
    """
    newest: dict[str, HeartbeatKey] = {}
    ages: defaultdict[str, list[float]] = defaultdict(list)
    active = set[str]()
    for node, age in other_activity:
        active.add(node)
        ages[node] += [] if age is None else [age]
    for entry in objects:
        key = parse_live_key(entry.key) or parse_gossip_key(entry.key)
        if isinstance(key, HeartbeatKey) and (key.node not in newest or key.number > newest[key.node].number):
            newest[key.node] = key
        if isinstance(key, HeartbeatKey | SnapshotKey | ShareKey) and entry.modified is not None:
            ages[key.node].append(max(now - entry.modified, 0.0))
    return {
        node: NodeActivity(heartbeat, min(ages[node], default=None))
        for node, heartbeat in sorted(newest.items())
        # A node that was refused, for example because it has another model, was never part of the run.
        if heartbeat.state != "x" or heartbeat.step > 0 or node in active
    }


async def _read_chains(
    host: Host, definition: FoundRun, objects: Iterable[Entry], now: float
) -> tuple[CommitChain, ...]:
    """Read the newest commit records of each fragment, with their ages. Hints in ``objects`` show where to look."""
    hints: dict[int, int] = {}  # the newest known round of each fragment
    for entry in objects:
        key = parse_live_key(entry.key)
        if isinstance(key, CommitHintKey) and key.round % len(definition.layouts) == key.fragment:
            hints[key.fragment] = max(key.round, hints.get(key.fragment, 0))

    fragment_count = len(definition.layouts)
    records_by_fragment = await asyncio.gather(
        *(_read_recent_records(host, definition, fragment, hints.get(fragment)) for fragment in range(fragment_count))
    )
    rounds = [record.round for records in records_by_fragment for record in records]
    ages = await _read_record_ages(host.mailbox, rounds, now)
    return tuple(
        CommitChain(fragment, records, fragment_count, tuple(ages.get(record.round) for record in records))
        for fragment, records in enumerate(records_by_fragment)
    )


async def _read_recent_records(
    host: Host, definition: FoundRun, fragment: int, hint: int | None
) -> tuple[RoundRecord, ...]:
    """Read a fragment's newest commit records, newest first; none if it has no commit.

    It reads at least one, and otherwise its share of ``RECENT_ROUNDS`` for all fragments together.

    Args:
        hint: A round of this fragment that is probably committed, from which the search starts.
    """
    run = definition.manifest.run
    fragment_count = len(definition.layouts)
    hinted = await read_round(host.mailbox, run, hint) if hint is not None else None
    newest = hinted if isinstance(hinted, CommittedRound) else None
    version = newest.record.round // fragment_count if newest else 0
    newest = await find_latest_commit(host.mailbox, run, fragment, fragment_count, version) or newest
    if newest is None:
        return ()
    oldest = newest.record.round - fragment_count * max(RECENT_ROUNDS // fragment_count - 1, 0)
    earlier = range(newest.record.round - fragment_count, max(oldest, fragment_count) - 1, -fragment_count)
    states = await asyncio.gather(*(read_round(host.mailbox, run, round) for round in earlier))
    return (newest.record, *(state.record for state in states if isinstance(state, CommittedRound)))


async def _read_record_ages(mailbox: Mailbox, rounds: Iterable[int], now: float) -> dict[int, float]:
    """Return the seconds since each round's commit record was written, from a listing of the log's end.

    Rounds for which the store lists no time are left out.
    """
    by_directory: defaultdict[str, set[int]] = defaultdict(set)
    for round in rounds:
        by_directory[commit_key(round, 0).rpartition("/")[0]].add(round)
    ages: dict[int, float] = {}
    for directory, wanted in by_directory.items():
        before = commit_key(min(wanted), 0).rpartition("-")[0]
        async for entry in mailbox.list(f"{directory}/", after=before):
            name = entry.key.rpartition("/")[2].partition("-")[0]
            if name.isdecimal() and int(name) in wanted and entry.modified is not None:
                ages[int(name)] = max(now - entry.modified, 0.0)
    return ages


async def _read_gossip(host: Host, definition: FoundRun, objects: Iterable[Entry], now: float) -> GossipProgress:
    """Read a gossip run's newest list of members and each fragment's newest average, among the listed ``objects``."""
    keys = {key: entry for entry in objects if (key := parse_gossip_key(entry.key)) is not None}
    listed = GossipListing(tuple(keys))
    run = definition.manifest.run
    fragments = len(definition.layouts)
    roster: RosterRecord | None = None
    for round in listed.rosters[:2]:
        body = await bounded_get(host.mailbox, RosterKey(round).path, MAX_RECORD_BYTES)
        parsed = parse_roster(body or b"", run, round, fragments)
        if isinstance(parsed, RosterRecord):
            roster = parsed
            break
    return GossipProgress(
        roster,
        tuple([await _read_newest_mean(host, run, keys, listed, fragment, now) for fragment in range(fragments)]),
    )


async def _read_newest_mean(
    host: Host, run: str, keys: Mapping[GossipKey, Entry], listed: GossipListing, fragment: int, now: float
) -> tuple[MeanRecord | None, float | None]:
    """Read the record of a fragment's newest complete average in a gossip run, or else of the one before.

    Returns:
        The record, and its age in seconds if that is known. Both are None if neither record can be read.
    """
    for round in listed.means(fragment)[:2]:
        key = MeanKey(round, fragment, full=True)
        parsed = parse_mean(await bounded_get(host.mailbox, key.path, MAX_RECORD_BYTES) or b"", run, key)
        if isinstance(parsed, MeanRecord):
            written = keys[key].modified
            return parsed, None if written is None else max(now - written, 0.0)
    return None, None


def count_bytes_by_kind(run: RunContents) -> dict[str, int]:
    """Return the bytes that a run stores for each kind of object, without the kinds that have none.

    The size of the commit log is estimated from its newest records.
    """
    sizes = {"payloads": 0, "snapshots": 0, "gossip": 0, "heartbeats and others": 0}
    for entry in run.objects:
        kind = "heartbeats and others"
        if entry.key.startswith((BLOBS, BASE)):
            kind = "payloads"
        elif entry.key.startswith(GOSSIP):
            kind = "gossip"
        elif isinstance(parse_live_key(entry.key), SnapshotKey):
            kind = "snapshots"
        sizes[kind] += entry.size
    log_bytes = sum(len(chain.records[0].encode()) * chain.version for chain in run.chains if chain.records)
    return {kind: size for kind, size in (*sizes.items(), ("commit log (estimated)", log_bytes)) if size}
