"""Reads the committed parameters of a fragment back from the store.

A record names its ``parameters`` in full, as a ``change`` to the version before, or both. A node that
holds a recent version downloads only the changes since; a node that joins downloads the newest full version and the
changes after it. Both get the exact bytes that were committed: a change is added elementwise in fp32 and rounded to the
run's master format, as the aggregator did, and the record holds the digest of the result.

A record may also name a ``copy`` of an earlier version, which was uploaded in the background and counts as full.
So does a copy with a record of its own, see :mod:`gradientmail_core.protocol.copy_records`.

A round in which nothing was merged names the sections of the version before it, so two versions in a row may name the
same change. It counts once.
"""

import hashlib
from collections.abc import AsyncIterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import get_args

import numpy as np

from gradientmail_core.algorithms.default_codec import count_bytes
from gradientmail_core.algorithms.diloco import AUTOMATIC
from gradientmail_core.algorithms.outer_optimizers import round_to_codec
from gradientmail_core.algorithms.stored_precision import Dtype
from gradientmail_core.errors import RunMismatch
from gradientmail_core.events import CommitSkipped, ObjectIgnored
from gradientmail_core.mailbox.base import Mailbox
from gradientmail_core.membership.initial_model_transfer import BaseReader
from gradientmail_core.membership.lost_objects import MIN_FAILED_READS, read_until_lost
from gradientmail_core.membership.run import Host, Run
from gradientmail_core.node.learner.messages import LoadedCommit
from gradientmail_core.node.ledger.latest_commit import LatestCommit, make_initial_commit
from gradientmail_core.protocol.commit_log import CommittedRound, find_latest_commit, read_round
from gradientmail_core.protocol.committed_payloads import get_encoded_section, get_section
from gradientmail_core.protocol.copy_records import read_copy_record
from gradientmail_core.protocol.keys import MissingPayloadKey, parse_blob_round
from gradientmail_core.protocol.parallel_transfers import PARALLEL_TRANSFERS, run_together, transfer_each
from gradientmail_core.protocol.records import Manifest, Section
from gradientmail_core.protocol.strict_json import Rejected
from gradientmail_core.tensors.codecs import Codec, get_codec
from gradientmail_core.tensors.encoded_fragment import EncodedFragment, is_plain_fp32
from gradientmail_core.tensors.encoded_sums import add_encoded
from gradientmail_core.tensors.kernels import SPAN, checksum, for_spans, scratch
from gradientmail_core.tensors.model import FlatArray
from gradientmail_core.tensors.schema import FragmentLayout
from gradientmail_core.utils import large_arrays
from gradientmail_core.utils.clock import Clock

MAX_EXTRA_CHANGES = 3  # with 8 bits, one more would be as large as a full version


@dataclass(frozen=True, slots=True)
class VersionSource:
    """Reads the commit records and full parameters of one fragment's versions from the store.

    Attributes:
        base: The reader of the run's initial parameters. Without it, one is made when it is needed.
    """

    mailbox: Mailbox
    clock: Clock
    manifest: Manifest
    layout: FragmentLayout
    base: BaseReader | None = None

    async def read_full(self, section: Section) -> FlatArray | Rejected:
        """Download the full parameters that a section names, or return the reason why they can't be read."""
        if self.manifest.base and section == self.manifest.parameters[self.layout.fragment]:
            return await (self.base or BaseReader(self.mailbox, self.clock, self.manifest)).read(self.layout)
        return await get_section(self.mailbox, self.clock, section, self.layout)

    @property
    def master_codec(self) -> Codec:
        """The number format in which the run stores its committed parameters."""
        return _find_master_codec(self.manifest)

    async def read_sections(self, version: int) -> Sequence[Section] | None:
        """Read a version's record and return the payloads (sections) that it names; None if there is no such record."""
        if version == 0:
            return (self.manifest.parameters[self.layout.fragment],)
        commit = await read_round(self.mailbox, self.manifest.run, self.find_round(version))
        return commit.record.sections if isinstance(commit, CommittedRound) else None

    async def find_copy(self, version: int) -> Section | None:
        """Look up a full copy of the version that was recorded apart from its commit; return None if there is none."""
        return await read_copy_record(self.mailbox, self.manifest, self.find_round(version))

    def find_round(self, version: int) -> int:
        return version * len(self.manifest.plan) + self.layout.fragment


