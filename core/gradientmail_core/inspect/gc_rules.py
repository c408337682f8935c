"""Finds and deletes the files that crashed machines left in a mailbox, for ``gradientmail gc``.

Running nodes delete their own garbage as they commit. This module finds the rest: payloads that no commit refers to,
snapshots and claims of committed rounds, old heartbeats, and objects of probes and half-created runs. Whether an object
is still needed follows from the commit log, never from a listing alone. These objects stay:

* The commit log, the manifest and all objects that aren't the run's.
* Objects written less than ``min_age`` seconds ago by the store's clock, or at an unknown time. A node may still use a
  record or a listing that is minutes old.
* The initial payloads, and those of the versions since each fragment's second newest full one. If one of these records
  can't be read, all payloads of the fragment.
  After :mod:`gradientmail_core.inspect.compaction`, a job keeps only the payloads that its models need.
* Snapshots of open rounds. Payloads and claims of open rounds while a node is alive, because its next commit may refer
  to them.
* The payloads of a job's kept models. While a node is alive, also those of the versions that it may still keep.
* All payloads while a node is joining.
* The last heartbeats of a node that holds unmerged steps of a job. They show the next node that it is gone.
* Each node's newest complete checkpoint for ``checkpoint_age`` seconds after it was written, and all its checkpoints
  while it is alive. The same holds for handovers that no other node has taken.
* In a gossip run, the objects that running nodes keep: the last rounds and the newest means of each fragment.

A record is deleted before the payloads to which it refers. So garbage collection can be interrupted at any time, and
leaves no record with missing payloads.
"""

import asyncio
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Literal, TypeAlias

from gradientmail_core.inspect.run_reader import NodeActivity, RunContents, find_node_activity, list_objects, read_run
from gradientmail_core.mailbox.base import Entry
from gradientmail_core.mailbox.conditional_write_probe import PROBE_PREFIX
from gradientmail_core.mailbox.doctor_checks import DOCTOR_PREFIX
from gradientmail_core.membership.lost_objects import MIN_FAILED_READS
from gradientmail_core.membership.optimizer_handover import HANDOVERS, find_free_handovers, parse_handover_key
from gradientmail_core.membership.presence import HEARTBEATS_KEPT
from gradientmail_core.membership.remote_checkpoint_storage import REMOTE_CHECKPOINTS, parse_checkpoint_key
from gradientmail_core.membership.run import Host
from gradientmail_core.modes.gossip.garbage_collection import MEANS_KEPT, ROUNDS_KEPT, find_kept_means, find_old_keys
from gradientmail_core.modes.gossip.roster import GossipListing
from gradientmail_core.modes.gossip.shares import payload_number
from gradientmail_core.node.syncer.old_version_cleanup import read_referenced_payloads
from gradientmail_core.protocol.gossip_records import GOSSIP, GossipKey, MeanKey, parse_gossip_key
from gradientmail_core.protocol.heartbeats_and_node_timeouts import MAX_JOINING_LEASES
from gradientmail_core.protocol.job_records import find_newer_assignment
from gradientmail_core.protocol.kept_records import KeptList, find_newer_list, make_empty_list
from gradientmail_core.protocol.keys import (
    BLOBS,
    CREATION,
    HEARTBEATS,
    LIVE,
    ClaimKey,
    CommitHintKey,
    HeartbeatKey,
    SnapshotKey,
    base_key,
    is_blob_key,
    parse_blob_round,
    parse_live_key,
)
from gradientmail_core.protocol.pattern_records import parse_unit_key
from gradientmail_core.protocol.records import Manifest
from gradientmail_core.protocol.step_sets import NO_STEPS

GarbageKind: TypeAlias = Literal[
    "payloads", "snapshots", "shares", "claims", "heartbeats", "hints", "unit claims", "test objects", "checkpoints"
]
GarbageItem: TypeAlias = tuple[GarbageKind, Entry]

UNITS = "units/"

