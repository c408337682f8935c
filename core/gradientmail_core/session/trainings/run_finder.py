"""Carries out the rule for a start: joins a stored training, records a new one, or raises the refusal."""

import itertools
import os
import sys
from collections.abc import Callable
from dataclasses import replace
from functools import cache, partial
from pathlib import Path
from typing import Final

from gradientmail_core.errors import GradientMailError, RunMismatch
from gradientmail_core.mailbox import Mailbox
from gradientmail_core.mailbox.base import list_all
from gradientmail_core.membership.same_model import JOIN_ANYWAY
from gradientmail_core.protocol.create_once import bounded_get
from gradientmail_core.protocol.records import digest
from gradientmail_core.protocol.training_records import STOPPED, Beginning, Identity, TrainingRecord, best_key
from gradientmail_core.script_hosts.lead import read_lead, wait_for_lead
from gradientmail_core.script_hosts.reports import report
from gradientmail_core.session.runtime.environment_variables import read_switch
from gradientmail_core.session.trainings import messages
from gradientmail_core.session.trainings.command_history import (
    Visit,
    find_command_start,
    name_history,
    read_visits,
    rewind,
    write_visits,
)
from gradientmail_core.session.trainings.differences import MODEL, find_differences, measure_detail
from gradientmail_core.session.trainings.earlier_trainings import allow_new_model, name_mailbox
from gradientmail_core.session.trainings.lead_training import wait_for_chosen
from gradientmail_core.session.trainings.progress import Progress
from gradientmail_core.session.trainings.run_entry import Destination, Request, find_destination
from gradientmail_core.session.trainings.same_training import SEEDED, Comparison
from gradientmail_core.session.trainings.stage import Stage
from gradientmail_core.session.trainings.start import read_start
from gradientmail_core.session.trainings.training_choice import Begin, Join, Refuse, TrainingChoice, Verdict, Wishes
from gradientmail_core.session.trainings.training_log import TrainingLog, open_log
from gradientmail_core.utils.arithmetic import ceil_div
from gradientmail_core.utils.launch_environment import CONTINUE_PREVIOUS, RESUME, is_own_mailbox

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
        addresses: The mailbox and the node's name, as the script has passed them.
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
        self.addresses = (name_mailbox(mailbox), node)
        self._tell = tell
        self._is_own_mailbox = is_own_mailbox(name_mailbox(mailbox))
        self._wishes = Wishes(*(read_switch(name, os.environ) for name in (RESUME, CONTINUE_PREVIOUS, JOIN_ANYWAY)))
        self._passed: list[Visit] = []
        """The trainings that this command has behind it."""
        self._record: TrainingRecord | None = None
        """The training that this node has joined or begun, with this machine's description."""
        self._before_join: dict[str, tuple[Progress, bool]] = {}
        """For a training that a loop has joined before it showed its data, its progress then, and whether it ran."""
        self._rival_steps = 0
        """The steps of another equal training, which ``--resume`` takes unless this one gets further."""
        self.has_found = False

    @property
    def is_first(self) -> bool:
        """After :meth:`find`, whether this is the first training of its command."""
        return not self._passed

    def find(self, request: Request) -> Destination:
        """Return the run for a training: that of a stored training, or else a new one, which is recorded.

        This may wait for another machine to create the run, or to see whether a training still has machines.

        Raises:
            RunMismatch: The rule lets this start neither join nor begin a training.
            RunFinished: The same, because an equal training has finished.
        """
        report(arguments=sys.argv[1:])  # they may explain a refusal
        allow_new_model(request.model)
        with self._open_log() as log:
            if (first := log.first_run) is not None and not first.manifest.splits_work and not self._is_own_mailbox:
                return Destination(Stage())  # the run says what differs
            if first is not None and first.manifest.splits_work and not (log.records or log.removed):
                # A fork, or a job from before there were records. Only its own checks show a difference.
                log.append(TrainingRecord(digest(first.manifest.run)[:16], None, Identity(), Beginning()))
            if self._record is None:  # otherwise a loop has left the wrong run
                stored = {record.training for record in log.records}  # the mailbox may have been emptied
                visits = [visit for visit in read_visits(self._key) if visit.record.training in stored]
                self._passed = rewind(visits, request.identity, os.getpid())

            chosen = wait_for_chosen(log, self._list_passed())
            if chosen is not None:
                self._check_host(log, request, chosen)
            self.has_found = chosen is not None
            while chosen is None:  # another node may append a record first
                chosen = self._choose(log, request)
            record = self._visit(chosen, request)
            destination = find_destination(log, request, record, self._tell)
        self._report_choices(record, is_job_stored=False)
        return destination

    def complete(self, request: Request) -> bool:
        """Return whether a loop has joined the right run, now that ``request`` also describes its data and length.

        If not, leave that run, and call :meth:`find` again.
        """
        if (record := self._record) is None:
            return True
        self.wait_for_job()
        lead = read_lead()
        if not lead.is_own and record.training not in lead.trainings:  # the user's computer has left this run, too
            return False
        if self.has_found:
            with self._open_log() as log:
                if not lead.is_own:
                    self._check_host(log, request, record)
                else:
                    verdict = self._decide(log, request)
                    if not isinstance(verdict, Join) or verdict.record.training != record.training:
                        return False
        self._visit(record, request)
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
        """After the run has accepted the node, append a record if that is needed.

        It is needed if a restart of this command needs a better one to find the training, or if readers such as
        ``status`` should turn back to this training.
        """
        if (own := self._record) is None:
            return
        with self._open_log() as log:
            records = [record for record in log.records if record.training == own.training]
            measure = partial(measure_detail, own.identity)
            stored = max(reversed(records), key=measure)
            # Otherwise a start without the checkpoint would doubt that the finished model is its own.
            is_first_fresh = not own.identity.is_resumed and all(record.identity.is_resumed for record in records)
            is_new_start = self._wishes.continues_previous or is_first_fresh
            if measure(own) > measure(stored) or (is_new_start and read_lead().is_own):
                log.append_again(_describe_again(own, stored))
            elif _must_become_current(log, own.training):
                log.append_again(stored)
        self._report_choices(own, is_job_stored=True)

    def finish(self) -> None:
        """Note in the command's history that the training has ended, so that the command's next one is another."""
        if self._record is not None:
            write_visits(self._key, [*self._passed, Visit(self._record, os.getpid(), has_ended=True)])

    def _list_passed(self) -> list[str]:
        return [visit.record.training for visit in self._passed]

    def _make_choice(self, log: TrainingLog, request: Request) -> TrainingChoice:
        """Return the object that applies the rule to the records in ``log``, given this command's history."""

        def find_progress(training: str) -> Progress:
            return self._before_join[training][0] if training in self._before_join else log.find_progress(training)

        @cache
        def is_equal(training: str, with_doubts: bool) -> bool:
            if self._wishes.continues_previous:  # it has the random numbers of one training, and asks about another
                return _is_repeat(log, request, training, with_doubts=with_doubts)
            return not find_differences(log, request, training, with_doubts=with_doubts)

        def ran_since_start(training: str) -> bool:
            return find_progress(training).merged_at - log.clock_offset > find_command_start()

        return TrainingChoice(
            log.records,
            find_progress,
            is_equal,
            ran_since_start,
            read_start(),
            self._is_own_mailbox,
            self._wishes,
            self._list_passed(),
        )

    def _decide(self, log: TrainingLog, request: Request) -> Verdict:
        """Return what the rule says for this start.

        A killed machine seems to train until its lease ends. If the answer depends on whether it does, this waits for
        the next heartbeat or merge, for up to a lease.
        """
        first_pulse: dict[str, int] = {}
        for waited in log.poll():
            choice = self._make_choice(log, request)
            if (latest := choice.find_latest()) is None:
                return choice.decide(is_running=False)
            if latest.training in self._before_join:
                return choice.decide(is_running=self._before_join[latest.training][1])

            progress = choice.find_progress(latest.training)
            first_pulse = dict(progress.pulse) | first_pulse
            is_running = progress.is_active and waited <= log.host.timeouts.lease
            verdict = choice.decide(is_running=is_running)
            is_certain = not is_running or any(number > first_pulse[node] for node, number in progress.pulse)
            # Machines that start together needn't wait, because joining takes over no trained step.
            is_harmless = isinstance(verdict, Join) and progress.state == "empty"
            if is_certain or is_harmless or type(verdict) is type(choice.decide(is_running=False)):
                if not request.is_complete:
                    self._before_join = {latest.training: (progress, is_running)}
                return verdict
            if not waited:
                self._tell("The stored training may still have machines. Waiting for a sign of them.")
        raise AssertionError("the polling has no end")

    def _choose(self, log: TrainingLog, request: Request) -> TrainingRecord | None:
        """Return the training to join, or record a new one. None if another node has appended a record meanwhile.

        Raises:
            GradientMailError: The rule refuses this start.
        """
        verdict = self._decide(log, request)
        self.has_found = not isinstance(verdict, Begin)
        match verdict:
            case Join(record) if self._wishes.continues_previous:
                rival = _find_repeated(log, request, self._make_choice(log, request), besides=record.training)
                self._rival_steps = log.find_progress(rival.training).steps if rival else 0
                return replace(record, instead_of=None)
            case Join(record):
                return record
            case Refuse(record, "finished" | "stopped") if not request.is_complete:
                return record  # the loop's data may still differ
            case Refuse(record, reason):
                raise self._refuse(log, request, record, reason)
        return self._begin(log, request)

    def _refuse(self, log: TrainingLog, request: Request, record: TrainingRecord, reason: str) -> GradientMailError:
        """Return the error which says that the training of ``record`` keeps this start from training."""
        choice = self._make_choice(log, request)
        latest = choice.find_latest() or record
        if reason == "stopped" and self._record is not None:  # the loop's visit may have merged leftover steps
            log.run(log.find_stages(log.find_beginning(latest.training))[0].host.mailbox.put(STOPPED, b"1"))
        differences = _describe_differences(log, request, record)
        return messages.make_refusal(reason, log.host.mailbox.url, differences, choice.find_progress(latest.training))

    def _check_host(self, log: TrainingLog, request: Request, chosen: TrainingRecord) -> None:
        """Raise :class:`RunMismatch` if this host's training differs from the one that it was told to join.

        The launcher compares the commands, and the run the models.
        """
        if self._wishes.joins_anyway or self._wishes.continues_previous:
            return
        options = {*Comparison.of_record(request.identity, chosen).compare_options(), MODEL}
        if names := [name for name in find_differences(log, request, chosen.training) if name not in options]:
            differences = messages.describe_differences(names, request.identity, chosen.identity)
            raise RunMismatch(
                f"This host's training differs from the job's in: {differences}.",
                messages.advise_on_search()
                or "If you have edited a file since the start, start again. If the script reads a file or a variable "
                "that differs here, send yours with --include PATH or --env NAME.",
            )

    def _begin(self, log: TrainingLog, request: Request) -> TrainingRecord | None:
        """Record a new training, and tell the user if an unfinished one could be continued instead.

        Returns:
            The new record, or None if another node has appended one meanwhile.

        Raises:
            RunMismatch: The start should resume a training, and has drawn other random numbers than that.
        """
        choice = self._make_choice(log, request)
        start = choice.start

        repeated = _find_repeated(log, request, choice)
        is_finished = repeated is not None and choice.find_progress(repeated.training).state == "finished"
        if repeated is not None and not is_finished and self._wishes.resumes and repeated.start and start.seeds:
            log.append_again(replace(repeated, start=replace(repeated.start, digest=start.digest)))
            raise RunMismatch(
                "The unfinished training of this command has drawn other random numbers than this start.",
                "Run the same command again, and it gets those.",
            )

        previous = repeated or next((record for record in reversed(log.records) if record.after == choice.after), None)
        notice = differences = ""
        if previous and (progress := choice.find_progress(previous.training)).state in ("lost", "stopped"):
            differences = "" if repeated else _describe_differences(log, request, previous)
            notice = messages.describe_unfinished(progress, differences)
        beginning = log.make_beginning(request.beginning)
        record = TrainingRecord(log.host.new_nonce(), choice.after, request.identity, beginning, start)
        record = replace(record, instead_of=previous.training if previous and differences else None)
        if log.records:
            log.release_creation()
        if not log.append(record):
            return None
        if notice:
            self._tell(notice)
        self._rival_steps = choice.find_progress(repeated.training).steps if repeated else 0
        return record

    def _visit(self, stored: TrainingRecord, request: Request) -> TrainingRecord:
        """Note in this command's history that it takes part in ``stored``. Return that with its own description."""
        start = stored.start or replace(read_start(), seeds="")
        self._record = replace(stored, identity=request.identity, start=start)
        write_visits(self._key, [*self._passed, Visit(self._record, os.getpid(), rival_steps=self._rival_steps)])
        return self._record

    def _report_choices(self, record: TrainingRecord, *, is_job_stored: bool) -> None:
        """Tell the launcher which trainings this command has chosen, and whether the last one's job is stored."""
        passed = {visit.record.training: True for visit in self._passed}
        report(trainings={self._key: passed | {record.training: is_job_stored}}, rival_steps=self._rival_steps)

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