@dataclass(frozen=True, slots=True)
class Chain:
    """The payloads from which a version can be rebuilt: full parameters, and the changes to add to them.

    Attributes:
        start: The payload with the full parameters.
        changes: The changes after it, oldest first.
    """

    start: Section
    changes: tuple[Section, ...]


@dataclass(frozen=True, slots=True)
class HeldVersion:
    """A version of a fragment that is in memory already, so that a newer one only needs the changes since."""

    version: int
    sections: tuple[Section, ...]
    parameters: FlatArray


async def load_latest_commits(host: Host, run: Run, hints: Mapping[int, int]) -> list[LoadedCommit]:
    """Download the newest commit of every fragment, with its parameters.

    Args:
        hints: For each fragment, a round that was probably committed, from which the search starts.

    Raises:
        RunMismatch: The store has lost a fragment's parameters.
    """
    base = BaseReader(host.mailbox, host.clock, run.manifest)

    async def load(fragment: int) -> LoadedCommit:
        return await load_fragment(host, run, await find_newest_commit(host, run, fragment, hints), (), base)

    return await transfer_each(range(run.fragment_count), load)


async def find_newest_commit(host: Host, run: Run, fragment: int, hints: Mapping[int, int]) -> LatestCommit:
    """Search the store for a fragment's newest commit and return it, without its parameters.

    This is for a reader that hasn't followed the run.

    Args:
        hints: For each fragment, a round that was probably committed, so that the search takes few requests.
    """
    latest = make_initial_commit(run, fragment, host.clock.now())
    hint = hints.get(fragment)
    if hint is not None and hint % run.fragment_count == fragment:
        commit = await read_round(host.mailbox, run.id, hint)
        if isinstance(commit, CommittedRound):
            latest = latest.advance(commit, host.clock.now())
    latest = await _find_newer_commit(host, run, latest) or latest
    return await _limit_by_previous_commit(host, run, latest)


async def load_fragment(
    host: Host, run: Run, latest: LatestCommit, own: Sequence[FlatArray], base: BaseReader
) -> LoadedCommit:
    """Download the parameters of the ``latest`` commit or a newer one, for a reader that holds no version.

    If they are lost, the result has those of a slightly older version, and says so in ``skipped_version``.

    Args:
        own: The node's own parameters by fragment. The run continues from them if no node supplies the initial
            parameters that the commit needs. May be empty.
        base: The reader of the initial parameters.

    Raises:
        RunMismatch: The store has lost the parameters, and nothing can replace them.
    """
    layout = run.layouts[latest.fragment]
    source = VersionSource(host.mailbox, host.clock, run.manifest, layout, base)
    if run.manifest.base and base.measure_missing(layout) and await needs_initial_parameters(source, latest):
        initial = await base.wait_for(host, layout, asks=bool(own))
        # gc may have replaced them with a copy, whose record is new or was missed.
        if isinstance(initial, Rejected) and not await _has_recorded_copy(source, latest.version, MIN_FAILED_READS):
            return _continue_without_base(host, latest, own, initial)

    latest, parameters = await load_commit(host, run, source, latest)
    if isinstance(parameters, Rejected):
        older = await _load_older_commit(host, run, source, latest)
        if older is None:
            raise RunMismatch(
                f"The newest commit of fragment {latest.fragment} at {host.mailbox.url} cannot be read: "
                f"{latest.sections[0].key} is {parameters.reason}.",
                "Restore that object, or start a new run in another mailbox.",
            )
        host.emit(CommitSkipped(latest.fragment, latest.round, parameters.reason))
        latest = latest.restart_timing(host.clock.now())
        return LoadedCommit(latest, older.parameters, merged=False, skipped_version=latest.version, older=older.latest)
    return LoadedCommit(latest.restart_timing(host.clock.now()), parameters, merged=False)


async def needs_initial_parameters(source: VersionSource, latest: LatestCommit) -> bool:
    """Return whether a commit can only be loaded with the parameters with which the run began."""
    version = latest.version
    sections = latest.sections
    while (full_version := find_full_version(sections, latest.fragment_count)) is None:
        if source.manifest.algorithm.get("commit_codec") == AUTOMATIC:  # each commit names the newest full version
            break
        version -= 1
        if version < 0:
            return False
        sections = tuple(await source.read_sections(version) or ())
        if not sections:
            return False
    return not full_version and not await _has_recorded_copy(source, latest.version)