MAX_PARALLEL_DELETES = 16
CHECKPOINT_RETENTION_SECONDS = 30 * 86_400.0
DELETION_ORDER: tuple[GarbageKind, ...] = (
    "shares",
    "claims",
    "hints",
    "heartbeats",
    "unit claims",
    "test objects",
    "checkpoints",
    "snapshots",
    "payloads",
)

DEFAULT_MIN_AGE_SECONDS = 3600.0
MIN_UPLOAD_AGE_SECONDS = 86_400.0  # while a node is alive, which may still be uploading


@dataclass(frozen=True, slots=True)
class Garbage:
    """The result of a search for garbage in a mailbox: the objects to delete, and some that stay.

    Attributes:
        by_kind: Objects to delete, in this order.
        only_when_idle: Keys among them that may be deleted only while no node is alive.
        too_recent: Objects that nothing needs, but that may be too young, or have an unknown age.
        unrecognized: Objects that aren't the run's.
    """

    by_kind: Mapping[GarbageKind, tuple[Entry, ...]]
    only_when_idle: frozenset[str]
    too_recent: tuple[Entry, ...]
    unrecognized: tuple[Entry, ...]

    def count_by_kind(self) -> dict[str, dict[str, int]]:
        """Return the number of ``objects`` and ``bytes`` to delete for each kind, without empty kinds."""
        return {
            kind: {"objects": len(entries), "bytes": sum(entry.size for entry in entries)}
            for kind, entries in self.by_kind.items()
            if entries
        }


@dataclass(frozen=True, slots=True)
class MailboxContents:
    """All objects of a mailbox except the commit log, and the facts that decide which of them are garbage.

    Attributes:
        run: The run's state, or None if there is no manifest.
        objects: The objects.
        now: The store's clock, in seconds since 1970.
        referenced: For each fragment, the payloads to which its newest versions refer; None if a record is missing.
        kept: The list of the earlier models that the job keeps; None if the run is no job.
        kept_count: How many such lists were written.
        needed: The only payloads that the commits need, if the job was compacted since this was read.
        holders: The nodes that hold unmerged steps of the job.
    """

    run: RunContents | None
    objects: tuple[Entry, ...]
    now: float
    referenced: tuple[frozenset[str] | None, ...] = ()
    kept: KeptList | None = None
    kept_count: int = 0
    needed: frozenset[str] | None = None
    holders: frozenset[str] = frozenset()

    @property
    def nodes(self) -> Mapping[str, NodeActivity]:
        """The last activity of each node with a heartbeat, by name. It is computed again on each access."""
        return self.run.nodes if self.run is not None else find_node_activity(self.objects, self.now, ())


async def read_mailbox(host: Host, now: float) -> MailboxContents:
    """List the mailbox's objects, and read the records that :func:`find_garbage` needs to judge them.

    Args:
        now: The store's clock, in seconds since 1970.

    Raises:
        RunMismatch: The mailbox contains other files.
    """
    prefixes = (LIVE, BLOBS, CREATION, UNITS, PROBE_PREFIX, DOCTOR_PREFIX, REMOTE_CHECKPOINTS, HANDOVERS)
    listings = await asyncio.gather(*(list_objects(host.mailbox, prefix) for prefix in prefixes))
    objects = [entry for listing in listings for entry in listing]
    run = await read_run(host, now)  # after the listings, so that it refers to all listed objects that are in use
    if run is None:
        return MailboxContents(None, tuple(objects), now)
    by_key = {entry.key: entry for entry in (*run.objects, *objects)}
    run_id = run.definition.manifest.run
    fragments = run.fragment_count
    referenced = await asyncio.gather(
        *(
            read_referenced_payloads(host.mailbox, run_id, chain.fragment, fragments, chain.version)
            for chain in run.chains
        )
    )
    payloads = tuple(None if keys is None else frozenset(keys) for keys in referenced)
    kept_count, kept = await _read_kept_models(host, run.definition.manifest)
    holders = await _read_holders(host, run) if run.definition.manifest.splits_work else frozenset()
    return MailboxContents(run, tuple(by_key.values()), run.now, payloads, kept, kept_count, holders=holders)


