"""Matches a training that begins with a stored one, or records it as a new one."""

import itertools
import os
import sys
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final

from gradientmail_core.engine.same_model import JOIN_ANYWAY
from gradientmail_core.errors import RunMismatch
from gradientmail_core.events import join_names
from gradientmail_core.mailbox import Mailbox
from gradientmail_core.mailbox.base import list_all
from gradientmail_core.protocol.create_once import bounded_get
from gradientmail_core.protocol.records import digest
from gradientmail_core.protocol.training_records import Beginning, Evidence, TrainingRecord, best_key
from gradientmail_core.script_hosts.lead import read_lead, wait_for_lead
from gradientmail_core.script_hosts.reports import report
from gradientmail_core.session.runtime.environment_variables import CONTINUE_PREVIOUS, read_switch
from gradientmail_core.session.trainings import messages
from gradientmail_core.session.trainings.command_history import Visit, name_history, read_visits, rewind, write_visits
from gradientmail_core.session.trainings.earlier_trainings import allow_new_model
from gradientmail_core.session.trainings.evidence import mark_outputs
from gradientmail_core.session.trainings.lead_training import wait_for_chosen
from gradientmail_core.session.trainings.run_entry import Destination, Request, find_destination, has_other_model
from gradientmail_core.session.trainings.same_training import DATA, Change, Comparison
from gradientmail_core.session.trainings.stage import Stage
from gradientmail_core.session.trainings.training_choice import TrainingChoice, measure_detail
from gradientmail_core.session.trainings.training_log import TrainingLog, open_log
from gradientmail_core.utils.arithmetic import ceil_div
from gradientmail_core.utils.launch_environment import is_launched

__all__ = ["Destination", "Request", "RunFinder"]

PART_BYTES: Final = 64 << 20
"""A model is transferred in parts, so that it needn't fit into memory twice."""