def _find_repeated(
    log: TrainingLog, request: Request, choice: TrainingChoice, besides: str = ""
) -> TrainingRecord | None:
    """Return the training that ``--resume`` would take, given the random numbers of that training's start."""

    def is_wanted(record: TrainingRecord) -> bool:
        if record.training == besides or not _is_repeat(log, request, record.training):
            return False
        state = choice.find_progress(record.training).state
        return _is_repeat(log, request, record.training, with_doubts=True) if state == "finished" else state != "empty"

    return choice.find_furthest(is_wanted)


def _is_repeat(log: TrainingLog, request: Request, training: str, *, with_doubts: bool = False) -> bool:
    """Return whether a stored training is equal, apart from the random numbers of its start."""
    names = find_differences(log, request, training, with_doubts=with_doubts)
    seeds = next(record.seeds for record in log.records if record.training == training)
    return not names if seeds == read_start().seeds else SEEDED.issuperset(names)


def _describe_differences(log: TrainingLog, request: Request, record: TrainingRecord) -> str:
    """Return a phrase that says how the training of ``record`` differs from the one that begins."""
    names = find_differences(log, request, record.training)
    return messages.describe_differences(names, request.identity, record.identity)


def _describe_again(own: TrainingRecord, stored: TrainingRecord) -> TrainingRecord:
    """Return the record by which a restart of this machine's command finds the training of ``stored``."""
    new = own.identity
    old = stored.identity
    if new.is_resumed and new.evidence and old.evidence:  # a checkpoint doesn't show the base model
        evidence = replace(new.evidence, weights=old.evidence.weights)
        new = replace(new, step=old.step, is_resumed=old.is_resumed, details=old.details, evidence=evidence)
    return replace(own, identity=new)


def _must_become_current(log: TrainingLog, training: str) -> bool:
    """Return whether joining ``training`` should make it the one that readers such as ``status`` show.

    False if they show it already. An unfinished training always takes over. A finished one does so only if the shown
    one has no machines, and no training follows it: fetching a finished model must hide no later work.
    """
    current = log.records[-1].training
    if current == training:
        return False
    if log.find_progress(training).state != "finished":
        return True
    return not log.find_progress(current).is_active and all(record.after != training for record in log.records)
