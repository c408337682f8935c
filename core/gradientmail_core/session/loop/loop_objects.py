"""Keeps the objects of ``split(state=...)`` the same on all machines of a job.

At each *moment*, such as the end of an epoch's batches, the first machine that gets there stores its objects, and all
others load them. The record is a kept state of the topic ``objects``. It has a small object's bytes as text, and a
large one's name in the :class:`ObjectStore`.
"""

import base64
from collections.abc import Callable, Collection, Coroutine, Sequence
from enum import IntEnum
from functools import partial
from typing import Final, TypeVar

import numpy as np

from gradientmail_core.adapters.data.batch_source import Ranks
from gradientmail_core.adapters.objects.packed_state import Packed
from gradientmail_core.adapters.objects.script_object import ScriptObject
from gradientmail_core.events import logger
from gradientmail_core.job.script_weights import NAME, ObjectStore, name_state
from gradientmail_core.migrate.older_states import upgrade_object
from gradientmail_core.protocol.records import digest
from gradientmail_core.protocol.strict_json import Rejected
from gradientmail_core.session.driver.driver import Driver
from gradientmail_core.session.driver.kept_state import MAX_STATE_BYTES
from gradientmail_core.session.driver.session_job import SessionJob

T = TypeVar("T")

OBJECTS: Final = "objects"
SMALL_BYTES: Final = MAX_STATE_BYTES // 16
"""The bytes of all objects that a record holds itself. An early stopper or a history needs no second request."""
RANK_CHUNK_BYTES: Final = 16 << 20
"""The first process sends a state to the others in parts of this size, because each part is copied several times."""
SNAPSHOTS: Final = 10
"""How often a loop without epochs and validations stores its objects. A replacement lacks a tenth of them at most."""


class Moment(IntEnum):
    """The points after a step at which the objects are stored, in their order."""

    BEFORE_VALIDATION = 0
    AFTER_VALIDATION = 1
    BEFORE_EPOCH_END = 2
    """The epoch's batches are over, and the script is about to validate and save."""
    AFTER_EPOCH_END = 3
    JOB_END = 4

    def number(self, step: int) -> int:
        """Return the number of this moment's record after ``step``. Later moments have larger numbers."""
        return step * len(Moment) + self


