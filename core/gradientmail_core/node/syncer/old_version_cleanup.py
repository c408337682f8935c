"""Deletes what committed rounds leave behind: snapshots, claims, and the payloads of old versions.

The two newest versions of every fragment can always be loaded. A version may name its parameters in full or as a change
to the version before, so parameters and changes are kept back to the second newest full version. Records and the
initial parameters are never deleted. Payloads are kept while a node joins, because it may be loading them.

In a job that keeps models, ``kept_models.py`` deletes old parameters and orphans instead.
"""

import asyncio
from collections.abc import Iterable, Sequence
from heapq import nsmallest
from typing import NamedTuple

from gradientmail_core.algorithms.diloco import AUTOMATIC
from gradientmail_core.mailbox.base import Mailbox
from gradientmail_core.membership.run import Host, Run
from gradientmail_core.membership.run_view import RunView
from gradientmail_core.node.ledger.latest_commit import LatestCommit
from gradientmail_core.node.rounds.commit_reader import find_full_version
from gradientmail_core.protocol.commit_log import CommittedRound, read_round
from gradientmail_core.protocol.keys import BLOBS, ClaimKey, CommitHintKey, SnapshotKey, is_blob_key, parse_blob_round
from gradientmail_core.protocol.parallel_transfers import PARALLEL_TRANSFERS
from gradientmail_core.protocol.records import Section

KEPT_VERSIONS = 2  # a node may be loading the one before the newest
PARAMETER_SECTIONS = frozenset({"parameters", "change", "copy"})
ORPHAN_SCAN_VERSIONS = 100  # orphans need a crash, and finding them needs a listing and the newest records


class PayloadKeys(NamedTuple):
    """The keys of the payloads that one version of a fragment names.

    Attributes:
        parameters: The keys of its parameters, its change and its full copy.
        outer_state: All other keys, above all that of the outer optimizer's state.
    """

    parameters: set[str]
    outer_state: set[str]


