"""The rule by which a start joins a stored training, begins a new one, or is refused.

In the project's own mailbox, each start begins a new training. In a mailbox that the user has named, the latest
training decides:

* It runs, or did when this start began: an equal start joins it.
* It has lost its machines: an equal start continues it.
* It has finished, or was stopped with Ctrl-C: a start that differs begins a new one.
* It holds no trained step: any start begins a new one.

Any other start is refused. ``--resume`` takes the equal training with the most steps instead, and
``--continue-previous`` the latest one that has steps.

A command may run several trainings in a row. They form a *line*, in which each comes ``after`` the one before.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Literal, TypeAlias

from gradientmail_core.protocol.training_records import Start, TrainingRecord
from gradientmail_core.session.trainings.progress import Progress


@dataclass(frozen=True, slots=True)
class Join:
    """The start takes part in the stored training of ``record``, or gets its model if that is finished."""

    record: TrainingRecord


@dataclass(frozen=True, slots=True)
class Begin:
    """The start begins a new training."""


@dataclass(frozen=True, slots=True)
class Refuse:
    """The start stops, because of the stored training of ``record``.

    Attributes:
        reason: That the training is ``"running"`` or ``"lost"`` and differs, or is equal and ``"finished"`` or
            ``"stopped"``.
    """

    record: TrainingRecord
    reason: Literal["running", "lost", "finished", "stopped"]


Verdict: TypeAlias = Join | Begin | Refuse


@dataclass(frozen=True, slots=True)
class Wishes:
    """The switches with which the user has started the command."""

    resumes: bool = False
    continues_previous: bool = False
    joins_anyway: bool = False


@dataclass(frozen=True, slots=True)
class TrainingChoice:
    """Applies the rule to a mailbox's trainings. It writes nothing.

    Attributes:
        records: The records of all stored trainings, oldest first. A training may have several.
        find_progress: Returns how far the training with an id is.
        is_equal: Returns whether the training with an id equals this one. Its second argument says whether the start
            would get that training's finished model, so that doubts count too.
        ran_since_start: Returns whether the training with an id has merged a step since this start began.
        start: The start of this command.
        is_own_mailbox: Whether the mailbox is the project's own.
        passed: The ids of the trainings that this command has been through. They are never chosen again, so two equal
            trainings of one command are two.
    """

    records: Sequence[TrainingRecord]
    find_progress: Callable[[str], Progress]
    is_equal: Callable[[str, bool], bool]
    ran_since_start: Callable[[str], bool]
    start: Start
    is_own_mailbox: bool = False
    wishes: Wishes = Wishes()
    passed: Sequence[str] = ()

    @property
    def after(self) -> str | None:
        """The id of the training that this command has been through last, or None if this is its first."""
        return self.passed[-1] if self.passed else None

    def decide(self, *, is_running: bool) -> Verdict:
        """Return what this start does, given whether machines are working on the :meth:`find_latest` training."""
        line = self._list_line()
        if self.wishes.continues_previous:
            previous = line[0] if line and is_running else self._find_previous()
            return Join(previous) if previous else Begin()
        if self.wishes.resumes and (best := self.find_furthest(self._is_resumable)):
            return Join(best)
        if not line:
            return Begin()

        latest = line[-1]
        state = self._find_state(latest)
        is_late = state != "empty" and not is_running and self._has_run_with_this_start(latest, state)
        if is_running or is_late or state == "lost" or self.wishes.resumes:
            # A script may leave out the trainings whose results are on its disk.
            equal = (record for record in line if self.is_equal(record.training, False))
            chosen = next(equal, line[0] if self.wishes.joins_anyway else None)
            if chosen and (is_running or is_late or state == "lost" or self.wishes.joins_anyway):
                return Join(chosen)
        if is_running:
            return Refuse(line[0], "running")
        if self.wishes.resumes or self.is_own_mailbox or state == "empty":
            return Begin()
        if state == "lost":
            return Refuse(line[0], "lost")
        return Refuse(line[0], state) if self.is_equal(line[0].training, state == "finished") else Begin()

    def find_latest(self) -> TrainingRecord | None:
        """Return the last training of the latest line, whose state decides. None if this start can join none."""
        return next(reversed(self._list_line()), None)

    def find_furthest(self, is_wanted: Callable[[TrainingRecord], bool]) -> TrainingRecord | None:
        """Return the wanted training with the most steps, counting those that follow it in its line.

        One that comes right after this command's last training is preferred to one for which others are left out, and
        then one that is equal beyond doubt.
        """

        def rank(record: TrainingRecord) -> tuple[bool, bool, int]:
            line = follow_line(self.records, record)
            steps = sum(self.find_progress(part.training).steps for part in line)
            return record.after == self.after, self.is_equal(record.training, True), steps

        reachable = [part for record in self._list_here() for part in follow_line(self.records, record)]
        return max(filter(is_wanted, reachable), key=rank, default=None)

    def _find_previous(self) -> TrainingRecord | None:
        """Return the latest training with steps, or the one in whose place this very command has begun that."""
        trained = (record for record in self._list_here() if self._find_state(record) != "empty")
        latest = next(trained, None)
        if latest and latest.instead_of and self._find_state(latest) != "finished":
            replaced = (record for record in self._list_here() if record.training == latest.instead_of)
            return next(replaced, latest) if self.is_equal(latest.training, False) else latest
        return latest

    def _is_resumable(self, record: TrainingRecord) -> bool:
        """Return whether a training is equal, and has steps or machines."""
        if not self.is_equal(record.training, False):  # first, because most others need no request then
            return False
        progress = self.find_progress(record.training)
        if progress.state == "finished" and not self._has_run_with_this_start(record, "finished"):
            return self.is_equal(record.training, True)
        return progress.state != "empty" or progress.is_active

    def _has_run_with_this_start(self, record: TrainingRecord, state: str) -> bool:
        """Return whether a training was begun by this start, or has had machines since this start began.

        After its own Ctrl-C, as in a notebook, a start counts as a new one.
        """
        if record.start is not None and record.start.time == self.start.time:
            return state != "stopped"
        return self.ran_since_start(record.training)

    def _find_state(self, record: TrainingRecord) -> Literal["empty", "lost", "stopped", "finished"]:
        return self.find_progress(record.training).state

    def _list_here(self) -> list[TrainingRecord]:
        """Return the trainings that come right after this command's last one, newest first."""
        return [record for record in reversed(self.records) if record.after == self.after]

    def _list_line(self) -> list[TrainingRecord]:
        """Return the trainings of the latest line that this command hasn't been through, in their order.

        In the project's own mailbox, only those of this start count: other nodes of this computer have begun them.
        """
        records = self.records
        if self.is_own_mailbox:
            records = [record for record in records if record.start and record.start.time == self.start.time]
        if not records:
            return []
        by_id = {record.training: record for record in records}
        line = follow_line(records, records[-1])
        while line[0].after in by_id and by_id[line[0].after] not in line:
            line.insert(0, by_id[line[0].after])
        ids = [record.training for record in line]
        upcoming = line[ids.index(self.after) + 1 :] if self.after in ids else line
        return [record for record in upcoming if record.training not in self.passed]


def follow_line(records: Sequence[TrainingRecord], first: TrainingRecord) -> list[TrainingRecord]:
    """Return a training and those that its command has run after it. Of several in one place, the newest counts."""
    successors = {record.after: record for record in records}
    line = [first]
    while (successor := successors.pop(line[-1].training, None)) is not None:
        line.append(successor)
    return line