class RunFinder:
    """Finds the run of a shared job among a mailbox's trainings, or records a new training there.

    A :class:`Route` calls it on rank 0, on the training thread: :meth:`find` before the join, :meth:`confirm` once the
    job has accepted the node, and :meth:`finish` at the end. The methods block while they use the store.

    Args:
        mailbox: The mailbox, or its address.
        node: The node's name if the user has set one. Nodes with different names have separate histories.
        secret: The run's secret, if any.
        lease: Seconds of silence after which a node counts as gone.
        tell: Shows a message to the user.
        encrypt: Whether what is written gets encrypted.

    Attributes:
        has_found: Whether the training was stored before this machine came.
    """

    def __init__(
        self,
        mailbox: str | os.PathLike[str] | Mailbox,
        node: str | None,
        secret: str | os.PathLike[str] | None,
        lease: float,
        tell: Callable[[str], None],
        *,
        encrypt: bool,
    ) -> None:
        encrypt = encrypt or read_switch("GRADIENTMAIL_ENCRYPT", os.environ)
        self._open_log = partial(open_log, mailbox, secret, encrypt, lease)
        self._key = name_history(mailbox, node)
        self._tell = tell
        self._url = ""
        self._passed: list[Visit] = []
        """The trainings that this command has behind it."""
        self._stored: TrainingRecord | None = None
        """The record that this node has matched or begun."""
        self._record: TrainingRecord | None = None
        """That record with this machine's description. None if the mailbox's first run is no shared job."""
        self._has_seen_machines = False
        """Whether other machines are known to work on the training, so that this one may join although it differs."""
        self.has_found = False

    def find(self, request: Request) -> Destination:
        """Return the run for a training: that of the same stored training, or else a new one, which is recorded.

        This may wait for another machine to create the run, or to see whether a differing training still has machines.

        Raises:
            RunMismatch: Machines are working on a training that differs.
        """
        report(arguments=sys.argv[1:])  # they may explain a refusal
        allow_new_model(request.model)
        with self._open_log() as log:
            self._url = log.host.mailbox.url
            if log.first_run is not None and not log.first_run.manifest.splits_work:
                return Destination(request.next_stage or request.stage)
            if self._record is None:  # otherwise a loop has left the wrong run
                self._passed = self._list_passed(log, request)
            return self._find(log, request)

    def complete(self, request: Request) -> bool:
        """Return whether a loop has joined the right run, now that ``request`` also describes its data and length.

        If not, leave that run, and call :meth:`find` again.
        """
        assert self._stored is not None, "find comes first"
        training = self._stored.training
        self.wait_for_job()
        lead = read_lead()
        if not lead.is_own and training not in lead.trainings:  # the user's computer has left this run, too
            return False
        with self._open_log() as log:
            choice = self._make_choice(log, request)
            found = _look_up(choice) if self.has_found else self._stored
            if found is None and self._has_seen_machines and (rival := choice.find_rival()) is not None:
                found = rival if choice.may_try_joining(rival) else None
        if found is None or found.training != training:
            return False
        self._visit(found, choice)
        return True

    def follow(self, request: Request) -> Destination:
        """Return the run in which the training continues, after it has moved to another machine's checkpoint."""
        assert self._record is not None, "only a recorded training moves"
        with self._open_log() as log:
            return find_destination(log, replace(request, stage=Stage()), self._record, self._tell)

    def wait_for_job(self) -> None:
        """On a host, wait until the user's computer has stored the job of the training that both have joined.

        Otherwise the faster of them would set the job's batch size and length.
        """
        if (record := self._record) is not None:
            wait_for_lead(lambda lead: lead.trainings.get(record.training, True))

    def confirm(self) -> None:
        """After the run has accepted the node, tell the user what differs, and append a record if that is needed.

        It is needed if the run has none, if a restart of this command needs a better one to find the training, or if
        readers such as ``status`` should turn back to this training.
        """
        if (own := self._record) is None or (stored := self._stored) is None:
            return
        with self._open_log() as log:
            records = [record for record in reversed(log.records) if record.training == own.training]
            original = min([stored, *records], key=lambda record: record.is_guest)  # a guest has other options
            comparison = Comparison(own.identity, original.identity)
            if text := messages.describe_continuation(comparison, self._url):
                self._tell(text)
            if names := comparison.select(Change.OTHER):
                report(warning=f"Its training differs from the run's in: {join_names(names)}.")

            says_more = measure_detail(own.identity, own.identity) > measure_detail(own.identity, stored.identity)
            if not records:
                log.append(own)
            elif says_more or _is_insisting() or comparison.select(Change.OTHER, Change.EDIT, Change.FILES):
                log.append_again(_describe_again(own, stored))
            elif _must_become_current(log, own.training):
                log.append_again(stored)
        self._report_choices(own, is_job_stored=True)

    def describe_pass(self) -> str:
        """Return the message that the training has finished before, so that this machine only gets its model."""
        text = "This training has finished before, so this machine gets its model, and trains no step."
        return f"{text} To train it again, {messages.advise_mailbox(self._url)}."

    def finish(self) -> None:
        """Note in the command's history that the training has ended, so that the command's next one is another."""
        if self._record is not None:
            write_visits(self._key, [*self._passed, Visit(self._record, os.getpid(), has_ended=True)])

    def _list_passed(self, log: TrainingLog, request: Request) -> list[Visit]:
        """Return the trainings that this command has behind it, without those that ``request`` repeats or continues."""
        own = request.identity
        stored = {record.training for record in log.records}  # the mailbox may have been emptied
        visits = [visit for visit in read_visits(self._key) if visit.record.training in stored]
        if is_launched():
            return rewind(visits, own, os.getpid())
        if visits and request.next_stage is None:
            last = visits[-1].record.identity
            has_same_data = last.circumstances.get(DATA) == own.circumstances.get(DATA)
            is_same = has_same_data and not Comparison(own, last).compare_settings(may_extend=True)
            if not visits[-1].has_ended or (is_same and request.succession is not None):
                visits.pop()
        return visits

    def _make_choice(self, log: TrainingLog, request: Request) -> TrainingChoice:
        """Return the object that compares ``request`` with the records in ``log``, given this command's history."""
        passed = [visit.record.training for visit in self._passed]
        after = passed[-1] if passed else None
        own = mark_outputs(request.identity, [record.identity for record in log.records])
        check_model = partial(has_other_model, log, own, request.model)
        return TrainingChoice(log.records, log.find_progress, own, after, passed, check_model)

    def _find(self, log: TrainingLog, request: Request) -> Destination:
        """Match or begin a training, note it in the command's history, and return the run to join."""
        found = self._wait_for_lead(log, request) or self._wait_for_rival(log, request)
        self.has_found = found is not None
        choice = self._make_choice(log, request)
        stored = found or self._begin(log, request, choice)
        if stored is None:  # another node has appended a record meanwhile
            return self._find(log, request)

        record = self._visit(stored, choice)
        if not log.records:  # a fork, or an older job: its own checks decide
            destination = Destination(request.next_stage or request.stage, may_pass=is_launched())
        else:
            destination = find_destination(log, request, record, self._tell)
        self._report_choices(record, is_job_stored=False)
        return destination

    def _wait_for_lead(self, log: TrainingLog, request: Request) -> TrainingRecord | None:
        """On a host, return the training that the user's computer has chosen. None if this machine chooses by itself.

        Raises:
            RunMismatch: This host's training differs, in more than the run's own checks cover.
        """
        chosen = wait_for_chosen(log, {visit.record.training for visit in self._passed})
        if chosen is None or _is_insisting():
            return chosen
        choice = self._make_choice(log, request)
        if choice.find_differences(chosen) and not choice.may_try_joining(chosen):
            raise RunMismatch(
                f"This host's training differs from the job's in: {messages.describe_differences(choice, chosen)}.",
                "If the script reads a file or a variable that differs here, send yours with --include PATH or --env "
                "NAME.",
            )
        self._has_seen_machines = True
        return chosen

    def _wait_for_rival(self, log: TrainingLog, request: Request) -> TrainingRecord | None:
        """Return the stored training to join, or None if a new one may begin.

        If a differing training (a *rival*) seems to have machines, this waits for their next heartbeat or merge, for up
        to a lease. A killed machine seems to train for that long, and a changed command must not continue its work.

        Raises:
            RunMismatch: The rival's machines are up, and its run's own checks wouldn't cover the differences.
        """
        first_pulse: dict[str, int] = {}
        for waited in log.poll():
            choice = self._make_choice(log, request)
            if (found := _look_up(choice)) is not None:
                return found
            if (rival := choice.find_rival()) is None or not choice.is_active(rival):
                break

            differences = messages.describe_differences(choice, rival)
            if not waited:
                self._tell(
                    f"A training that differs in {differences} may still have machines. Waiting for a sign of them."
                )
            chain = choice.find_chain_progress(rival)
            pulse = dict(itertools.chain.from_iterable(progress.pulse for progress in chain))
            first_pulse = pulse | first_pulse
            is_late = waited > log.host.timeouts.lease
            if is_late and not pulse and all(progress.is_empty for progress in chain if progress.is_active):
                break  # its first machine never got to the run
            if is_late or any(number > first_pulse[node] for node, number in pulse.items()):
                if not choice.may_try_joining(rival):
                    raise RunMismatch(
                        f"The machines at {self._url} share a training that differs from this one in: {differences}.",
                        "Start the same command on every machine. For another training, stop them, or use another "
                        f"mailbox. If the difference only concerns this machine, {messages.advise_insisting()}, here "
                        "and on its replacements.",
                    )
                self._has_seen_machines = True
                return rival
        return None

    def _begin(self, log: TrainingLog, request: Request, choice: TrainingChoice) -> TrainingRecord | None:
        """Record a new training, and tell the user how it differs from the previous one.

        Returns:
            The new record, or None if another node has appended one meanwhile.
        """
        record = TrainingRecord(log.host.new_nonce(), choice.after, choice.own, Beginning())
        if log.first_run is not None:
            manifest = log.first_run.manifest
            if not log.records:  # confirm() stores it, if the run accepts this node. All nodes get the same id.
                return replace(record, training=digest(manifest.run)[:16])
            # An older version has created the run of this process's next training without a record.
            stage = request.next_stage
            if stage is not None and manifest.origin and not stage.tag and log.find_stages(Beginning(stage.number)):
                record = replace(record, beginning=Beginning(stage.number))
                return record if log.append(record) else None

        rival = choice.find_rival()
        text = messages.describe_new_training(choice, rival)
        if rival is not None and is_launched() and not log.find_progress(rival.training).is_empty:
            record = replace(record, instead_of=rival.training)
        record = replace(record, beginning=log.make_beginning(request.beginning))
        if not log.append(record):
            return None
        if record.beginning.stage:
            self._tell(text)
        return record

    def _visit(self, stored: TrainingRecord, choice: TrainingChoice) -> TrainingRecord:
        """Note in this command's history that it takes part in ``stored``. Return that with its own description."""
        comparison = Comparison(choice.own, stored.identity)
        # Without evidence, only the main settings show other options.
        others = comparison.other_options if comparison.has_evidence else comparison.compare_settings(may_extend=True)
        self._stored = stored
        self._record = replace(stored, identity=choice.own, is_guest=stored.is_guest or bool(others))
        write_visits(self._key, [*self._passed, Visit(self._record, os.getpid())])
        return self._record

    def _report_choices(self, record: TrainingRecord, *, is_job_stored: bool) -> None:
        """Tell the launcher which trainings this command has chosen, and whether the last one's job is stored."""
        passed = {visit.record.training: True for visit in self._passed}
        report(trainings={self._key: passed | {record.training: is_job_stored}})

    # -- the best model from before the checkpoint -----------------------------------------------------------

    def upload(self, stage: int, number: int, find_file: Callable[[], Path]) -> None:
        """Upload a file of the best models from before a job's checkpoint, unless another node has done so.

        The file is stored in parts. Its first part is written last, and so marks it as complete.

        Args:
            stage: The number of the run that begins at the checkpoint.
            number: The number of the file.
            find_file: Returns the file's path. It is called only if the upload is needed.
        """
        with self._open_log() as log:
            if not log.run(list_all(log.host.mailbox, best_key(stage, number, 0))):
                path = find_file()
                with path.open("rb") as file:
                    data_parts = ceil_div(path.stat().st_size, PART_BYTES)
                    for part in reversed(range(data_parts + 1)):  # an empty part ends the file
                        file.seek(part * PART_BYTES)
                        log.run(log.host.mailbox.put(best_key(stage, number, part), file.read(PART_BYTES)))

    def download(self, stage: int, number: int, path: Path) -> bool:
        """Write a file that :meth:`upload` has stored to ``path``. Return False if the store doesn't have all of it."""
        with self._open_log() as log, path.open("wb") as file:
            keys = (best_key(stage, number, part) for part in itertools.count())
            while body := log.run(bounded_get(log.host.mailbox, next(keys), PART_BYTES)):
                file.write(body)
        return body is not None


