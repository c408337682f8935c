"""``gradientmail gc``: deletes the files that crashed machines left in a run's mailbox, and compacts jobs.

It may run while nodes train, and can be interrupted at any time.

Special cases (Costs):

* An hour after a job has ended, ``gradientmail gc`` compacts each of its models to at most 5 bytes for each trained
  parameter. That downloads them, which on S3 can cost as much as a year of storage. A short job can grow by one copy.
"""

import asyncio
import posixpath
from collections.abc import Callable, Mapping
from dataclasses import asdict, dataclass, replace
from functools import partial

from gradientmail_core.errors import MailboxError, RunMismatch
from gradientmail_core.inspect.compaction import CompactionFailed, compact_job, count_idle_seconds
from gradientmail_core.inspect.gc_rules import (
    CHECKPOINT_RETENTION_SECONDS,
    DEFAULT_MIN_AGE_SECONDS,
    MIN_UPLOAD_AGE_SECONDS,
    MailboxContents,
    delete_garbage,
    find_garbage,
    read_mailbox,
)
from gradientmail_core.mailbox.store_info import SupportsUnfinishedWrites, UnfinishedWrites
from gradientmail_core.membership.run import Host
from gradientmail_core.session.admin.command_connection import Connection, run_connected
from gradientmail_core.tools.cli.project_run import find_project_run
from gradientmail_core.tools.cli.shared_options import DEFAULT_LEASE, Duration, JsonFile, LeaseTimeout, ProjectUrl
from gradientmail_core.tools.console import console, write_json
from gradientmail_core.utils.number_formatting import format_bytes

UPLOADS = "unfinished uploads"
UNRECOGNIZED_SHOWN = 5


@dataclass(frozen=True, slots=True)
class CollectedGarbage:
    """A summary of what ``gradientmail gc`` has deleted and kept. In a dry run, of what it would delete.

    Attributes:
        url: The mailbox.
        dry_run: Whether nothing was deleted.
        live_nodes: Nodes that may be running.
        removed: For each kind of object, the removed ``"objects"`` and ``"bytes"``.
        too_recent: Number of unneeded objects that stay because they are too young.
        unrecognized: Keys of objects that aren't the run's.
        notes: Sentences about anything else the user should know.
        requests: Number of requests to the store.
    """

    url: str
    dry_run: bool
    live_nodes: tuple[str, ...]
    removed: Mapping[str, Mapping[str, int]]
    too_recent: int
    unrecognized: tuple[str, ...]
    notes: tuple[str, ...]
    requests: int

    @property
    def objects(self) -> int:
        return sum(figures["objects"] for figures in self.removed.values())

    @property
    def size(self) -> int:
        """Bytes of the removed objects."""
        return sum(figures["bytes"] for figures in self.removed.values())


def collect_garbage(
    url: ProjectUrl = None,
    /,
    *,
    dry_run: bool = False,
    older_than: Duration = DEFAULT_MIN_AGE_SECONDS,
    checkpoints_older_than: Duration = CHECKPOINT_RETENTION_SECONDS,
    lease_timeout: LeaseTimeout = DEFAULT_LEASE,
    json_file: JsonFile = None,
) -> None:
    """Delete files that crashed machines left behind.

    Keeps everything that the run needs, and may run while nodes train. If a job has no running node, its kept models
    are stored in less space. That downloads and uploads them. To remove whole trainings, use `gradientmail clean`.

    Example: `gradientmail gc s3://my-bucket/run-1 --dry-run`

    Args:
        dry_run: Only show what would be deleted.
        older_than: Keep younger files. While a node is alive, unfinished uploads are kept for at least a day.
        checkpoints_older_than: Keep the last checkpoint of a node that may come back, if it is younger.
    """
    url = find_project_run().url if url is None else url
    with console.status("reading the mailbox") as progress:
        collect = partial(
            find_and_delete,
            report_progress=progress.update,
            min_age=older_than,
            checkpoint_age=checkpoints_older_than,
            lease_timeout=lease_timeout,
            dry_run=dry_run,
        )
        collected = asyncio.run(run_connected(url, lease_timeout, writes=True, work=collect))
    for line in format_lines(collected):
        console.print(line)
    if json_file is not None:
        write_json(json_file, asdict(collected))