async def _read_holders(host: Host, run: RunContents) -> frozenset[str]:
    """Return the nodes that have claimed steps of the job which at least one fragment hasn't merged yet."""
    _, assignment = await find_newer_assignment(host.mailbox, run.definition.manifest.run, 0)
    if assignment is None:
        return frozenset()
    merged_by_fragment = [
        (chain.records[0].job_steps or NO_STEPS) if chain.records else NO_STEPS for chain in run.chains
    ]
    return frozenset(
        holder.node for holder in assignment.holders if any(holder.steps - merged for merged in merged_by_fragment)
    )


async def _read_kept_models(host: Host, manifest: Manifest) -> tuple[int, KeptList | None]:
    """Read the newest list of the earlier models that a job keeps.

    It searches several times, because a single missed answer gives an older list, which lacks the newest models.

    Returns:
        The number of lists that were written, and the newest list. The list is None if the run is no job.
    """
    if not manifest.splits_work:
        return 0, None
    count = 0
    kept = make_empty_list(manifest)
    for _ in range(MIN_FAILED_READS):
        count, newer = await find_newer_list(host.mailbox, manifest, count)
        kept = newer or kept
    return count, kept


def find_garbage(
    contents: MailboxContents,
    min_age: float,
    lease_timeout: float,
    checkpoint_age: float = CHECKPOINT_RETENTION_SECONDS,
) -> Garbage:
    """Decide which objects of a mailbox can be deleted. Makes no request.

    Args:
        min_age: Objects written less than this many seconds ago stay.
        lease_timeout: The seconds without a sign of life after which a node counts as down.
        checkpoint_age: The seconds for which each node's newest checkpoint and unclaimed handovers stay.
    """
    newest_checkpoints = _find_newest_checkpoints(contents)
    is_idle = not any(activity.is_alive(lease_timeout) for activity in contents.nodes.values())
    unneeded, only_when_idle = _find_unneeded(contents, lease_timeout)
    by_kind: defaultdict[GarbageKind, list[Entry]] = defaultdict(list)
    too_recent: list[Entry] = []
    for kind, entry in unneeded:
        if entry.key in only_when_idle and not is_idle:
            continue
        required_age = max(min_age, checkpoint_age) if entry.key in newest_checkpoints else min_age
        if entry.modified is None or contents.now - entry.modified < required_age:
            too_recent.append(entry)
        else:
            by_kind[kind].append(entry)
    for entries in by_kind.values():
        entries.sort(key=lambda entry: entry.key)
    unrecognized = tuple(entry for entry in contents.objects if not _is_recognized(entry.key))
    ordered = {kind: tuple(by_kind[kind]) for kind in DELETION_ORDER}
    return Garbage(ordered, frozenset(only_when_idle), tuple(too_recent), unrecognized)


async def delete_garbage(
    host: Host,
    garbage: Garbage,
    lease_timeout: float,
    now: Callable[[], float],
    report_progress: Callable[[int], None],
) -> dict[str, dict[str, int]]:
    """Delete the objects in ``garbage``. Those that need an idle run are spared if a node is up by now.

    Args:
        lease_timeout: The seconds without a sign of life after which a node counts as down.
        now: Returns the store's time, in seconds since 1970.
        report_progress: Called after each batch with the number of objects deleted so far.

    Returns:
        The number of deleted ``objects`` and ``bytes`` for each kind.
    """
    entries = [entry for kind_entries in garbage.by_kind.values() for entry in kind_entries]
    idle_only = [entry for entry in entries if entry.key in garbage.only_when_idle]
    if idle_only:  # a node may have started since the mailbox was read
        heartbeats = find_node_activity(await list_objects(host.mailbox, HEARTBEATS), now(), ())
        if any(activity.is_alive(lease_timeout) for activity in heartbeats.values()):
            idle_only = []
    others = [entry for entry in entries if entry.key not in garbage.only_when_idle]
    deleted: set[str] = set()
    for batch in (*_split_into_batches(idle_only), *_split_into_batches(others)):
        await asyncio.gather(*(host.mailbox.delete(entry.key) for entry in batch))
        deleted.update(entry.key for entry in batch)
        report_progress(len(deleted))
    by_kind = {
        kind: tuple(entry for entry in entries if entry.key in deleted) for kind, entries in garbage.by_kind.items()
    }
    return Garbage(by_kind, frozenset(), (), ()).count_by_kind()


