"""Converts a run of the first release (git commit c57d8d8) to format 1, in a folder of its mailbox.

The old objects are only read. The same old objects always give the same new ones, and the manifest comes last: until
then nobody sees the folder, so a conversion can be interrupted anywhere and repeated.
"""

import asyncio
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Final, TypeAlias

from gradientmail_core.algorithms.diloco import parse_diloco
from gradientmail_core.algorithms.gossip import ALGORITHM_NAME as GOSSIP_NAME
from gradientmail_core.algorithms.gossip import parse_gossip
from gradientmail_core.errors import RunMismatch, RunNotFound
from gradientmail_core.events import NodeWaiting, join_names
from gradientmail_core.inspect.history import PARALLEL_READS
from gradientmail_core.inspect.run_reader import find_node_activity, list_objects, read_run
from gradientmail_core.mailbox.nested import NestedMailbox
from gradientmail_core.membership.remote_checkpoint_storage import (
    REMOTE_CHECKPOINTS,
    RemoteCheckpointStore,
    parse_checkpoint_key,
)
from gradientmail_core.membership.run import Host, Run
from gradientmail_core.membership.run_lookup import FoundRun, find_run
from gradientmail_core.migrate.older_states import load_any_checkpoint, upgrade_checkpoint
from gradientmail_core.migrate.tape.converted_mailbox import CONVERTED_FOLDER, has_converted_run
from gradientmail_core.migrate.tape.tape_view import TapeView, find_old_key, view_tape_run
from gradientmail_core.migrate.tape.translation import (
    remap_session_commits,
    translate_session_state,
    translate_trainer_state,
)
from gradientmail_core.node.ledger.latest_commit import make_initial_commit
from gradientmail_core.protocol.commit_log import CommittedRound, find_latest_commit, read_round
from gradientmail_core.protocol.create_once import bounded_get
from gradientmail_core.protocol.gossip_records import GOSSIP, MeanKey, RosterKey, parse_gossip_key
from gradientmail_core.protocol.keys import BLOBS, LIVE, MANIFEST, CommitHintKey, commit_key, is_blob_key
from gradientmail_core.protocol.records import MAX_MANIFEST_BYTES, MAX_RECORD_BYTES, RoundRecord, digest
from gradientmail_core.protocol.saved_state import SavedState
from gradientmail_core.utils.polling import PAID

Progress: TypeAlias = Callable[[str], None]
MovedCommits: TypeAlias = dict[str, tuple[int, str]]
"""Maps the digest of each old record to the version and the digest of the converted record."""

SHARED_WORK: Final = ("units/", "ranks/", "barriers/")
MAX_VOID_ROUNDS: Final = 100_000  # enough for 40 million steps at the old default interval; more is a false record


@dataclass(frozen=True, slots=True)
class Conversion:
    """The result of converting a run of the first release.

    Attributes:
        is_new: False if there was nothing to convert.
        checkpoints: The nodes whose remote checkpoints were converted.
        notes: Warnings for the user, as sentences.
    """

    is_new: bool
    checkpoints: tuple[str, ...] = ()
    notes: tuple[str, ...] = ()