async def find_and_delete(
    connection: Connection,
    report_progress: Callable[[str], None],
    *,
    min_age: float,
    checkpoint_age: float,
    lease_timeout: float,
    dry_run: bool,
) -> CollectedGarbage:
    """Delete the objects that a run no longer needs, in all its stages, and abort old unfinished uploads.

    A job without a running node is compacted first: full copies of its models replace their stored changes.

    Args:
        report_progress: Gets a short text about the current work.
        min_age: Objects that are younger than this many seconds stay.
        checkpoint_age: Seconds for which the last checkpoint of a node that may come back stays.
        lease_timeout: Seconds without a sign of life after which a node counts as down.
        dry_run: Only count what would be deleted, and change nothing.

    Raises:
        RunMismatch: If there is no run.
    """
    removed: dict[str, Mapping[str, int]] = {}
    live_nodes = dict[str, None]()  # an ordered set
    unrecognized = list[str]()
    too_recent = 0
    notes: list[str] = []
    may_compact = connection.protection is None or connection.protection.has_secret

    for stage in reversed(await connection.trainings.open_all()):
        contents = await read_mailbox(stage.host, connection.now())
        if contents.run is None and not contents.objects:
            raise RunMismatch(f"There is no run at {stage.host.mailbox.url}.", "Check the URL.")

        idle_seconds = count_idle_seconds(contents, lease_timeout) if may_compact else None
        if idle_seconds is not None and idle_seconds < min_age:
            notes.append("The job's last merge is too recent to compact it. Run gc later, or with --older-than 1s.")
        elif idle_seconds is not None:
            contents, new_notes = await _compact(stage.host, contents, report_progress, dry_run)
            notes += new_notes

        garbage = find_garbage(contents, min_age, lease_timeout, checkpoint_age)
        live_nodes |= {node: None for node, activity in contents.nodes.items() if activity.is_alive(lease_timeout)}
        unrecognized += [posixpath.join(stage.folder, entry.key) for entry in garbage.unrecognized]
        too_recent += len(garbage.too_recent)
        counts = garbage.count_by_kind()
        if not dry_run:
            report = partial(_report_deleted, report_progress, sum(map(len, garbage.by_kind.values())))
            counts = await delete_garbage(stage.host, garbage, lease_timeout, connection.now, report)
        for kind, figures in counts.items():
            removed[kind] = {unit: count + removed.get(kind, {}).get(unit, 0) for unit, count in figures.items()}

    upload_age = max(min_age, MIN_UPLOAD_AGE_SECONDS if live_nodes else 0.0)
    uploads, new_notes = await _remove_unfinished_writes(connection, upload_age, dry_run)
    notes += new_notes
    if uploads.count:
        removed = {**removed, UPLOADS: {"objects": uploads.count, "bytes": uploads.size}}

    if connection.store_info.versioned and removed:
        notes.append("The bucket keeps old versions: you pay for deleted files until a lifecycle rule deletes those.")
    if connection.store_info.object_lock and removed:
        notes.append("The bucket has object lock: you may pay for deleted files until their retention ends.")
    return CollectedGarbage(
        url=connection.host.mailbox.url,
        dry_run=dry_run,
        live_nodes=tuple(live_nodes),
        removed=removed,
        too_recent=too_recent,
        unrecognized=tuple(unrecognized),
        notes=tuple(dict.fromkeys(notes)),
        requests=connection.usage.requests,
    )


async def _compact(
    host: Host, contents: MailboxContents, report_progress: Callable[[str], None], dry_run: bool
) -> tuple[MailboxContents, list[str]]:
    """Upload full copies of an idle job's models, so that the stored changes that lead to them can be deleted.

    A dry run uploads nothing.

    Returns:
        ``contents`` with the keys that are still needed, and at most one note for the user. If the compaction fails,
        all keys count as needed.
    """
    try:
        compaction = await compact_job(host, contents, report_progress, dry_run=dry_run)
    except CompactionFailed as failure:
        everything = frozenset(entry.key for entry in contents.objects)
        return replace(contents, needed=everything), [f"The job wasn't compacted, because {failure}. Run gc again."]
    verb = "Would write up to" if dry_run else "Wrote"
    note = f"{verb} {format_bytes(compaction.written)} of full copies, which replace the changes of the job's models."
    return replace(contents, needed=compaction.needed), [note] if compaction.written else []


def _report_deleted(report_progress: Callable[[str], None], total: int, count: int) -> None:
    """Report the progress of a deletion, as "deleted 3 of 10"."""
    report_progress(f"deleted {count} of {total}")


async def _remove_unfinished_writes(
    connection: Connection, older_than: float, dry_run: bool
) -> tuple[UnfinishedWrites, list[str]]:
    """Abort the store's unfinished uploads that began over ``older_than`` seconds ago. A dry run only counts them.

    Returns:
        Their number and size, and a note for the user if the store failed. Stores that can't list unfinished uploads
        have none.
    """
    if not isinstance(connection.store, SupportsUnfinishedWrites):
        return UnfinishedWrites(), []
    try:
        return await connection.store.find_unfinished_writes(older_than, remove=not dry_run), []
    except MailboxError as error:
        return UnfinishedWrites(), [f"Unfinished uploads were not checked. {error}"]


def format_lines(collected: CollectedGarbage) -> list[str]:
    """Return the summary that ``gradientmail gc`` prints, line by line."""
    lines = [collected.url]
    for kind, figures in collected.removed.items():
        lines.append(f"  {kind:<20}{figures['objects']:>9,}{format_bytes(figures['bytes']):>12}")
    if collected.removed:
        verb = "Would delete" if collected.dry_run else "Deleted"
        lines.append(f"{verb} {collected.objects:,} files ({format_bytes(collected.size)}).")
    else:
        lines.append("Nothing to delete.")
    if collected.too_recent:
        lines.append(f"{collected.too_recent:,} more files are too recent or have no known age. Run gc again later.")
    if collected.live_nodes:
        lines.append(f"Running nodes: {', '.join(collected.live_nodes)}. Files that they may need were kept.")
    if collected.unrecognized:
        examples = ", ".join(key[:80] for key in collected.unrecognized[:UNRECOGNIZED_SHOWN])
        lines.append(f"Kept {len(collected.unrecognized):,} files that aren't part of the run, such as {examples}.")
    return [*lines, *collected.notes]
