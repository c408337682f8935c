"""Chooses the stored training that a command means, by the rule of this package.

A command may run several trainings in a row, so each training has a *place*: it comes first, or ``after`` another one.
A stored training is *elsewhere* if its place differs from that of the training that begins.
"""

from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from typing import Final

from gradientmail_core.protocol.training_records import Identity, TrainingRecord
from gradientmail_core.session.trainings.same_training import (
    ADAPTER,
    BATCH,
    COMMAND,
    DATA,
    SIZE,
    TRAINER,
    Change,
    Comparison,
    are_mixed,
)

MODEL: Final = "the model's frozen weights, shapes or configuration"


@dataclass(frozen=True, slots=True)
class Progress:
    """How far a stored training is.

    Attributes:
        is_active: Whether it isn't over, and machines work on it. A training that has no run yet counts as active, too.
        is_over: Whether all its steps are merged, or it was stopped early.
        is_stopped: Whether it was stopped early.
        reached: The number of steps that nodes have merged or claimed.
        is_empty: Whether it has nothing to lose: no merged step, and no checkpoint.
        pulse: The name of each node that holds steps, with a number that grows as long as that node is up.
    """

    is_active: bool = False
    is_over: bool = False
    is_stopped: bool = False
    reached: int = 0
    is_empty: bool = False
    pulse: frozenset[tuple[str, int]] = frozenset()

    @property
    def is_abandoned(self) -> bool:
        """Whether the training has neither machines nor any progress to lose."""
        return self.is_empty and not self.is_active