class LoopObjects:
    """Passes a hand-written loop's objects between the machines. Without objects, all methods do nothing.

    :class:`LoopState` calls it on the training thread. All processes of a node call the methods in the same order.
    Only the objects of the first process are stored, and all processes load them.
    """

    def __init__(self, driver: Driver, objects: Sequence[ScriptObject], ranks: Ranks) -> None:
        self._driver = driver
        self._objects = objects
        self._ranks = ranks
        self._entries: dict[str, object] = {}
        """The newest record that this machine has agreed on or loaded: each object's entry, by its name."""
        self._large_names: dict[int, set[str]] = {}
        """For the last steps with records, the names of their large states."""
        self._remembered: list[Packed] = []
        self._last_snapshot = 0
        self._has_warned = False

    def __bool__(self) -> bool:
        return bool(self._objects)

    def restore(self, start: int, until: int) -> int:
        """Load the newest complete objects up to the step ``until``, and return their step.

        Args:
            start: The steps in the loop's own checkpoint, or 0. If the run has nothing as new, this machine's
                objects become the run's, so that all machines begin with the same ones.
        """
        number = Moment.JOB_END.number(until)
        while self._objects and (record := self._driver.state.load(OBJECTS, number)) is not None:
            step = record.step // len(Moment)
            if step < start:
                break
            if self._load(record.values, self._pack_entries(record.step)[1]):
                self._last_snapshot = step
                return step
            number = record.step - 1
        self.share(Moment.AFTER_EPOCH_END, start)
        self._last_snapshot = start
        return start

    def share(self, moment: Moment, step: int, *, adopts: bool = True) -> None:
        """Store the objects for this moment, or load those of the machine that has done so first.

        Args:
            adopts: False if this machine keeps its own objects in any case.
        """
        if not self._objects:
            return
        states, own = self._pack_entries(moment.number(step))
        first = self._driver.state.agree(OBJECTS, moment.number(step), own)
        for name, state in states.items():
            entry = own[name]
            if name not in first and _is_large(entry) and entry != self._entries.get(name):
                self._ask(partial(ObjectStore.start_upload, name=str(entry), state=state))
        if adopts:
            self._load(first, own, states)
        self._entries = own | first
        self._large_names.setdefault(step, set()).update(map(str, filter(_is_large, self._entries.values())))

    def note_step(self, step: int) -> None:
        """In a loop without epochs and validations, store the objects now and then, unless an upload is running."""
        steps = self._driver.job.steps
        due = step * SNAPSHOTS // steps * steps // SNAPSHOTS
        if self._objects and self._last_snapshot < due < steps and not self._ask(ObjectStore.is_busy):
            self._last_snapshot = due
            self.share(Moment.AFTER_VALIDATION, due, adopts=False)
            self.sweep(())

    def load(self, moment: Moment, step: int) -> None:
        """Load the newest objects that were stored after ``step``, up to this ``moment``, if there are any."""
        record = self._driver.state.load(OBJECTS, moment.number(step)) if self._objects else None
        if record is not None and record.step // len(Moment) == step:
            self._load(record.values, self._pack_entries(record.step)[1])

    def remember(self) -> None:
        """Copy the objects to host memory, for :meth:`go_back`."""
        self._remembered = [script_object.pack() for script_object in self._objects]

    def go_back(self) -> None:
        """Give the objects the state that :meth:`remember` has copied."""
        for script_object, state in zip(self._objects, self._remembered, strict=True):
            script_object.load(state)
        self._remembered = []

    def sweep(self, best_steps: Collection[int]) -> None:
        """Delete the large states that no machine needs: all but those of the last two steps, and of the best ones."""
        self._large_names = dict(sorted(self._large_names.items())[-2:])
        needed = set().union(*self._large_names.values())
        if not needed:
            return
        for step in best_steps:
            for moment in (Moment.BEFORE_VALIDATION, Moment.BEFORE_EPOCH_END):
                record = self._driver.state.load(OBJECTS, moment.number(step))
                if record is not None and record.step == moment.number(step):
                    needed.update(map(str, filter(_is_large, record.values.values())))
        before = Moment.BEFORE_VALIDATION.number(min(self._large_names))
        self._ask(partial(ObjectStore.sweep, before=before, needed=needed))

    def flush(self) -> None:
        """Wait until this machine's last upload is complete."""
        if self._objects:
            self._ask(ObjectStore.flush)

    def probe_weights(self) -> dict[str, object]:
        """Return some values of each object's copy of the weights, by its name. They change if that copy moves."""
        return {script_object.name: script_object.probe_weights() for script_object in self._objects}

    def _pack_entries(self, number: int) -> tuple[dict[str, Packed], dict[str, object]]:
        """Return each object's state, and the first process's entries for the record ``number``, by their names.

        A large state that hasn't changed since the last record keeps its name, so it isn't uploaded again.
        """
        states = {script_object.name: script_object.pack() for script_object in self._objects}

        def make_entries() -> dict[str, object]:
            entries: dict[str, object] = {}
            for name, state in states.items():
                if len(state) <= SMALL_BYTES // len(states):
                    entries[name] = base64.b64encode(state.data).decode()
                    continue
                entry = name_state(number, digest(state.data))
                entries[name] = self._entries[name] if _are_same(entry, self._entries.get(name)) else entry
            return entries

        return states, self._driver.state.ask_leader(make_entries)

    def _load(
        self, entries: dict[str, object], own: dict[str, object], states: dict[str, Packed] | None = None
    ) -> bool:
        """Write a record's states into the objects, and return whether all of them could be loaded.

        Args:
            own: The entries of the objects as they are now. Equal ones need no download.
            states: The objects' own states, which the run takes if the first machine never completes its upload.
        """
        is_complete = True
        for script_object in self._objects:
            name = script_object.name
            entry = entries.get(name)
            if entry is not None and not _are_same(entry, own[name]):
                try:
                    script_object.load(upgrade_object(self._fetch(str(entry), states[name] if states else None)))
                except ValueError as error:
                    is_complete = False
                    self._warn_once(name, str(error))
                    continue
            if entry is not None:
                self._entries[name] = entry
        return is_complete

    def _fetch(self, entry: str, instead: Packed | None) -> Packed:
        """Return the state of a record's entry on all processes. Raises :class:`ValueError` if that can't be had."""
        if not _is_large(entry):
            return np.frombuffer(base64.b64decode(entry), np.uint8).copy()
        state = np.zeros(0, np.uint8)

        def download(job: SessionJob) -> int | str:
            """Return the state's size, or the reason for a failure."""
            nonlocal state
            with job.pause():
                loaded = job.wait_for(job.objects.load(entry, job.has_others, instead))
            if isinstance(loaded, Rejected):
                return loaded.reason
            state = loaded
            return len(state)

        size = self._driver.ask_between_steps(download)
        if isinstance(size, str):
            raise ValueError(size)
        if self._ranks.size > 1:
            state = state if self._ranks.rank == 0 else np.zeros(size, np.uint8)
            for start in range(0, size, RANK_CHUNK_BYTES):
                part = state[start : start + RANK_CHUNK_BYTES]
                part[:] = self._ranks.run_on_rank_zero(part.copy)
        return state

    def _ask(self, request: Callable[[ObjectStore], Coroutine[object, None, T]]) -> T:
        """Run a request of the store on the first process's engine thread, and return its result on all processes."""
        return self._driver.ask_between_steps(lambda job: job.wait_for(request(job.objects)))

    def _warn_once(self, name: str, reason: str) -> None:
        if not self._has_warned:
            self._has_warned = True
            logger.warning(
                "GradientMail: The run's %s can't be loaded (%s). This machine goes on with an earlier state of it, "
                "or with its own.",
                name,
                reason,
            )


def _is_large(entry: object) -> bool:
    """Return whether a record's entry names a state in the store, instead of holding its bytes."""
    return isinstance(entry, str) and NAME.fullmatch(entry) is not None


def _are_same(entry: object, other: object) -> bool:
    """Return whether two entries stand for the same bytes. Large states may have been taken at different moments."""
    if _is_large(entry) and _is_large(other):
        return str(entry).rpartition("-")[2] == str(other).rpartition("-")[2]
    return entry == other