async def convert_run(host: Host, now: Callable[[], float], progress: Progress = lambda text: None) -> Conversion:
    """Copy a run of the first release to a folder of its mailbox, in format 1. This is ``gradientmail migrate``.

    Does nothing if the run is newer, or was converted already. If nodes have not left the run, this emits
    :class:`NodeWaiting`, and waits until they count as down.

    Args:
        host: Gives access to the run's mailbox.
        now: Returns the store's time.
        progress: Receives a short text about the current step.

    Raises:
        RunNotFound: If there is no run.
        RunMismatch: If its nodes still train.
    """
    source = await view_tape_run(host)
    target = replace(host, mailbox=NestedMailbox(host.mailbox, CONVERTED_FOLDER))
    if await has_converted_run(host.mailbox):
        return Conversion(False, notes=await _describe_later_training(source, target))
    found = await find_run(source)
    if found is None:
        raise RunNotFound(f"There is no run at {host.mailbox.url}.", "Check the URL, or start a node.")
    if not isinstance(source.mailbox, TapeView):
        return Conversion(False)
    await _wait_until_stopped(source, now())
    live = await list_objects(source.mailbox, LIVE)

    # Convert the commits, and note the payloads that the newest ones need.
    old_manifest = await bounded_get(host.mailbox, MANIFEST, MAX_MANIFEST_BYTES)
    moved: MovedCommits = {digest(old_manifest or b""): (0, found.digest)}
    needed_payloads = {section.key for section in found.manifest.parameters}
    if found.manifest.algorithm.get("name") == GOSSIP_NAME:
        parse_gossip(found.manifest.algorithm)
        await _copy(source, target, [entry.key for entry in live if _is_lasting_gossip(entry.key)])
    else:
        run = Run(found.manifest, found.digest, found.layouts, parse_diloco(found.manifest.algorithm))
        for fragment in range(run.fragment_count):
            progress(f"converting the commits of fragment {fragment}")
            newest = await _convert_commits(source, target, run, fragment, moved)
            needed_payloads.update(section.key for section in (newest.sections if newest is not None else ()))

    # Copy the payloads, the state of shared work, and the checkpoints.
    notes = await _copy_payloads(source, target, needed_payloads, progress)
    for prefix in SHARED_WORK:
        await _copy(source, target, [entry.key for entry in await list_objects(source.mailbox, prefix)])
    checkpoints, checkpoint_notes = await _convert_checkpoints(source, target, found, moved, progress)

    # Mark all old nodes as having left (x), or new nodes would wait for the old aggregators.
    for activity in find_node_activity(live, now(), ()).values():
        await target.mailbox.put(replace(activity.heartbeat, state="x").path, b"{}")

    # The manifest makes the folder visible, so it comes last, and only if no old node has written meanwhile.
    if set(await list_objects(source.mailbox, LIVE)) != set(live):
        raise _make_still_training_error(host)
    await _copy(source, target, [MANIFEST])
    return Conversion(True, checkpoints, (*notes, *checkpoint_notes))


async def _wait_until_stopped(source: Host, now: float) -> None:
    """Wait until all nodes that haven't left the run count as down, because their leases have expired.

    ``now`` is the store's time. Raises :class:`RunMismatch` if a node writes something during the wait.
    """
    stored_run = await read_run(source, now)
    nodes = stored_run.nodes if stored_run is not None else {}
    alive = {name: activity for name, activity in nodes.items() if activity.is_alive(source.timeouts.lease)}
    youngest_age = min((activity.age or 0.0 for activity in alive.values()), default=source.timeouts.lease)
    until = source.clock.now() + source.timeouts.lease - youngest_age
    listed = set(await list_objects(source.mailbox, LIVE))
    if alive:
        seconds = source.timeouts.lease - youngest_age
        source.emit(NodeWaiting(f"Waiting {seconds:.0f} s to be sure that {join_names(list(alive))} stopped."))
    started_at = source.clock.now()
    while (remaining_seconds := until - source.clock.now()) > 0:
        await source.clock.sleep(PAID.pause(source.clock.now() - started_at, remaining_seconds))
        if set(await list_objects(source.mailbox, LIVE)) != listed:
            raise _make_still_training_error(source)


def _make_still_training_error(host: Host) -> RunMismatch:
    """Return the error that tells the user to stop the old nodes before converting their run."""
    return RunMismatch(
        f"Nodes still write to the run at {host.mailbox.url}, and the converted run would miss their training.",
        "Stop them, and run this command again.",
    )


