"""Shrinks an idle job's mailbox, so that each kept model is stored in only one way.

A version of a fragment is stored as a full copy and a *chain* of changes since. A model that needs many changes gets a
new full copy. All copies are written, read back and recorded first. Then a new list of the kept models stops nodes from
keeping an older version. Only then is anything garbage, so a crash loses nothing.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final

from gradientmail_core.algorithms.default_codec import count_bytes
from gradientmail_core.inspect.gc_rules import MailboxContents
from gradientmail_core.inspect.run_reader import RunContents
from gradientmail_core.membership.lost_objects import MIN_FAILED_READS
from gradientmail_core.membership.run import Host
from gradientmail_core.membership.store_capabilities import adapt_mailbox, capabilities_from
from gradientmail_core.node.aggregator.full_copy_upload import JOINING_CHANGES
from gradientmail_core.node.rounds.commit_reader import (
    Chain,
    VersionSource,
    find_chains,
    find_full_version,
    load_chain,
)
from gradientmail_core.node.syncer.old_version_cleanup import PARAMETER_SECTIONS
from gradientmail_core.protocol.committed_payloads import content_digest, encode_section, get_section
from gradientmail_core.protocol.copy_records import record_copy
from gradientmail_core.protocol.create_once import Created, create_once
from gradientmail_core.protocol.kept_records import KeptList, kept_key
from gradientmail_core.protocol.keys import base_key, blob_key
from gradientmail_core.protocol.records import Section
from gradientmail_core.protocol.strict_json import Rejected
from gradientmail_core.tensors.model import FlatArray

WRITER: Final = "gradientmail-gc"
"""Takes the place of a node's name in the keys of copies. It is constant, so a second attempt writes the same keys."""
MAX_ADDED_COPIES: Final = 1.15
"""A model gets a new full copy if its payloads add more than this to the store, in multiples of a full copy.

A copy with two small changes isn't worth writing again.
"""


@dataclass(frozen=True, slots=True)
class Compaction:
    """The result of compacting a job's stored models.

    Attributes:
        needed: The keys of the payloads that the job still needs. All others can be deleted.
        written: The bytes of the new full copies.
    """

    needed: frozenset[str]
    written: int


class CompactionFailed(Exception):
    """Raised if a job can't be compacted, so that it keeps all its payloads. The message says why."""


def count_idle_seconds(contents: MailboxContents, lease_timeout: float) -> float | None:
    """Return the seconds since a job's last commit, or None if the job can't be compacted now.

    It can't if the run is no job, if a node is up, if a fragment has no commit of known age, or if older versions of
    the library must be able to read it.
    """
    run = contents.run
    if run is None or contents.kept is None or not run.definition.manifest.conventions.allows_compaction:
        return None
    ages = [chain.age for chain in run.chains if chain.age is not None]
    if len(ages) < run.fragment_count or any(node.is_alive(lease_timeout) for node in contents.nodes.values()):
        return None
    return min(ages)


async def compact_job(
    host: Host,
    contents: MailboxContents,
    report_progress: Callable[[str], None],
    *,
    dry_run: bool = False,
    writes_copies: bool = True,
) -> Compaction:
    """Write full copies of an idle job's kept and newest models, where that makes many stored changes needless.

    It also writes a new list of the kept models. It deletes nothing: the result says which payloads must stay.

    Args:
        report_progress: Called with a line of text for each fragment.
        dry_run: Write nothing, and only estimate the result.
        writes_copies: With False, no model is transferred: each keeps its shortest stored chain.

    Raises:
        CompactionFailed: A model can't be read, or another process has changed the job meanwhile.
    """
    run = contents.run
    kept = contents.kept
    assert run is not None and kept is not None, "only a job is compacted"
    manifest = run.definition.manifest
    host = replace(host, mailbox=adapt_mailbox(host, capabilities_from(manifest)))
    sizes = {entry.key: entry.size for entry in contents.objects}

    compactors = []
    for layout, newest in zip(run.definition.layouts, run.chains, strict=True):
        report_progress(f"compacting fragment {layout.fragment + 1} of {run.fragment_count}")
        compactor = _FragmentCompactor(host, VersionSource(host.mailbox, host.clock, manifest, layout), sizes, dry_run)
        await compactor.compact(kept, newest.version, writes_copies=writes_copies)
        # The newest commit's other payloads stay too, such as the outer optimizer's state.
        sections = newest.records[0].sections if newest.records else ()
        compactor.needed |= {section.key for section in sections if section.name not in PARAMETER_SECTIONS}
        compactors.append(compactor)
    updated = _update_kept_list(kept, run, [compactor.starts for compactor in compactors])
    if updated != kept and not dry_run:
        body = replace(updated, nonce=host.new_nonce()).encode()
        if not isinstance(await create_once(host.mailbox, host.clock, kept_key(contents.kept_count), body), Created):
            raise CompactionFailed("another process has changed its kept models")
    needed = frozenset(key for compactor in compactors for key in compactor.needed)
    return Compaction(needed, sum(compactor.written for compactor in compactors))


def _update_kept_list(kept: KeptList, run: RunContents, starts: Sequence[Mapping[int, int]]) -> KeptList:
    """Return the list of kept models, changed so that each model loads from the full copy that compaction chose.

    The floors, from which on cleanup spares everything, move to the full copies of the newest model.

    Args:
        starts: For each fragment, a mapping from each kept version to the full version from which it is loaded.

    Raises:
        CompactionFailed: A model would start from an older full version than before.
    """

    def find_starts(versions: Sequence[int], before: Sequence[int]) -> tuple[int, ...]:
        """Return the full version that each fragment's version is loaded from. Raises if one is below ``before``."""
        new_starts = tuple(start_of[version] for start_of, version in zip(starts, versions, strict=True))
        if any(new < old for new, old in zip(new_starts, before, strict=True)):
            raise CompactionFailed("a full copy of a model wasn't found")  # and older payloads may be deleted any time
        return new_starts

    models = tuple(replace(model, starts=find_starts(model.versions, model.starts)) for model in kept.models)
    return replace(kept, models=models, floors=find_starts([chain.version for chain in run.chains], kept.floors))