def _split_into_batches(entries: Sequence[Entry]) -> Iterator[Sequence[Entry]]:
    """Yield batches of objects to delete in parallel. Records come first, before the data that they refer to."""
    records = [entry for entry in entries if _is_deleted_first(entry.key)]
    others = [entry for entry in entries if not _is_deleted_first(entry.key)]
    for group in (records, others):
        for start in range(0, len(group), MAX_PARALLEL_DELETES):
            yield group[start : start + MAX_PARALLEL_DELETES]


def _is_deleted_first(key: str) -> bool:
    """Return whether ``key`` is the record of a gossip average or a checkpoint, which must go before its data."""
    checkpoint = parse_checkpoint_key(key)
    return isinstance(parse_gossip_key(key), MeanKey) or (checkpoint is not None and checkpoint.is_record)


def _is_recognized(key: str) -> bool:
    """Return whether a listed key is well-formed for its folder, so that the object can be one of the run's."""
    if key.startswith(BLOBS):
        return is_blob_key(key)
    if key.startswith(GOSSIP):
        return parse_gossip_key(key) is not None
    if key.startswith(LIVE):
        return parse_live_key(key) is not None
    if key.startswith(REMOTE_CHECKPOINTS):
        return parse_checkpoint_key(key) is not None
    if key.startswith(HANDOVERS):
        return parse_handover_key(key) is not None
    return not key.startswith(UNITS) or parse_unit_key(key) is not None


def _find_unneeded(contents: MailboxContents, lease_timeout: float) -> tuple[list[GarbageItem], set[str]]:
    """Find the objects that the run no longer needs, whatever their age.

    Returns:
        Pairs of kind and object, and the keys of the objects that a running node might still need. These may be deleted
        only while no node is up.
    """
    unneeded: list[GarbageItem] = [
        *_find_old_heartbeats(contents, lease_timeout),
        *_find_old_unit_claims(contents),
        *_find_checkpoints(contents, lease_timeout),
    ]
    test_prefixes = (PROBE_PREFIX, DOCTOR_PREFIX)
    unneeded += [("test objects", entry) for entry in contents.objects if entry.key.startswith(test_prefixes)]
    unneeded += [("claims", entry) for entry in contents.objects if entry.key.startswith(CREATION)]

    only_when_idle: set[str] = set()
    if contents.run is None:
        unneeded += [("payloads", entry) for entry in contents.objects if is_blob_key(entry.key)]
        only_when_idle = {entry.key for _, entry in unneeded}
    elif contents.run.gossip is not None:
        unneeded += _find_gossip_objects(contents, contents.run)
    else:
        unneeded += _find_old_hints(contents, contents.run)
        for kind, entry in _find_round_objects(contents, contents.run):
            kept = contents.kept if kind == "payloads" else None
            round = _parse_round(entry.key) or 0
            # The payloads of a compacted job are judged in the next loop.
            if kept is not None and (contents.needed is not None or _may_be_needed(kept, round)):
                continue
            unneeded.append((kind, entry))
            may_be_kept_later = kept is not None and not kept.frees(round)
            if not _is_committed(contents.run, entry.key) or may_be_kept_later:
                only_when_idle.add(entry.key)
        for entry in _find_replaced_payloads(contents, contents.run):
            unneeded.append(("payloads", entry))
            only_when_idle.add(entry.key)

    if _is_node_joining(contents, lease_timeout):
        unneeded = [(kind, entry) for kind, entry in unneeded if kind != "payloads"]
    return unneeded, only_when_idle