async def _has_recorded_copy(source: VersionSource, newest: int, attempts: int = 1) -> bool:
    """Return whether any version up to ``newest`` has a full copy with a record of its own, as only jobs make them.

    Each version is looked up ``attempts`` times.
    """
    versions = [*range(1, newest + 1)] if source.manifest.splits_work else []
    return any(await transfer_each(versions * attempts, source.find_copy))


def _continue_without_base(host: Host, latest: LatestCommit, own: Sequence[FlatArray], why: Rejected) -> LoadedCommit:
    """Return the commit with the node's ``own`` parameters, because the initial ones that it needs are missing.

    Raises:
        RunMismatch: The node has no parameters of its own. The message gives the reason in ``why``.
    """
    if not own:
        raise RunMismatch(
            f"The initial parameters of the run at {host.mailbox.url} are incomplete: a part is {why.reason}.",
            "Its nodes were ended before they had uploaded them. Start the training script once more, on any machine.",
        )
    host.emit(CommitSkipped(latest.fragment, latest.round, "no node has the parameters with which the run began"))
    latest = latest.restart_timing(host.clock.now())
    return LoadedCommit(latest, own[latest.fragment], merged=False, skipped_version=latest.version)


async def load_commit(
    host: Host, run: Run, source: VersionSource, latest: LatestCommit, held: HeldVersion | None = None
) -> tuple[LatestCommit, FlatArray | Rejected]:
    """Download the parameters of ``latest``, or of a newer commit if the older parameters are already deleted.

    If a payload is missing, this asks the other nodes to upload it again, and retries until it counts as lost.

    Args:
        held: A version in memory, to which only the changes since need to be added.

    Returns:
        The commit that was loaded, and its parameters. These are :class:`Rejected` if the store has lost them.
    """

    async def read() -> FlatArray | LatestCommit | Rejected:
        """Return the parameters. If they can't be read, return a newer commit to try instead, or the reason."""
        started_at = host.clock.now()
        parameters = await load_parameters(source, latest.version, latest.sections, held)
        if isinstance(parameters, Rejected):
            return await _find_newer_commit(host, run, latest) or parameters
        host.uploader.record_download(_count_new_bytes(latest, held, parameters.size), host.clock.now() - started_at)
        return parameters

    async def report_missing(rejected: Rejected) -> None:
        host.emit(ObjectIgnored(latest.sections[0].key, rejected.reason))
        await request_repair(host, latest.round)

    retry_seconds = min(1.0, host.timeouts.heartbeat_interval)
    while True:
        is_joining = held is None  # several nodes may join at once
        result: FlatArray | LatestCommit | Rejected = await read_until_lost(
            host, read, retry_seconds, jitter=is_joining, on_first_failure=report_missing
        )
        if not isinstance(result, LatestCommit):
            return latest, result
        latest = result


def _count_new_bytes(latest: LatestCommit, held: HeldVersion | None, parameters: int) -> int:
    """Return the least bytes that a node has downloaded to get from the ``held`` version to a commit's parameters.

    The run's initial parameters count for nothing, because a node usually has them.
    """
    known = held.sections if held is not None else ()
    codecs = {section.name: section.codec for section in latest.sections if section not in known}
    codec = codecs.get("change") or codecs.get("parameters")
    return count_bytes(codec, parameters) if codec and latest.version else 0


async def _find_newer_commit(host: Host, run: Run, latest: LatestCommit) -> LatestCommit | None:
    """Search the store for the fragment's newest commit; return None if none is newer than ``latest``."""
    newest = await find_latest_commit(host.mailbox, run.id, latest.fragment, run.fragment_count, latest.version)
    return None if newest is None else latest.advance(newest, host.clock.now())


async def _limit_by_previous_commit(host: Host, run: Run, latest: LatestCommit) -> LatestCommit:
    """Return the commit with its steps and timings capped at what is plausible after the commit before it.

    A node that has followed the run does this for each commit. One that joins has to read the earlier record for it.
    """
    if latest.version < 2 or latest.record is None:
        return latest
    previous = await read_round(host.mailbox, run.id, latest.round - run.fragment_count)
    if not isinstance(previous, CommittedRound):
        return latest
    now = host.clock.now()
    before = make_initial_commit(run, latest.fragment, now).advance(previous, now)
    return before.advance(CommittedRound(latest.record, latest.digest), now)