async def _describe_later_training(source: Host, target: Host) -> tuple[str, ...]:
    """Return a warning if nodes of the old version have trained since the conversion, and else an empty tuple."""
    if not isinstance(source.mailbox, TapeView):
        return ()
    old = await read_run(source, 0.0)
    new = await read_run(target, 0.0)
    if old is None or new is None:
        return ()
    is_behind = False
    for record in (chain.records[0] for chain in old.chains if chain.records):
        state = await read_round(target.mailbox, record.run, record.round)
        is_behind |= not isinstance(state, CommittedRound) or state.record.sections != record.sections
    if not is_behind:
        return ()
    return (
        f"Nodes of the old version have trained since the conversion, and the converted run lacks that. To convert it "
        f"again, delete the folder {CONVERTED_FOLDER}/, with all that was trained there.",
    )


# -- commits -----------------------------------------------------------------------------------------------


async def _convert_commits(
    source: Host, target: Host, run: Run, fragment: int, moved: MovedCommits
) -> RoundRecord | None:
    """Write the converted commit records of one fragment (a part of the model), and add them to ``moved``.

    Each record names the digest of the previous one, so the whole chain is linked again.

    Returns:
        The newest converted record, or None if the fragment has no commit.
    """
    assert isinstance(source.mailbox, TapeView)
    fragment_count = run.fragment_count
    original = source.mailbox.original
    latest = await find_latest_commit(source.mailbox, run.id, fragment, fragment_count, 0)
    if latest is None:
        return None

    async def read(round: int) -> tuple[RoundRecord, str]:
        """Return a round's translated record, and the digest of the record as the old version stored it."""
        state = await read_round(source.mailbox, run.id, round)
        key = find_old_key(commit_key(round, state.slot))
        body = await bounded_get(original, key, MAX_RECORD_BYTES)
        if not isinstance(state, CommittedRound) or body is None:
            raise RunMismatch(
                f"The commit record {key} of the run at {original.url} can't be read.",
                "Run this command again. If that doesn't help, restore the object, or export the model.",
            )
        return state.record, digest(body)

    rounds = range(fragment_count + fragment, latest.record.round + 1, fragment_count)
    chain: list[RoundRecord] = []
    old_digest = ""
    previous_digest = run.digest
    for start in range(0, len(rounds), PARALLEL_READS):
        chain = chain[-1:]  # keeps one record that is already written, because pad_commits needs the last two
        for record, old_digest in await asyncio.gather(*map(read, rounds[start : start + PARALLEL_READS])):
            chain.append(replace(record, prev=previous_digest))
            previous_digest = digest(chain[-1].encode())
            moved[old_digest] = record.round // fragment_count, previous_digest
        await _write_records(target, chain[1:] if start else chain)

    padding = pad_commits(run, chain)
    await _write_records(target, padding)
    newest = (*chain, *padding)[-1]
    moved[old_digest] = newest.round // fragment_count, digest(newest.encode())  # the last old record, after padding
    await target.mailbox.put(CommitHintKey(fragment, newest.round).path, b"{}")
    return newest


def pad_commits(run: Run, chain: Sequence[RoundRecord]) -> list[RoundRecord]:
    """Return the empty rounds to append to a fragment's ``chain`` of records, so that nodes accept its last step.

    Today's nodes limit how far the step may advance per round. An old run whose rounds were very late exceeds that
    limit, so it needs more rounds. Raises :class:`RunMismatch` if it would need implausibly many.
    """
    records = list(chain[-2:])
    while not _is_step_accepted(run, records[-2:]):
        last = records[-1]
        if len(records) > MAX_VOID_ROUNDS:
            raise RunMismatch(
                f"Round {chain[-1].round} claims the step {last.newest_step:,}, which the run can't have reached.",
                "Export the model, and begin a new run with it.",
            )
        void = replace(last, participants=(), refusals=(), unlisted_participants=0, cosine=None, skipped=None)
        records.append(replace(void, round=last.round + run.fragment_count, prev=digest(last.encode())))
    return records[len(chain[-2:]) :]