@dataclass(frozen=True, slots=True)
class TrainingChoice:
    """Picks, among a mailbox's stored trainings, the one that a starting command belongs to. It writes nothing.

    Attributes:
        records: The records of all stored trainings, oldest first. A training may have several.
        find_progress: Returns how far the training with an id is.
        own: The description of the training that begins.
        after: The id of the training that this command has been through last, or None if this is its first.
        passed: The ids of all trainings that the command has been through. They are never chosen again, so two equal
            trainings of one command are two.
        has_other_model: Returns whether the run of a record trains another model than this machine has.
    """

    records: Sequence[TrainingRecord]
    find_progress: Callable[[str], Progress]
    own: Identity
    after: str | None = None
    passed: Collection[str] = ()
    has_other_model: Callable[[TrainingRecord], bool] = lambda _: False

    def find_same(self) -> TrainingRecord | None:
        """Return the nearest stored training that is the same as this one, or None.

        Failing that, an unfinished one is accepted if a checkpoint explains all differences. The result may have
        another place in the command, because a script may leave out the trainings whose results are on its disk.
        """
        candidates = self._list_candidates()
        same = next((record for record in candidates if not self.find_differences(record)), None)
        return same or next(filter(self._is_resumed, candidates), None)

    def find_differences(self, record: TrainingRecord) -> list[str]:
        """Return the names of the differences that make ``record`` another training. Empty if it is the same.

        Model, data and options must always be equal. What may be harmless counts where a wrong match would cost more,
        or a new training less: a training without a machine and a merged step gives way to any other command. At last,
        the training's run must accept the model.
        """
        if are_mixed(self.own, record.identity) and not self._is_under_way(record):
            return [TRAINER]  # too little can be compared to hand out the model of another framework
        comparison = Comparison(self.own, record.identity)
        if self.own.evidence is None:
            return self._find_differences_unlaunched(comparison, record)

        progress = self.find_progress(record.training)
        names = comparison.select(Change.OTHER)
        # A job that hasn't merged a step yet moves to the adapter of a machine, as to a checkpoint.
        may_move = self.own.is_resumed > record.identity.is_resumed and progress.is_empty and self._is_under_way(record)
        if names and not (names == [ADAPTER] and may_move):
            return names

        is_elsewhere = record.after != self.after
        is_finished = self.is_finished(record)
        counts = {
            Change.EDIT: is_finished or progress.is_abandoned,
            Change.CHANCE: is_finished or is_elsewhere,
            Change.FILES: not self._is_under_way(record),
            Change.PRODUCT: is_elsewhere and None not in (record.after, self.after),  # others have made their inputs
        }
        names = comparison.select(*filter(counts.get, counts))
        if progress.is_abandoned or (is_elsewhere and not comparison.has_evidence):
            names = list(dict.fromkeys(names + comparison.compare_minor()))
        return [MODEL] if not names and self.has_other_model(record) else names

    def may_try_joining(self, record: TrainingRecord) -> bool:
        """Return whether this node may join ``record`` although it differs, because machines work on it.

        It may differ in options without a visible effect, which may be the machine's. It may also differ in what the
        run checks anyway when a node joins, since those checks name the cause more exactly: the model, the batch size
        and the data.
        """
        names = set(self.find_differences(record))
        joinable = {MODEL, BATCH, SIZE, *Comparison(self.own, record.identity).list_joinable()}
        if BATCH in names:
            joinable.add("length")
        return names <= joinable and self.find_progress(record.training).is_active

    def find_rival(self) -> TrainingRecord | None:
        """Return the stored training that a new one would displace, because it has the same place in its command.

        Among several, one with machines wins, then one with progress, then the most similar. None if there is none.
        """

        def rank(record: TrainingRecord) -> tuple[bool, bool, int]:
            differences = Comparison(self.own, record.identity).select(Change.OTHER)
            return not self.is_active(record), self.find_progress(record.training).is_empty, len(differences)

        return min(self._list_candidates_here(), key=rank, default=None)

    def find_unfinished(self) -> TrainingRecord | None:
        """Return the nearest stored training in this place that is unfinished or has machines, even if it differs.

        A script that runs without ``gradientmail run`` continues that training. None if there is none, or if it is one
        of several trainings of another command.
        """
        for record in self._list_candidates_here():
            progress, *later = self.find_chain_progress(record)
            is_foreign = later and Comparison(self.own, record.identity).is_edited
            if not is_foreign and (self.is_active(record) or not progress.is_over):
                return record
        return None

    def find_previous(self) -> TrainingRecord | None:
        """Return the stored training that ``--continue-previous`` means, or None.

        Usually that is the differing one in this place. If this command has meanwhile begun a training of its own
        instead, the flag still means the displaced one, unless machines work on the new one.
        """
        same = self.find_same()
        if same is None:
            return self.find_rival()
        if any(record.training == same.training and record.instead_of is None for record in self.records):
            return same  # the flag has chosen it before, so replacements may keep that flag
        displaced = (record for record in self._list_candidates() if record.training == same.instead_of)
        return same if self.is_active(same) else next(displaced, same)

    def is_active(self, record: TrainingRecord) -> bool:
        """Return whether machines work on a training, or on one that follows it in their command."""
        return any(progress.is_active for progress in self.find_chain_progress(record))

    def is_finished(self, record: TrainingRecord) -> bool:
        """Return whether a training is over, and so are all that follow it in their command."""
        return all(progress.is_over for progress in self.find_chain_progress(record))

    def find_chain_progress(self, record: TrainingRecord) -> list[Progress]:
        """Return the progress of a training, followed by that of each later training of its command.

        If several trainings follow the same one, the one with machines counts, or else the newest.
        """
        chain = [record.training]
        while later := [new.training for new in self.records if new.after == chain[-1] and new.training not in chain]:
            chain.append(max(reversed(later), key=lambda training: self.find_progress(training).is_active))
        return list(map(self.find_progress, chain))

    def _is_under_way(self, record: TrainingRecord) -> bool:
        """Return whether a stored training has this place in its command, and is neither over nor abandoned."""
        progress = self.find_progress(record.training)
        return record.after == self.after and not progress.is_over and not progress.is_abandoned

    def _is_resumed(self, record: TrainingRecord) -> bool:
        """Return whether ``record`` is under way, and a checkpoint explains all differences.

        The models aren't compared here, because the run does that at the join.
        """
        comparison = Comparison(self.own, record.identity)
        unexplained = comparison.drop_restored(comparison.select(Change.OTHER))
        return comparison.is_restored and not unexplained and self._is_under_way(record)

    def _list_candidates_here(self) -> list[TrainingRecord]:
        """Return the candidates that have this training's place in their command, nearest first."""
        return [record for record in self._list_candidates() if record.after == self.after]

    def _list_candidates(self) -> list[TrainingRecord]:
        """Return the records that this training may match, nearest first, and among equally near ones newest first."""
        # A training that never created its run has lost its folder to the next one.
        owners = {(record.beginning.stage, record.beginning.tag): record.training for record in self.records}
        trainings = set(owners.values()).difference(self.passed)
        records = [
            record
            for record in reversed(self.records)
            if record.training in trainings and not (record.is_guest and self.is_finished(record))
        ]

        def measure(record: TrainingRecord) -> tuple[bool, ...]:
            return measure_detail(self.own, record.identity)

        # A record that says less would match more, so only a training's most detailed ones count.
        most_detail = {record.training: measure(record) for record in sorted(records, key=measure)}
        detailed = [record for record in records if measure(record) == most_detail[record.training]]
        return sorted(detailed, key=self._measure_distance)

    def _measure_distance(self, record: TrainingRecord) -> tuple[int, ...]:
        """Return the key by which a record is sorted among the candidates. A smaller one is nearer to this training."""
        comparison = Comparison(self.own, record.identity)
        # Without evidence, trainings that differ in these may all count as the same.
        minor = [] if comparison.has_evidence else comparison.compare_minor()
        return (
            comparison.has_evidence and self.find_progress(record.training).is_abandoned,
            DATA in minor,
            not self.own.details.keys().isdisjoint(minor),
            record.after != self.after,
            comparison.is_edited,
            len(minor),
        )

    def _find_differences_unlaunched(self, comparison: Comparison, record: TrainingRecord) -> list[str]:
        """Return the differences that make ``record`` another training, for a script without ``gradientmail run``.

        Such a script continues an unfinished job that has its main settings, and a finished one if it has more steps.
        """
        is_here = record.after == self.after
        progress, *later = self.find_chain_progress(record)
        if names := comparison.compare_settings(may_extend=is_here and not (later and comparison.is_edited)):
            return names

        # In another place of the command, a minor difference is excused only in two cases.
        minor = comparison.compare_minor()
        is_under_way = minor == [COMMAND] and progress.is_active
        is_only_circumstance = not (comparison.is_edited or progress.is_over or comparison.compare_details())
        if minor and not (is_here or is_under_way or is_only_circumstance):
            return minor

        is_extended = bool(comparison.compare_settings())  # only a greater length has got this far
        if not self.is_finished(record) or (not progress.is_stopped and (is_extended or not comparison.is_edited)):
            return []
        names = comparison.select(Change.OTHER, Change.CHANCE)
        # Other finished trainings raise RunFinished, but these would give their model.
        return names or (comparison.select(Change.EDIT) if progress.is_stopped or later else [])


def measure_detail(own: Identity, other: Identity) -> tuple[bool, ...]:
    """Return how much the description ``other`` shows to a machine with the description ``own``. More is greater.

    Little is shown by one of the other framework, of an earlier version, or of a loop before its ``split()``.
    """
    is_comparable = not are_mixed(own, other)
    if own.evidence is None or other.evidence is None:
        return (is_comparable,)
    return is_comparable, "length" in other.settings, other.evidence.command.has_all_options
