"""Lists a mailbox's trainings with their objects, and removes them, for ``gradientmail status`` and ``clean``."""

import asyncio
import re
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Final, Literal, TypeAlias

from gradientmail_core.inspect.gc_rules import MAX_PARALLEL_DELETES
from gradientmail_core.mailbox.base import Entry
from gradientmail_core.mailbox.conditional_write_probe import PROBE_PREFIX
from gradientmail_core.mailbox.protected import COPIES
from gradientmail_core.membership.run_lookup import RUN_PREFIXES
from gradientmail_core.protocol.create_once import create_once
from gradientmail_core.protocol.keys import JOB, MEMBERS
from gradientmail_core.protocol.order_records import ORDERS
from gradientmail_core.protocol.parallel_transfers import transfer_each
from gradientmail_core.protocol.strict_json import canonical_json
from gradientmail_core.protocol.training_records import TrainingRecord, training_key
from gradientmail_core.session.admin.command_connection import Connection
from gradientmail_core.session.trainings.progress import Progress, read_progress

State: TypeAlias = Literal["running", "finished", "stopped", "aborted", "empty", "removed"]

_MAILBOXES_OWN: Final = (f"{JOB}trainings/", f"{JOB}once/", ORDERS, MEMBERS, PROBE_PREFIX)
"""These are stored among the first run's objects, and serve all trainings. So does that run's manifest."""
_IN_FOLDER: Final = re.compile(r"(stage-([0-9]{1,6})-[0-9a-f]{8})/")
_EARLIER_BEST: Final = re.compile(rf"{JOB}best/([0-9]{{1,6}})-")


@dataclass(frozen=True, slots=True)
class ListedTraining:
    """One training of a mailbox, as the user sees it.

    Attributes:
        number: Counts the mailbox's trainings from 1. It stays the same if others are removed.
        record: Its newest record.
        state: ``aborted`` if it has lost its machines, and ``removed`` if the user has removed it.
        progress: How far it is.
        objects: Those of all its runs, under their stored names.
        is_shown: Whether the connection's run is one of them.
    """

    number: int
    record: TrainingRecord
    state: State
    progress: Progress
    objects: Sequence[Entry]
    is_shown: bool

    @property
    def size(self) -> int:
        """The bytes of its objects."""
        return sum(entry.size for entry in self.objects)

    @property
    def started(self) -> float:
        """When it was started, in seconds since 1970. Older records don't say, so their oldest object does."""
        start = self.record.start
        return start.time if start else min((entry.modified or 0.0 for entry in self.objects), default=0.0)

    @property
    def command(self) -> str:
        """Its command; empty if that wasn't stored."""
        return self.record.start.command if self.record.start else ""

    def as_json(self) -> dict[str, object]:
        """Return what ``status`` shows of it, for ``--json``."""
        fields = {name: getattr(self, name) for name in ("number", "started", "command", "state", "size", "is_shown")}
        return {**fields, "steps": self.progress.steps, "job_steps": self.progress.job_steps}


async def list_trainings(connection: Connection) -> list[ListedTraining]:
    """Return all trainings that the mailbox has ever had, oldest first."""
    stored = connection.trainings
    await stored.read()
    records = {record.training: record for record in stored.history}
    objects = await _assign_objects(connection)
    stages = await stored.open_all()

    async def describe(number: int, record: TrainingRecord) -> ListedTraining:
        own = objects[record.training]
        if any(removed.training == record.training for removed in stored.removed):
            return ListedTraining(number, record, "removed", Progress(), own, is_shown=False)
        runs = [
            stage
            for stage in stages
            if own and stored.is_part(stored.find_beginning(record.training), stage.number, stage.folder)
        ]
        progress = await read_progress([stage.host for stage in runs])
        state: State = "aborted" if progress.state == "lost" else progress.state
        # Before its first heartbeat, a machine shows itself only by what it uploads.
        silent_seconds = connection.now() - max((entry.modified or 0.0 for entry in own), default=0.0)
        if progress.pulse or (progress.is_active and silent_seconds < connection.host.timeouts.lease):
            state = "running"
        is_shown = any(stage.folder == connection.stage.folder for stage in runs)
        return ListedTraining(number, record, state, progress, own, is_shown)

    return await transfer_each(enumerate(records.values(), 1), lambda pair: describe(*pair))


async def _assign_objects(connection: Connection) -> defaultdict[str, list[Entry]]:
    """List the whole mailbox, and return the objects of each training by its id."""
    stored = connection.trainings
    runs: defaultdict[tuple[int, str], list[Entry]] = defaultdict(list)
    objects: defaultdict[str, list[Entry]] = defaultdict(list)
    by_stage = {record.beginning.stage: record.training for record in stored.history}
    async for entry in connection.outer.list(""):
        key = entry.key.removeprefix(COPIES)
        if match := _IN_FOLDER.match(key):
            runs[int(match[2]), match[1]].append(entry)
        elif match := _EARLIER_BEST.match(key):
            objects[by_stage.get(int(match[1]), "")].append(entry)
        elif key.startswith(RUN_PREFIXES) and not key.startswith(_MAILBOXES_OWN):
            runs[0, ""].append(entry)
    for run, entries in runs.items():
        # If a training has failed before it created the mailbox's first run, the next one has got that place.
        owners = (record.training for record in reversed(stored.history) if stored.is_part(record.beginning, *run))
        objects[next(owners, "")] += entries
    return objects


async def remove_training(connection: Connection, training: ListedTraining) -> None:
    """Record that a training is removed, and then delete its objects. If that is interrupted, call it again.

    Args:
        connection: One to the mailbox's first run, where the records are.
    """
    host = connection.host
    stored = connection.trainings
    body = canonical_json(replace(training.record, is_removed=True))
    while all(record.training != training.record.training for record in stored.removed):
        await create_once(host.mailbox, host.clock, training_key(stored.next_number), body)  # a start may come first
        await stored.read()
    for first in range(0, len(training.objects), MAX_PARALLEL_DELETES):
        batch = training.objects[first : first + MAX_PARALLEL_DELETES]
        await asyncio.gather(*(connection.outer.delete(entry.key) for entry in batch))