class GarbageCollector:
    """Deletes one fragment's obsolete objects from the store: snapshots, claims, hints and old payloads.

    The fragment's task calls it after each commit that this node has made, and the node's upkeep calls it periodically.
    It also writes the hints from which joining nodes find the latest commit.
    """

    def __init__(self, host: Host, run: Run, run_view: RunView) -> None:
        self._host = host
        self._run = run
        self._run_view = run_view
        self._sections_by_version: dict[int, tuple[Section, ...]] = {}
        self._to_delete: set[str] = set()
        self._hinted_at: float | None = None
        self._hinted_round = 0
        self._collected_version = 0
        self._wants_scan = asyncio.Event()

    async def collect_after_commit(
        self, latest: LatestCommit, reported: Iterable[str], *, skips_own: bool = False
    ) -> None:
        """Delete the objects that this node's new commit has made obsolete, and write a hint at it if one is due.

        Args:
            reported: The nodes that sent snapshots for the round.
            skips_own: Whether this node's own snapshot was merged from memory and never uploaded, so that there is
                nothing to delete.
        """
        self._to_delete.update(SnapshotKey(latest.round, node).path for node in reported)
        self._queue_closed_rounds(latest.fragment)
        if skips_own:
            self._to_delete.discard(SnapshotKey(latest.round, self._host.node).path)

        self._sections_by_version[latest.version] = latest.sections
        obsolete = await self._find_obsolete_outer_state(latest)
        keeps_models = self._run.splits_work
        if not keeps_models:
            obsolete |= await self._find_obsolete_parameters(latest)
        self._to_delete.update(key for key in obsolete if self._is_from_earlier_round(key, latest))

        await self.write_hint(latest)
        await self.delete_pending()
        if latest.fragment == 0 and latest.version % ORPHAN_SCAN_VERSIONS == 0 and not keeps_models:
            self._wants_scan.set()

    async def keep_deleting_orphans(self) -> None:
        """Delete the payloads that no record names, whenever a commit asks for such a scan, until cancelled.

        A scan reads many records. It has its own task so that no round waits for it.
        """
        while True:
            await self._wants_scan.wait()
            self._wants_scan.clear()
            await delete_orphans(self._host, self._run, self._run_view)

    async def delete_closed_rounds(self, fragment: int) -> None:
        """Delete the snapshots and claims of committed rounds that a listing has shown."""
        self._queue_closed_rounds(fragment)
        await self.delete_pending()

    def _queue_closed_rounds(self, fragment: int) -> None:
        """Queue the snapshots and claims of the fragment's committed rounds for deletion, and forget them."""
        for round in self._run_view.committed_rounds(fragment):
            nodes = self._run_view.snapshot_nodes.get(round, ())
            claims = self._run_view.claims.get(round, ())
            self._to_delete.update(SnapshotKey(round, node).path for node in nodes)
            self._to_delete.update(ClaimKey(round, number).path for number in claims)
            self._run_view.forget_round(round)

    async def delete_pending(self) -> None:
        """Delete the queued objects from the store. Payloads stay in the queue while a node joins."""
        # Several at a time: the task that lists the other nodes waits for this.
        while keys := self._next_deletions():
            self._to_delete.difference_update(keys)
            await asyncio.gather(*(self._host.mailbox.delete(key) for key in keys))

    def _next_deletions(self) -> list[str]:
        """Return the next batch of queued keys to delete. Payloads are left out while a node joins."""
        if not self._to_delete:
            return []
        keeps_payloads = self._run_view.nodes.has_joining_node()
        deletable = (key for key in self._to_delete if not (keeps_payloads and key.startswith(BLOBS)))
        return nsmallest(2 * PARALLEL_TRANSFERS, deletable)

    async def write_hint(self, latest: LatestCommit, *, force: bool = False) -> None:
        """Write a hint at the latest commit, from which nodes that join start to search, and replace older ones.

        Without ``force`` this happens at most once a heartbeat and every fourth commit.
        """
        if self._hinted_round == latest.round:
            return
        now = self._host.clock.now()
        min_seconds = max(self._host.timeouts.heartbeat_interval, 3.5 * (latest.expected_interval or 0.0))
        if not force and self._hinted_at is not None and now - self._hinted_at < min_seconds:
            return
        self._hinted_at = now
        self._hinted_round = latest.round
        await self._host.mailbox.put(CommitHintKey(latest.fragment, latest.round).path, b"{}")
        self._to_delete.update(
            key.path for key in self._run_view.hint_keys if key.fragment == latest.fragment and key.round < latest.round
        )

    # -- obsolete payloads ---------------------------------------------------------------------------------

    @property
    def _longest_gap(self) -> int:
        """The usual limit for versions between two full ones; doubled if copies upload in the background."""
        return self._run.settings.full_every * (2 if self._run.settings.commit_codec == AUTOMATIC else 1)

    def remember_sections(self, latest: LatestCommit) -> None:
        """Cache which payloads a commit names, so that its record needn't be read again, and drop an old entry."""
        self._sections_by_version[latest.version] = latest.sections
        cached_versions = (KEPT_VERSIONS + 1) * self._longest_gap + KEPT_VERSIONS
        self._sections_by_version.pop(latest.version - cached_versions, None)

    async def find_start(self, latest: LatestCommit) -> int | None:
        """Return the version whose full parameters are the starting point for loading a commit.

        Returns None if a record on the way there is missing.
        """
        named_version = find_full_version(latest.sections, latest.fragment_count)
        if named_version is None and self._run.settings.commit_codec != AUTOMATIC:
            return await self._find_full_version_before(latest, latest.version)
        return min(named_version or 0, latest.version)

    async def find_oldest_needed(self, latest: LatestCommit) -> int:
        """Return the oldest version of the fragment that must stay in the store; 0 if a record is missing.

        That is the second newest version with full parameters, or an older one that a slow reader may still need.
        """
        newest = await self.find_start(latest)
        if newest and latest.section("change") is not None and latest.poll_after:
            # Copies may be seconds apart. An export, or a joining node that no listing has shown yet, needs longer.
            recent_versions = int(min(self._host.timeouts.lease / latest.poll_after, self._run.settings.full_every))
            newest = max(min(newest, latest.version - recent_versions), 0)
        if not newest:
            return 0
        return await self._find_full_version_before(latest, newest) or 0

    async def _find_obsolete_outer_state(self, latest: LatestCommit) -> set[str]:
        """Return the keys of the outer optimizer's state from two versions ago, unless a newer version names them too.

        Returns nothing if one of the three records is missing.
        """
        old, *newer = [await self._read_keys(latest, latest.version - age) for age in range(KEPT_VERSIONS, -1, -1)]
        if not all(keys.parameters or keys.outer_state for keys in (old, *newer)):
            return set()
        return old.outer_state.difference(*(keys.outer_state for keys in newer))

    async def _find_obsolete_parameters(self, latest: LatestCommit) -> set[str]:
        """Return the keys of the parameters and changes from before the second newest full version.

        Returns nothing unless ``latest`` is the first to name a new full version, or if a record is missing. Later
        calls don't return the same versions again.
        """
        newest = find_full_version(latest.sections, latest.fragment_count)
        before = await self._read_sections(latest.fragment, latest.version - 1)
        if newest is None or newest == find_full_version(before, latest.fragment_count):
            return set()
        oldest_kept = await self._find_full_version_before(latest, newest)
        if oldest_kept is None:
            return set()

        kept: set[str] = set()
        for version in range(oldest_kept, latest.version + 1):
            kept |= (await self._read_keys(latest, version)).parameters
        obsolete: set[str] = set()
        first = max(oldest_kept - self._longest_gap, self._collected_version + 1, 1)
        for version in range(first, oldest_kept):
            obsolete |= (await self._read_keys(latest, version)).parameters
        self._collected_version = oldest_kept - 1
        return obsolete - kept - {section.key for section in self._run.manifest.parameters}

    def _is_from_earlier_round(self, key: str, latest: LatestCommit) -> bool:
        """Return whether a payload's key belongs to an earlier round of this fragment, after the initial version.

        This guards deletions, because a false record may name any other object.
        """
        round = parse_blob_round(key)
        fragments = self._run.fragment_count
        return round is not None and fragments <= round < latest.round and round % fragments == latest.fragment

    async def _find_full_version_before(self, latest: LatestCommit, newest: int) -> int | None:
        """Search the records before ``latest`` for the last version with full parameters that is older than ``newest``.

        Returns 0 (the initial parameters) if there is no other, and None if a record is missing.
        """
        for version in range(latest.version - 1, 0, -1):
            sections = await self._read_sections(latest.fragment, version)
            if not sections:
                return None
            full = find_full_version(sections, latest.fragment_count)
            if full is not None and full < newest:
                return full
        return 0

    async def _read_keys(self, latest: LatestCommit, version: int) -> PayloadKeys:
        """Return the keys of the payloads that a version of the fragment names; none if its record is missing."""
        sections = await self._read_sections(latest.fragment, version)
        parameters = {section.key for section in sections if section.name in PARAMETER_SECTIONS}
        return PayloadKeys(parameters, outer_state={section.key for section in sections} - parameters)

    async def _read_sections(self, fragment: int, version: int) -> Sequence[Section]:
        """Return the payloads that a version's record names, from the cache or the store; none if it is missing."""
        if version == 0:
            return (self._run.manifest.parameters[fragment],)
        if version < 0:
            return ()
        if version not in self._sections_by_version:
            commit = await read_round(self._host.mailbox, self._run.id, version * self._run.fragment_count + fragment)
            if not isinstance(commit, CommittedRound):
                return ()
            self._sections_by_version[version] = commit.record.sections
        return self._sections_by_version[version]


