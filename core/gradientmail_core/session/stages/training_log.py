"""Reads and appends the records of a mailbox's trainings, and looks at their runs."""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from functools import cached_property

from gradientmail_core.clock import SystemClock
from gradientmail_core.engine.run import Host
from gradientmail_core.engine.run_lookup import FoundRun, find_run
from gradientmail_core.events import log_event
from gradientmail_core.inspect.kept_lookup import find_newest_model
from gradientmail_core.mailbox import Mailbox
from gradientmail_core.mailbox.access import find_access
from gradientmail_core.mailbox.retries_and_timeouts import RetryingMailbox, RetryPolicy
from gradientmail_core.protocol.create_once import Created, bounded_get, create_once
from gradientmail_core.protocol.decision_log import READ_ATTEMPTS, read_decisions
from gradientmail_core.protocol.heartbeats_and_node_timeouts import Timeouts
from gradientmail_core.protocol.records import MAX_RECORD_BYTES
from gradientmail_core.protocol.strict_json import canonical_json
from gradientmail_core.protocol.training_records import Beginning, TrainingRecord, parse_training, training_key
from gradientmail_core.session.background_thread import BackgroundLoop
from gradientmail_core.session.download_without_joining import resolve_mailbox
from gradientmail_core.session.joining import find_earlier_nodes
from gradientmail_core.session.stages.stage import StoredStage, open_stages
from gradientmail_core.session.stages.training_choice import Progress
from gradientmail_core.session.wiring import make_host


class TrainingLog:
    """The ``records`` in the mailbox of ``host``, and its ``first_run``, as of the last :meth:`read`."""

    def __init__(self, loop: BackgroundLoop, host: Host, store: Mailbox, secret: str | os.PathLike[str] | None) -> None:
        self.run, self.host, self._secret = loop.run, host, secret
        self._outer = RetryingMailbox(store, host.clock, host.random, host.emit, RetryPolicy(), find_access(store.url))
        self.records: list[TrainingRecord] = []
        self.first_run: FoundRun | None = None
        self._count, self._progress = 0, dict[str, Progress]()

    def read(self) -> None:
        vars(self).pop("stages", None)
        self._progress, self.first_run, failures = {}, self.run(find_run(self.host)), 0
        while (body := self.get(training_key(self._count), MAX_RECORD_BYTES)) is not None:
            if isinstance(record := parse_training(body), TrainingRecord):
                self.records.append(record)
            elif (failures := failures + 1) % READ_ATTEMPTS:
                continue
            self._count += 1

    def get(self, key: str, limit: int) -> bytes | None:
        return self.run(bounded_get(self.host.mailbox, key, limit))

    def append(self, record: TrainingRecord) -> bool:
        """Return False if another node has appended one since the last :meth:`read`."""
        host, key = self.host, training_key(self._count)
        return isinstance(self.run(create_once(host.mailbox, host.clock, key, canonical_json(record))), Created)

    @cached_property
    def stages(self) -> list[StoredStage]:
        """All runs, newest first."""

        async def find() -> list[StoredStage]:
            return [one async for one in open_stages(self.host, self._outer, self._secret)]

        return [*self.run(find()), StoredStage(self.host)] if self.first_run else []

    def find_beginning(self, training: str) -> Beginning:
        found = [one.beginning for one in reversed(self.records) if one.training == training]
        return max(found, key=lambda one: one.stage)

    def find_stages(self, beginning: Beginning) -> list[StoredStage]:
        """Return the run of a ``beginning``, after those in which it has continued with more parameters."""
        if beginning.tag:
            return [one for one in self.stages if one.folder.endswith(beginning.tag)]
        others = [one.beginning for one in self.records]
        tags = tuple(one.tag for one in others if one.tag)
        ends = [one.stage for one in others if not one.tag and one.stage > beginning.stage]
        untagged = [one for one in self.stages if not one.folder.endswith(tags) and one.number >= beginning.stage]
        return [one for one in untagged if all(one.number < end for end in ends)]

    def find_progress(self, training: str) -> Progress:
        if training not in self._progress:
            beginning = self.find_beginning(training)
            stages = self.find_stages(beginning)
            progress = self.run(_read_progress(stages[0].host)) if stages else Progress(is_active=True, is_empty=True)
            if stages and (beginning.is_resumed or len(stages) > 1):
                progress = replace(progress, is_empty=False)
            self._progress[training] = progress
        return self._progress[training]

    def make_beginning(self, own: Beginning) -> Beginning:
        """Return ``own`` in a folder that no run has. Readers find the others only if the mailbox itself has one."""
        taken = [*(one.number for one in self.stages), *(one.beginning.stage for one in self.records)]
        return replace(own, stage=max(taken) + 1, tag=self.host.new_nonce()[:8]) if self.first_run else own


async def _read_progress(host: Host) -> Progress:
    found = await find_run(host)
    nodes = await find_earlier_nodes(host)
    if found is None or (model := await find_newest_model(host, found)) is None:
        # The first heartbeat follows the manifest.
        return Progress(nodes.is_training or not nodes.names, is_empty=True, pulse=nodes.pulse)
    assignment = await model.read_assignment()
    is_stopped = (await read_decisions(host.mailbox, found.manifest.run)).stop is not None
    is_over = is_stopped or model.step >= assignment.job.steps
    reached = assignment.job.steps - len(assignment.free)
    is_empty = not (model.step or is_over)
    holders = {one.node for one in assignment.holders}
    pulse = frozenset((node, number + model.step) for node, number in nodes.pulse if node in holders)
    return Progress(nodes.is_training and not is_over, is_over, is_stopped, reached, is_empty, pulse)


@contextmanager
def open_log(
    mailbox: str | os.PathLike[str] | Mailbox,
    secret: str | os.PathLike[str] | None,
    encrypt: bool,
    lease: float,
) -> Iterator[TrainingLog]:
    """Provide the log of a mailbox."""
    store, clock = resolve_mailbox(mailbox), SystemClock()
    host = make_host("reader", store, clock, Timeouts(lease), [log_event], secret=secret, encrypt=encrypt)
    loop = BackgroundLoop()
    try:
        yield TrainingLog(loop, host, store, secret)
    finally:
        loop.run(host.mailbox.close())
        loop.stop()
        clock.close()