def _may_be_needed(kept: KeptList, round: int) -> bool:
    """Return whether a round's payloads must stay, because a kept model needs them or the round is at a floor.

    A fragment's floor is the version from which on cleanup spares everything. It may have a full copy that no commit
    names.
    """
    version, fragment = divmod(round, len(kept.floors))
    return kept.needs(round) or 0 < version == kept.floors[fragment]


def _find_replaced_payloads(contents: MailboxContents, run: RunContents) -> Iterator[Entry]:
    """Yield the payloads and initial parameters that a job no longer needs after compaction; nothing before it."""
    if contents.needed is not None:
        initial = {base_key(part.sha256) for parts in run.definition.manifest.base for part in parts}
        payloads = (entry for entry in contents.objects if is_blob_key(entry.key) or entry.key in initial)
        yield from (entry for entry in payloads if entry.key not in contents.needed)


def _is_node_joining(contents: MailboxContents, lease_timeout: float) -> bool:
    """Return whether a node is joining, and so may be loading a version that was the newest when it started.

    A node that has been joining for too long doesn't count: it hangs.
    """
    return any(
        activity.heartbeat.state == "j" and (activity.age is None or activity.age < MAX_JOINING_LEASES * lease_timeout)
        for activity in contents.nodes.values()
    )


def _is_committed(run: RunContents, key: str) -> bool:
    """Return whether ``key`` is that of a payload, snapshot or claim of a round that is already committed."""
    round = _parse_round(key)
    if round is None:
        return False
    next_version = run.chains[round % run.fragment_count].version + 1
    return round < next_version * run.fragment_count


def _parse_round(key: str) -> int | None:
    """Return the round number in the key of a payload, snapshot or claim; None for other keys."""
    live = parse_live_key(key)
    if isinstance(live, SnapshotKey | ClaimKey):
        return live.round
    return parse_blob_round(key) if is_blob_key(key) else None


def _find_round_objects(contents: MailboxContents, run: RunContents) -> Iterator[GarbageItem]:
    """Yield the leftovers of rounds: snapshots of committed rounds, all claims, and unreferenced payloads."""
    initial = {section.key for section in run.definition.manifest.parameters}
    for entry in contents.objects:
        key = parse_live_key(entry.key)
        if isinstance(key, SnapshotKey) and _is_committed(run, entry.key):
            yield "snapshots", entry
        elif isinstance(key, ClaimKey):
            yield "claims", entry
        elif is_blob_key(entry.key) and entry.key not in initial:
            round = _parse_round(entry.key)
            referenced = None if round is None else contents.referenced[round % run.fragment_count]
            if referenced is not None and entry.key not in referenced:
                yield "payloads", entry


def _find_old_hints(contents: MailboxContents, run: RunContents) -> Iterator[GarbageItem]:
    """Yield the outdated commit hints: those older than their fragment's newest hint at a committed round."""
    hints = {key: entry for entry in contents.objects if isinstance(key := parse_live_key(entry.key), CommitHintKey)}
    newest: dict[int, int] = {}
    for key in hints:
        if key.round // run.fragment_count <= run.chains[key.round % run.fragment_count].version:
            newest[key.fragment] = max(key.round, newest.get(key.fragment, 0))
    yield from (("hints", entry) for key, entry in hints.items() if key.round < newest.get(key.fragment, 0))


def _find_old_heartbeats(contents: MailboxContents, lease_timeout: float) -> Iterator[GarbageItem]:
    """Yield the heartbeats that can be deleted: all but the newest two of each node.

    Those two go as well if the node has left or was silent for ten lease timeouts, unless it holds unmerged steps of a
    job.
    """
    heartbeats: defaultdict[str, list[tuple[HeartbeatKey, Entry]]] = defaultdict(list)
    for entry in contents.objects:
        if isinstance(key := parse_live_key(entry.key), HeartbeatKey):
            heartbeats[key.node].append((key, entry))
    for node, items in heartbeats.items():
        items.sort(key=lambda item: item[0].number)
        is_gone = node not in contents.nodes or not contents.nodes[node].is_alive(MAX_JOINING_LEASES * lease_timeout)
        old = items if is_gone and node not in contents.holders else items[:-HEARTBEATS_KEPT]
        yield from (("heartbeats", entry) for _, entry in old)