def _is_step_accepted(run: Run, records: Sequence[RoundRecord]) -> bool:
    """Return True if a joining node would accept the step of the last record without limiting it.

    This must hold both if the node reads only that record, and if it has read the previous record before.
    """
    last = records[-1]
    initial = make_initial_commit(run, last.round % run.fragment_count, 0.0)
    previous = initial.advance(CommittedRound(records[0], ""), 0.0) if len(records) > 1 else initial
    return all(
        commit.advance(CommittedRound(last, ""), 0.0).newest_step == last.newest_step for commit in (initial, previous)
    )


async def _write_records(target: Host, records: Sequence[RoundRecord]) -> None:
    """Write commit records to the converted run, several at a time."""
    for start in range(0, len(records), PARALLEL_READS):
        part = records[start : start + PARALLEL_READS]
        await asyncio.gather(*(target.mailbox.put(commit_key(record.round, 0), record.encode()) for record in part))


# -- other objects -----------------------------------------------------------------------------------------


def _is_lasting_gossip(key: str) -> bool:
    """Return True for a gossip object that a joining node needs: a round's roster, or a full mean of the model.

    The other objects are only for the nodes that took part in a round.
    """
    parsed = parse_gossip_key(key) if key.startswith(GOSSIP) else None
    return isinstance(parsed, RosterKey) or (isinstance(parsed, MeanKey) and parsed.full)


async def _copy(source: Host, target: Host, keys: Iterable[str], size: int | None = None) -> list[str]:
    """Copy objects from the old run to the converted one, and return the keys of the missing ones.

    They are copied one after the other, because each may fill the memory. ``size`` is the most bytes to expect of each.
    """
    missing = []
    for key in keys:
        body = await source.mailbox.get(key, limit=size)  # the time for a download depends on the limit
        if body is None:
            missing.append(key)
        else:
            await target.mailbox.put(key, body)
    return missing


async def _copy_payloads(source: Host, target: Host, needed: set[str], progress: Progress) -> list[str]:
    """Copy all payloads (the files with parameters) that an earlier attempt hasn't copied.

    Returns a warning for each key in ``needed`` that the store has lost.
    """
    sizes = {entry.key: entry.size for entry in await list_objects(source.mailbox, BLOBS) if is_blob_key(entry.key)}
    copied = {entry.key for entry in await list_objects(target.mailbox, BLOBS)}
    keys = sorted((needed | sizes.keys()) - copied)
    missing = []
    for number, key in enumerate(keys, 1):
        progress(f"copying payload {number} of {len(keys)}")
        missing += await _copy(source, target, [key], sizes.get(key))
    return [
        f"The store has lost {key}. Nodes continue from the newest version that they can read."
        for key in missing
        if key in needed
    ]


async def _convert_checkpoints(
    source: Host, target: Host, found: FoundRun, moved: Mapping[str, tuple[int, str]], progress: Progress
) -> tuple[tuple[str, ...], list[str]]:
    """Convert the newest remote checkpoint of each node, so that it refers to the converted commits.

    Returns:
        The names of the nodes whose checkpoint was converted, and a warning for each unusable checkpoint.
    """
    keys = [parse_checkpoint_key(entry.key) for entry in await list_objects(source.mailbox, REMOTE_CHECKPOINTS)]
    load_unchanged = partial(load_any_checkpoint, upgrade=lambda state: state)
    converted = []
    warnings = list[str]()
    for node in sorted({key.node for key in keys if key is not None}):
        progress(f"converting the remote checkpoint of {node}")
        reader = replace(source, node=node, emit=lambda event: warnings.append(f"Warning: {event}."))
        old = await RemoteCheckpointStore(reader, found.manifest.run).load_newest(load_unchanged)
        if old is None:
            continue
        session = old.plain.get("session")
        if isinstance(session, dict):
            session = remap_session_commits(translate_session_state(session), moved)
        plain = {"trainer": translate_trainer_state(old.plain.get("trainer")), "session": session}
        state = upgrade_checkpoint(SavedState(old.arrays, plain))
        await RemoteCheckpointStore(replace(target, node=node), found.manifest.run).save(state)
        converted.append(node)
    return tuple(converted), warnings