async def _load_older_commit(host: Host, run: Run, source: VersionSource, latest: LatestCommit) -> LoadedCommit | None:
    """Return the newest readable one of the last few versions before ``latest``, with its parameters, or None."""
    oldest = max(latest.version - MAX_EXTRA_CHANGES, -1)
    for version in range(latest.version - 1, oldest - 1, -1):
        older = make_initial_commit(run, latest.fragment, host.clock.now())
        if version:
            commit = await read_round(host.mailbox, run.id, version * run.fragment_count + latest.fragment)
            if not isinstance(commit, CommittedRound):
                continue
            older = older.advance(commit, host.clock.now())
        parameters = await load_parameters(source, version, older.sections)
        if not isinstance(parameters, Rejected):
            return LoadedCommit(older, parameters, merged=False)
    return None


async def request_repair(host: Host, round: int) -> None:
    """Ask the other nodes to write a lost payload of ``round`` again."""
    await host.mailbox.put(MissingPayloadKey(round).path, b"{}")


async def load_version(source: VersionSource, version: int) -> FlatArray | Rejected:
    """Return the parameters of any version whose payloads are still stored, or why they can't be read now."""
    sections = await source.read_sections(version)
    return await load_parameters(source, version, sections) if sections else Rejected("missing")


async def load_parameters(
    source: VersionSource, version: int, sections: Sequence[Section], held: HeldVersion | None = None
) -> FlatArray | Rejected:
    """Return the parameters of ``version``, whose record names ``sections``, or why they can't be read now.

    If the ``held`` version is recent enough, only the changes since are downloaded. Otherwise this starts from the
    newest full version.
    """
    if held is not None and has_same_parameters(sections, held.sections):
        return held.parameters
    since_full = version - (find_full_version(sections, len(source.manifest.plan)) or 0)
    max_changes = MAX_EXTRA_CHANGES
    if source.manifest.algorithm.get("commit_codec") == AUTOMATIC:
        max_changes += since_full  # starting from the full version would take these changes too
    if held is not None and version - held.version <= max_changes:
        changes = await _find_changes_since(source, version, sections, held)
        if changes:
            parameters = await _apply_changes(source, held.parameters, changes)
            if not isinstance(parameters, Rejected):
                return parameters
    return await _load_from_full_version(source, version, sections)


async def _find_changes_since(
    source: VersionSource, version: int, sections: Sequence[Section], held: HeldVersion
) -> list[Section] | None:
    """Return the changes from the held version to ``version``, oldest first, or None if a version has no change."""
    changes: list[Section] = []
    for number in range(version, held.version, -1):
        named = sections if number == version else await source.read_sections(number)
        change = find_section(named or (), "change")
        if change is None:
            return None
        if change not in changes and change not in held.sections:
            changes.insert(0, change)
    return changes


async def _load_from_full_version(
    source: VersionSource, version: int, sections: Sequence[Section]
) -> FlatArray | Rejected:
    """Load the newest full version up to ``version``, and apply the changes after it."""
    parameters: FlatArray | Rejected = Rejected("no record of a full version was found")
    async for chain in find_chains(source, version, sections):
        parameters = await source.read_full(chain.start)
        if not isinstance(parameters, Rejected):  # if only a copy is lost, an older one will do
            return await _apply_changes(source, parameters, chain.changes)
    return parameters


async def load_chain(source: VersionSource, chain: Chain) -> FlatArray | Rejected:
    """Download a chain's full parameters and add its changes; return the result, or why it can't be read now."""
    parameters = await source.read_full(chain.start)
    return parameters if isinstance(parameters, Rejected) else await _apply_changes(source, parameters, chain.changes)


