"""Reads which runs of a mailbox belong to which training.

The *current* training is the one in the last record, which a machine has joined last. ``status``, ``export`` and other
readers use that one.
"""

import os
from collections.abc import AsyncIterator
from contextlib import suppress
from dataclasses import replace

from gradientmail_core.errors import RunMismatch, RunNotFound
from gradientmail_core.mailbox import Mailbox
from gradientmail_core.mailbox.nested import NestedMailbox
from gradientmail_core.membership.run import Host
from gradientmail_core.protocol.create_once import bounded_get
from gradientmail_core.protocol.decision_log import READ_ATTEMPTS
from gradientmail_core.protocol.keys import MANIFEST
from gradientmail_core.protocol.records import MAX_MANIFEST_BYTES, MAX_RECORD_BYTES
from gradientmail_core.protocol.training_records import Beginning, TrainingRecord, parse_training, training_key
from gradientmail_core.session.runtime.signed_objects import protect_mailbox
from gradientmail_core.session.trainings.stage import StoredStage, list_stages


class StoredTrainings:
    """Reads the records of a mailbox's trainings, and opens the runs that belong to them.

    Args:
        host: Gives access to the mailbox.
        outer: The same mailbox without the protection of its secret.
        secret: The secret, to open the runs in folders.

    Attributes:
        records: The valid records that were read so far, oldest first. A training may have several.
        removed: The last record of each training that the user has deleted. These have none among ``records``.
        history: All valid records that were read so far, also those of deleted trainings.
        next_number: The number under which the next record is stored.
    """

    def __init__(self, host: Host, outer: Mailbox, secret: str | os.PathLike[str] | None) -> None:
        self._host = host
        self._outer = outer
        self._secret = secret
        self.records: list[TrainingRecord] = []
        self.removed: list[TrainingRecord] = []
        self.history: list[TrainingRecord] = []
        self.next_number = 0

    async def read(self) -> None:
        """Append the mailbox's new records to ``records``. One that stays unreadable is skipped."""
        failures = 0
        mailbox = self._host.mailbox
        while (body := await bounded_get(mailbox, training_key(self.next_number), MAX_RECORD_BYTES)) is not None:
            if isinstance(record := parse_training(body), TrainingRecord):
                self._drop_displaced(record)
                self.records.append(record)
                self.history.append(record)
                if record.is_removed:
                    self.removed.append(record)
                    self.records[:] = [other for other in self.records if other.training != record.training]
            else:
                failures += 1
                if failures % READ_ATTEMPTS:
                    continue  # read it again
            self.next_number += 1

    def _drop_displaced(self, record: TrainingRecord) -> None:
        """Forget a training that ended before it created the mailbox's first run, if ``record`` takes that place."""
        place = (record.beginning.stage, "")
        if not record.beginning.tag and all(other.training != record.training for other in self.history):
            self.records[:] = [other for other in self.records if (other.beginning.stage, other.beginning.tag) != place]

    def find_beginning(self, training: str) -> Beginning:
        """Return where the run of the training with this id begins, after its last move to a checkpoint."""
        beginnings = [record.beginning for record in reversed(self.records) if record.training == training]
        return max(beginnings, key=lambda beginning: beginning.stage)

    def is_part(self, beginning: Beginning, number: int, folder: str) -> bool:
        """Return whether the stage with this ``number`` and ``folder`` belongs to the training with ``beginning``.

        It does if it is the run of ``beginning``, or continues that run with more trainable parameters.
        """
        if beginning.tag:
            return folder.endswith(beginning.tag)
        # Without a tag, a training has the untagged stages from its own up to that of the next untagged training.
        others = [record.beginning for record in self.history]
        if number < beginning.stage or any(folder.endswith(other.tag) for other in others if other.tag):
            return False
        return not any(beginning.stage < other.stage <= number for other in others if not other.tag)

    async def open_all(self) -> list[StoredStage]:
        """Return the runs of all trainings, newest first."""
        opened = [await self._open(number, folder) for number, folder in await list_stages(self._outer)]
        return [stage for stage in opened if stage is not None]

    async def open_current(self) -> AsyncIterator[StoredStage]:
        """Yield the runs of the training that a machine has joined last, newest first.

        Those of the trainings before it in its command follow. If no training has a run yet, this yields the mailbox
        itself, or raises :class:`RunNotFound` if the user has deleted trainings.
        """
        stages = await list_stages(self._outer)
        await self.read()
        trainings: list[str | None] = list(dict.fromkeys(record.training for record in reversed(self.records)))
        has_run = False
        for training in trainings if self.history else [None]:  # the newest may not have created its run yet
            for beginning in self._trace_beginnings(training):
                for number, folder in stages:
                    if self.is_part(beginning, number, folder) and (stage := await self._open(number, folder)):
                        has_run = True
                        yield stage
            if has_run:
                return
        if self.removed:
            raise RunNotFound(f"The trainings at {self._host.mailbox.url} were removed.", "Start a new one.")
        yield StoredStage(self._host)

    async def follow(self, shown: StoredStage) -> StoredStage:
        """Return the run that a live view should show next, or ``shown`` if that is still the newest.

        That is the stage after ``shown``, or the first run of another training that has become the current one. Unlike
        :meth:`open_current`, this lists no other run's objects.
        """
        await self.read()
        beginning = self.find_beginning(self.records[-1].training) if self.records else Beginning()
        wanted = shown.number + 1 if self.is_part(beginning, shown.number, shown.folder) else beginning.stage
        for number, folder in await list_stages(self._outer, wanted):
            if self.is_part(beginning, number, folder) and (stage := await self._open(number, folder)):
                return stage
        return shown

    def _trace_beginnings(self, training: str | None) -> list[Beginning]:
        """Return the beginnings of a training and of those before it in its command, newest first.

        For None or an unknown training, return the beginning at the mailbox itself.
        """
        predecessors = {record.training: record.after for record in self.records}
        beginnings = []
        while training in predecessors:
            beginnings.append(self.find_beginning(training))
            training = predecessors.pop(training)
        return beginnings or [Beginning()]

    async def _open(self, number: int, folder: str) -> StoredStage | None:
        """Open the run in ``folder``. Return None if its manifest is missing, or was written without the secret.

        An empty ``folder`` is the mailbox itself, which is returned unchecked.
        """
        host = self._host
        if not folder:
            return StoredStage(host)
        # Each stage has keys of its own, so it can't be found through the mailbox of the first one.
        mailbox = protect_mailbox(NestedMailbox(self._outer, folder), self._secret, host.clock, host.emit)
        with suppress(RunMismatch):  # somebody without the secret wrote it
            if await mailbox.get(MANIFEST, limit=MAX_MANIFEST_BYTES) is not None:
                return StoredStage(replace(host, mailbox=mailbox), number, folder)
        return None