# -- orphans -----------------------------------------------------------------------------------------------


async def delete_orphans(host: Host, run: Run, run_view: RunView) -> None:
    """Delete old payloads that no record names, which a crash leaves behind.

    Deletes nothing while a node joins, or if a record is missing.
    """
    if run_view.nodes.has_joining_node():
        return

    keys = [entry.key async for entry in host.mailbox.list(BLOBS)]
    open_rounds = dict(run_view.open_rounds)  # the run goes on while the records are read
    referenced: set[str] = set()
    for fragment, open_round in open_rounds.items():
        newest = open_round // run.fragment_count - 1
        payloads = await read_referenced_payloads(host.mailbox, run.id, fragment, run.fragment_count, newest)
        if payloads is None:
            return
        referenced |= payloads

    # A commit may be about to name a copy that was uploaded in the background.
    kept_versions = KEPT_VERSIONS + (run.settings.full_every if run.settings.commit_codec == AUTOMATIC else 0)
    for key in keys:
        round = parse_blob_round(key)
        if round is None or key in referenced or round < run.fragment_count or not is_blob_key(key):
            continue
        if round + kept_versions * run.fragment_count < open_rounds[round % run.fragment_count]:
            if run_view.nodes.has_joining_node():
                return
            await host.mailbox.delete(key)


async def read_referenced_payloads(
    mailbox: Mailbox, run: str, fragment: int, fragment_count: int, newest: int
) -> set[str] | None:
    """Return the keys of all payloads that a fragment's records name, back to its second newest full version.

    Returns None if a record is missing: then any payload may be needed.

    Args:
        run: The run's id.
        newest: The version from which to go back.
    """
    referenced: set[str] = set()
    full_versions: set[int] = set()
    for version in range(newest, 0, -1):
        commit = await read_round(mailbox, run, version * fragment_count + fragment)
        if not isinstance(commit, CommittedRound):
            return None
        referenced.update(section.key for section in commit.record.sections)
        full_version = find_full_version(commit.record.sections, fragment_count)
        if full_version is not None:
            full_versions.add(full_version)
        # A record may name the copy of an earlier version, which only counts once the loop has got there.
        if sum(full_version >= version for full_version in full_versions) >= KEPT_VERSIONS:
            break
    return referenced