def _look_up(choice: TrainingChoice) -> TrainingRecord | None:
    """Return the stored training that this node should join, or None.

    Normally that is the same training. ``--continue-previous`` and ``GRADIENTMAIL_JOIN_ANYWAY`` also accept one that
    differs, and a script that isn't launched accepts any unfinished one in its place.
    """
    if read_switch(CONTINUE_PREVIOUS, os.environ):
        return choice.find_previous()
    if read_switch(JOIN_ANYWAY, os.environ):
        return choice.find_same() or choice.find_rival()
    return choice.find_same() or (None if is_launched() else choice.find_unfinished())


def _is_insisting() -> bool:
    """Return whether the user has asked to join a training even if it differs, as with ``--continue-previous``."""
    return read_switch(CONTINUE_PREVIOUS, os.environ) or read_switch(JOIN_ANYWAY, os.environ)


def _describe_again(own: TrainingRecord, stored: TrainingRecord) -> TrainingRecord:
    """Return the record by which a restart of this machine's command finds the training of ``stored``."""
    new = own.identity
    old = stored.identity
    if new.is_resumed and new.evidence is not None:  # a checkpoint doesn't show the base model
        evidence = replace(new.evidence, weights=(old.evidence or Evidence()).weights)
        new = replace(new, step=old.step, is_resumed=old.is_resumed, weights=old.weights, evidence=evidence)
    if _is_insisting():
        return replace(own, identity=new, instead_of=None, is_guest=False)
    return replace(own, identity=new)


def _must_become_current(log: TrainingLog, training: str) -> bool:
    """Return whether joining ``training`` should make it the one that readers such as ``status`` show.

    False if they show it already. An unfinished training always takes over. A finished one does so only if the shown
    one has no machines, and no training follows it: fetching a finished model must hide no later work.
    """
    current = log.records[-1].training
    if current == training:
        return False
    if not log.find_progress(training).is_over:
        return True
    return not log.find_progress(current).is_active and all(record.after != training for record in log.records)