def _find_checkpoints(contents: MailboxContents, lease_timeout: float) -> Iterator[GarbageItem]:
    """Yield all objects of the remote checkpoints and handovers of nodes that aren't up."""
    for entry in contents.objects:
        checkpoint = parse_checkpoint_key(entry.key)
        node = checkpoint.node if checkpoint is not None else parse_handover_key(entry.key)
        if node is None:
            continue
        activity = contents.nodes.get(node)
        if activity is None or not activity.is_alive(lease_timeout):
            yield "checkpoints", entry


def _find_newest_checkpoints(contents: MailboxContents) -> set[str]:
    """Return the keys of each node's newest complete checkpoint, and of the handovers that a new node can take."""
    keys = [(entry.key, key) for entry in contents.objects if (key := parse_checkpoint_key(entry.key)) is not None]
    newest: dict[str, str] = {}
    for _, key in keys:
        if key.is_record:  # written last
            newest[key.node] = max(key.folder, newest.get(key.node, ""))
    records = find_free_handovers([entry.key for entry in contents.objects], node="")
    folders = {record.rpartition("/")[0] for record in records}
    handovers = {entry.key for entry in contents.objects if entry.key.rpartition("/")[0] in folders}
    return handovers | {path for path, key in keys if newest.get(key.node) == key.folder}


def _find_old_unit_claims(contents: MailboxContents) -> Iterator[GarbageItem]:
    """Yield the claims and releases of those blocks of shared work queues that are finished."""
    units = [(key, entry) for entry in contents.objects if (key := parse_unit_key(entry.key)) is not None]
    finished = {(key.queue, key.block) for key, _ in units if key.action == "done"}
    for key, entry in units:
        if key.action != "done" and (key.queue, key.block) in finished:
            yield "unit claims", entry


def _find_gossip_objects(contents: MailboxContents, run: RunContents) -> Iterator[GarbageItem]:
    """Yield the outdated shares and payloads of a gossip run, which running nodes would delete too.

    The newest readable roster (a round's list of members) shows how far the run is.
    """
    keys = {key: entry for entry in contents.objects if (key := parse_gossip_key(entry.key)) is not None}
    listing = GossipListing(tuple(keys))
    gossip = run.gossip
    initial = {section.key for section in run.definition.manifest.parameters}
    payloads = [entry for entry in contents.objects if is_blob_key(entry.key) and entry.key not in initial]
    yield from (("payloads", entry) for entry in payloads if (parse_blob_round(entry.key) or 0) < run.fragment_count)
    if gossip is None or gossip.roster is None:
        return
    round = gossip.roster.round
    fragments = run.fragment_count
    yield from (("shares", keys[key]) for key in find_old_keys(listing, round, fragments))
    oldest = _find_oldest_kept_payload(find_kept_means(listing, fragments), round, fragments)
    for entry in payloads:
        if fragments <= (parse_blob_round(entry.key) or 0) < oldest:
            yield "payloads", entry


def _find_oldest_kept_payload(kept_means: Iterable[GossipKey], round: int, fragments: int) -> int:
    """Return the lowest payload number that a gossip run still needs for its kept averages and last rounds.

    Returns 0, so that everything stays, while the run has fewer averages than it keeps.

    Args:
        round: The run's current round.
        fragments: The number of fragments.
    """
    rounds = [key.round for key in kept_means]
    if len(rounds) < MEANS_KEPT * fragments:
        return 0
    return payload_number(min(min(rounds), round - ROUNDS_KEPT + 1), 0, fragments)