async def find_chains(source: VersionSource, version: int, sections: Sequence[Section]) -> AsyncIterator[Chain]:
    """Yield the ways to load a version, shortest first: each is a full copy and the changes after it.

    This reads the earlier records one by one, as far as the caller iterates.

    Args:
        sections: The payloads that the version's record names.
    """
    changes: list[Section] = []
    copies: dict[int | None, Section] = {}  # by version; a later record names the copy of an earlier version
    named: Sequence[Section] | None = sections
    while named is not None:
        full = find_section(named, "parameters")
        change = find_section(named, "change")
        later_changes = tuple(later for later in changes if later != change)
        copy = find_section(named, "copy")
        if copy is not None:
            copies[find_full_version([copy], len(source.manifest.plan))] = copy
        start = full or copies.get(version)
        if start is not None:
            yield Chain(start, later_changes)
        if full is not None or change is None:
            return

        recorded_copy, named = await run_together(source.find_copy(version), source.read_sections(version - 1))
        if recorded_copy is not None and recorded_copy != start:
            yield Chain(recorded_copy, later_changes)
        if change not in changes:
            changes.insert(0, change)
        version -= 1


async def _apply_changes(
    source: VersionSource, parameters: FlatArray, changes: Sequence[Section]
) -> FlatArray | Rejected:
    """Download the changes, oldest first, and return ``parameters`` with them added.

    Returns :class:`Rejected` if one can't be read, or if the result doesn't have the digest that the last one names.
    """
    download = partial(get_encoded_section, source.mailbox, source.clock, layout=source.layout)
    for first in range(0, len(changes), PARALLEL_TRANSFERS):
        for change in await transfer_each(changes[first : first + PARALLEL_TRANSFERS], download):
            if isinstance(change, Rejected):
                return change
            parameters = await source.clock.compute(partial(apply_change, parameters, change, source.master_codec))
    if changes:
        result = await source.clock.compute(partial(digest_result, source.manifest, parameters))
        if result != changes[-1].result_sha256:
            return Rejected("the changes make other parameters than the record names")
    return parameters


def apply_change(
    parameters: FlatArray, change: EncodedFragment, master: Codec, out: FlatArray | None = None
) -> FlatArray:
    """Return the parameters after a change, rounded to the ``master`` format, in ``out`` or in a new array."""
    result = large_arrays.empty(parameters.size) if out is None else out

    def apply(start: int, stop: int) -> None:
        part = result[start:stop]
        if not add_encoded([change], [1.0], start, part, parameters[start:stop]):
            np.add(parameters[start:stop], change.read(start, stop, part), out=part)
        round_to_codec(part, master)

    for_spans(result.size, apply)
    return result


def digest_result(manifest: Manifest, parameters: FlatArray) -> str:
    """Return the checksum or digest that a commit's record stores for the parameters that result from its change."""
    if manifest.conventions.has_result_checksums:
        return checksum(parameters)
    return digest_parameters(parameters, _find_master_codec(manifest))


def _find_master_codec(manifest: Manifest) -> Codec:
    """Return the number format of the run's committed parameters: its ``master_dtype``, or fp32 if that isn't valid."""
    name = manifest.algorithm.get("master_dtype")
    return get_codec(name if isinstance(name, str) and name in get_args(Dtype) else "F32")


def digest_parameters(parameters: FlatArray, codec: Codec) -> str:
    """Return the digest that a payload of these parameters in ``codec`` would have."""
    assert codec.elementwise, "other codecs don't store parameters"
    if is_plain_fp32(codec):
        return hashlib.sha256(parameters.data).hexdigest()
    digest = hashlib.sha256()
    for start in range(0, parameters.size, SPAN):
        values = parameters[start : start + SPAN]
        (part,) = codec.parts(values.size)
        encoded = scratch("digest", part.nbytes, np.uint8)
        codec.encode(values, [encoded])
        digest.update(encoded.data)
    return digest.hexdigest()


def find_section(sections: Sequence[Section], name: str) -> Section | None:
    """Return the payload of that name among a record's ``sections``, such as ``"change"``; None if there is none."""
    return next((section for section in sections if section.name == name), None)


def find_full_version(sections: Sequence[Section], fragments: int) -> int | None:
    """Return the version of the full parameters or copy among a record's ``sections``; None if there is neither.

    Args:
        fragments: The number of fragments in the run.
    """
    full = find_section(sections, "parameters") or find_section(sections, "copy")
    round = None if full is None else parse_blob_round(full.key)
    return None if round is None else round // fragments


def has_same_parameters(sections: Sequence[Section], others: Sequence[Section]) -> bool:
    """Return whether two versions of a fragment name the same parameters."""
    return all(find_section(sections, name) == find_section(others, name) for name in ("parameters", "change"))