class _FragmentCompactor:
    """Decides for each kept version of one fragment whether it keeps its stored changes or gets a full copy.

    Args:
        source: Reads the fragment's versions from the mailbox.
        sizes: The bytes of each listed object, by key.
        dry_run: Write no copies, and only count their bytes.

    Attributes:
        needed: The keys of the payloads that these versions need.
        starts: For each of these versions, the full version from which it is loaded.
        written: The bytes of the new copies.
    """

    def __init__(self, host: Host, source: VersionSource, sizes: Mapping[str, int], dry_run: bool) -> None:
        self._host = host
        self._source = source
        self._sizes = dict(sizes)
        self._dry_run = dry_run
        self._full_bytes = count_bytes(source.master_codec.name, source.layout.size)
        self.needed: set[str] = set()
        self.starts: dict[int, int] = {}
        self.written = 0

    async def compact(self, kept: KeptList, newest: int, *, writes_copies: bool) -> None:
        """Write a full copy of each kept or newest version that needs too many changes, and fill the attributes.

        It goes from old to new, because a version may only need a few changes more than the one before.

        Args:
            newest: The fragment's newest version.
            writes_copies: With False, only the attributes are filled.

        Raises:
            CompactionFailed: There is a still newer version, or a version can't be read or copied.
        """
        fragment = self._source.layout.fragment
        for _ in range(MIN_FAILED_READS):  # a single missed answer makes an older commit look like the newest
            if await self._source.read_sections(newest + 1) is not None:
                raise CompactionFailed("it has a newer commit")
        for version in sorted({newest, *(model.versions[fragment] for model in kept.models)}):
            chain = await self._find_chain(version)
            keys = self._list_keys(chain)
            is_large = self._measure_in_copies(keys - self.needed) > MAX_ADDED_COPIES
            slows_joining = version == newest and self._measure_in_copies(keys) > 1 + JOINING_CHANGES
            if writes_copies and chain.changes and (is_large or slows_joining):
                await self._write_copy(version, chain)
                self.starts[version] = version
            else:
                self.needed |= keys
                self.starts[version] = find_full_version([chain.start], len(self._source.manifest.plan)) or 0
                raises_floor = version == newest and self.starts[version] > kept.floors[fragment]
                if raises_floor and writes_copies and not self._dry_run:
                    await self._load(version, chain)  # the older copy is about to go, which could replace a damaged one

    def _measure_in_copies(self, keys: set[str]) -> float:
        """Return the total size of these objects, in multiples of one uncompressed full copy of the fragment."""
        return sum(self._sizes[key] for key in keys) / self._full_bytes

    def _list_keys(self, chain: Chain) -> set[str]:
        """Return the keys of all objects needed to load a chain: its full parameters and its changes."""
        manifest = self._source.manifest
        fragment = self._source.layout.fragment
        keys = {change.key for change in chain.changes}
        if manifest.base and chain.start == manifest.parameters[fragment]:
            return keys | {base_key(part.sha256) for part in manifest.base[fragment]}
        return keys | {chain.start.key}

    async def _find_chain(self, version: int) -> Chain:
        """Return the shortest way to load a version, as a full copy and changes that the store all lists.

        Raises :class:`CompactionFailed` if there is none.
        """
        for _ in range(MIN_FAILED_READS):
            async for chain in find_chains(self._source, version, await self._source.read_sections(version) or ()):
                if self._list_keys(chain) <= self._sizes.keys():
                    return chain
        raise self._make_read_error(version, "a payload is missing")

    async def _load(self, version: int, chain: Chain) -> FlatArray:
        """Download a chain and return the parameters of its version, or raise :class:`CompactionFailed`."""
        values = await load_chain(self._source, chain)
        if isinstance(values, Rejected):
            raise self._make_read_error(version, values.reason)
        return values

    async def _write_copy(self, version: int, chain: Chain) -> None:
        """Upload a compressed full copy of a version, check it by reading it back, and record it in the mailbox.

        A dry run only counts the bytes. Raises :class:`CompactionFailed` if a step fails.
        """
        if self._dry_run:
            self.written += self._full_bytes
            return
        host = self._host
        source = self._source
        codec = source.master_codec
        values = await self._load(version, chain)
        plain, sha256 = await host.clock.compute(lambda: encode_section("copy", source.layout, codec, values))
        body = await host.clock.compute(lambda: host.uploader.compress_body(plain, codec, "zstd"))
        key = blob_key(source.find_round(version), WRITER, content_digest("copy", sha256), compressed=body is not plain)
        copy = await source.find_copy(version) or Section("copy", key, sha256, codec.name)
        await host.mailbox.put(copy.key, body)
        stored = await get_section(host.mailbox, host.clock, copy, source.layout)
        if isinstance(stored, Rejected):
            raise self._make_read_error(version, f"its new copy: {stored.reason}")
        if not await record_copy(host.mailbox, host.clock, source.manifest.run, copy):
            raise CompactionFailed("another process has recorded a copy")
        self._sizes[copy.key] = memoryview(body).nbytes
        self.written += self._sizes[copy.key]
        self.needed.add(copy.key)

    def _make_read_error(self, version: int, reason: str) -> CompactionFailed:
        """Return the error which says that a version of this fragment can't be read, and why."""
        fragment = self._source.layout.fragment
        return CompactionFailed(f"version {version} of fragment {fragment} can't be read ({reason})")
