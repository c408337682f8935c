"""Reads and appends the records of a mailbox's trainings, and looks at their runs."""

import os
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from functools import cached_property
from typing import Final

from gradientmail_core.events import log_event
from gradientmail_core.mailbox import Mailbox
from gradientmail_core.mailbox.access import find_access
from gradientmail_core.mailbox.base import list_all
from gradientmail_core.mailbox.conditional_write_probe import make_probe_key
from gradientmail_core.mailbox.retries_and_timeouts import RetryingMailbox, RetryPolicy
from gradientmail_core.membership.run import Host
from gradientmail_core.membership.run_lookup import FoundRun, find_run
from gradientmail_core.protocol.create_once import Created, create_once
from gradientmail_core.protocol.heartbeats_and_node_timeouts import Timeouts
from gradientmail_core.protocol.keys import CREATION
from gradientmail_core.protocol.strict_json import canonical_json
from gradientmail_core.protocol.training_records import Beginning, TrainingRecord, training_key
from gradientmail_core.session.runtime.background_thread import BackgroundLoop
from gradientmail_core.session.runtime.borrowed_mailbox import resolve_mailbox
from gradientmail_core.session.runtime.wiring import make_host
from gradientmail_core.session.trainings.progress import Progress, read_progress
from gradientmail_core.session.trainings.stage import StoredStage
from gradientmail_core.session.trainings.stored_trainings import StoredTrainings
from gradientmail_core.utils.clock import SystemClock
from gradientmail_core.utils.polling import LISTING

LONGEST_PAUSE: Final = 2.0
"""The most seconds between two looks of a machine that waits. It may wait for minutes, and trains nothing meanwhile."""


class TrainingLog:
    """A blocking view of a mailbox's trainings: their records, their runs, and how far these are.

    Get one from :func:`open_log`. What it reads is cached until the next :meth:`read`.

    Attributes:
        run: Runs a coroutine on the log's background loop, and returns its result.
        host: Gives access to the mailbox.
        records: The records of all trainings, oldest first.
        removed: The last record of each training that the user has deleted.
        history: All records, also those of deleted trainings.
        find_beginning: Returns where the run of a training begins.
        first_run: The run at the mailbox itself, or None if there is none yet.
    """

    def __init__(self, loop: BackgroundLoop, host: Host, store: Mailbox, secret: str | os.PathLike[str] | None) -> None:
        self.run = loop.run
        self.host = host
        outer = RetryingMailbox(store, host.clock, host.random, host.emit, RetryPolicy(), find_access(store.url))
        self._stored = StoredTrainings(host, outer, secret)
        self.records = self._stored.records
        self.removed = self._stored.removed
        self.history = self._stored.history
        self.find_beginning = self._stored.find_beginning
        self.first_run: FoundRun | None = None
        self._progress: dict[str, Progress] = {}
        self.read()

    def read(self) -> None:
        """Fetch the new records and the first run, and forget the cached stages and progress."""
        vars(self).pop("stages", None)
        self._progress = {}
        self.first_run = self.run(find_run(self.host))
        self.run(self._stored.read())

    def poll(self) -> Iterator[float]:
        """Yield the seconds that have passed, beginning with 0, without end. In between, pause and read again."""
        clock = self.host.clock
        started_at = clock.now()
        yield 0.0
        while True:
            self.run(clock.sleep(LISTING.pause(clock.now() - started_at, LONGEST_PAUSE)))
            self.read()
            yield clock.now() - started_at

    def append(self, record: TrainingRecord) -> bool:
        """Store ``record`` as the next one, and read again. Return False if another node has come first."""
        key = training_key(self._stored.next_number)
        result = self.run(create_once(self.host.mailbox, self.host.clock, key, canonical_json(record)))
        self.read()
        return isinstance(result, Created)

    def release_creation(self) -> None:
        """Delete the claims to create the mailbox's first run, so that nobody waits for a start that has died."""
        for claim in [] if self.first_run else self.run(list_all(self.host.mailbox, CREATION)):
            self.run(self.host.mailbox.delete(claim.key))

    def append_again(self, record: TrainingRecord) -> None:
        """Store a further record of a training, with its current beginning, however many nodes come first."""
        while not self.append(replace(record, beginning=self.find_beginning(record.training))):
            pass

    @cached_property
    def stages(self) -> list[StoredStage]:
        """The runs of all trainings in the mailbox, newest first."""
        return self.run(self._stored.open_all()) if self.first_run else []

    def find_stages(self, beginning: Beginning) -> list[StoredStage]:
        """Return the runs of the training with this ``beginning``, newest first.

        It has several if parameters were unfrozen, and none until its first machine has created one.
        """
        return [stage for stage in self.stages if self._stored.is_part(beginning, stage.number, stage.folder)]

    def find_progress(self, training: str) -> Progress:
        """Return how far the training with this id is, by its newest run."""
        if training not in self._progress:
            stages = self.find_stages(self.find_beginning(training))
            self._progress[training] = self.run(read_progress([stage.host for stage in stages]))
        return self._progress[training]

    @cached_property
    def clock_offset(self) -> float:
        """The seconds to add to this machine's time to get the store's. It errs on the high side."""
        mailbox = self.host.mailbox
        key = make_probe_key()
        before = time.time()
        self.run(mailbox.put(key, b"time"))
        stored_at = max((entry.modified or 0.0 for entry in self.run(list_all(mailbox, key))), default=0.0) or before
        self.run(mailbox.delete(key))
        rounding = 1.0 if stored_at.is_integer() else 0.0  # S3 has whole seconds
        return stored_at + rounding - before

    def make_beginning(self, own: Beginning) -> Beginning:
        """Return the beginning ``own`` with a stage number and a tag that no other run has.

        If the mailbox has no run yet, ``own`` is returned unchanged: readers find the runs in folders only if the
        mailbox itself has one.
        """
        taken = [stage.number for stage in self.stages]
        taken += [record.beginning.stage for record in (*self.records, *self.removed)]
        return replace(own, stage=max(taken) + 1, tag=self.host.new_nonce()[:8]) if self.first_run else own


@contextmanager
def open_log(
    mailbox: str | os.PathLike[str] | Mailbox,
    secret: str | os.PathLike[str] | None,
    encrypt: bool,
    lease: float,
) -> Iterator[TrainingLog]:
    """Open a :class:`TrainingLog` on its own background thread, and close both when the context ends.

    Args:
        mailbox: The mailbox, or its address.
        secret: The run's secret, if any.
        encrypt: Whether what is written gets encrypted.
        lease: Seconds of silence after which a node counts as gone.
    """
    store = resolve_mailbox(mailbox)
    clock = SystemClock()
    host = make_host("reader", store, clock, Timeouts(lease), [log_event], secret=secret, encrypt=encrypt)
    loop = BackgroundLoop()
    try:
        yield TrainingLog(loop, host, store, secret)
    finally:
        loop.run(host.mailbox.close())
        loop.stop()
        clock.close()
