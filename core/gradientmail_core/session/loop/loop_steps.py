"""Takes a hand-written loop through one step at a time: its batches, its counter, and a validation after it."""

import itertools
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from typing import Final

from gradientmail_core.errors import ConfigurationError
from gradientmail_core.events import logger
from gradientmail_core.session.driver.driver import Driver, Train
from gradientmail_core.session.loop.average_lag import AverageLag
from gradientmail_core.session.loop.loop_followers import LoopFollowers
from gradientmail_core.session.loop.loop_job import LoopJob
from gradientmail_core.session.loop.loop_marks import LoopMarks, wrap_weakly
from gradientmail_core.session.loop.loop_objects import Moment
from gradientmail_core.session.loop.loop_state import STEPS, LoopState
from gradientmail_core.session.loop.loop_variables import LoopCounter, LoopNames
from gradientmail_core.session.loop.other_steps import OtherSteps

UNUSED_STEPS: Final = 3
"""A loop is refused after three steps without an update, if they are a third of all. It may skip a bad batch."""


class LoopSteps:
    """Runs the single steps of a hand-written loop in a shared job.

    :class:`SplitData` creates it when the loop begins. For each step it calls, on the training thread, :meth:`train`
    for the batches, :meth:`note_update` after each optimizer update, and :meth:`finish` at the end.

    Args:
        marks: The steps at which the script validates or saves.
        note_end: Called if the job ends in the middle of a step.
        may_lag: Whether the loop is shown the marks that the job has already passed, with one step for each. After the
            job's end, such steps are *idle*: their changes to the model are undone.
        joined_at: The steps that were merged when this machine joined.
    """

    def __init__(
        self,
        driver: Driver,
        job: LoopJob,
        names: LoopNames,
        counter: LoopCounter,
        marks: LoopMarks,
        followers: LoopFollowers,
        state: LoopState,
        note_end: Callable[[], None],
        *,
        may_lag: bool,
        joined_at: int,
    ) -> None:
        self._driver = driver
        self._job = job
        self._names = names
        self._counter = counter
        self._marks = marks
        self._note_end = note_end
        self.may_lag = may_lag
        self._last_seen_step = driver.position
        self._lagging_step: int | None = None
        """The step that the loop sees instead of the job's position."""
        self._remaining_batches: Iterator[object] | None = None
        """The unread batches of the step in progress; None between steps."""
        self._idle_model = ExitStack()
        self._idle_schedules = ExitStack()
        self._updates_in_step = 0
        self._expected_updates = 1
        """The optimizer updates in the previous step. A loop may make several in each."""
        self._is_accumulating = False
        """Whether no update has followed the last batch that this machine has trained."""
        self._has_waited = False
        """Whether :meth:`note_update` has already finished this step in the driver."""
        self._checked_steps = 0
        self._unused_steps = 0
        """How many of the checked steps have left gradients without an update."""
        self.followers = followers
        self.state = state
        self.others = OtherSteps(job, wrap_weakly(self._show_other_step), wrap_weakly(self._begin_batch), joined_at)
        self._average_lag = AverageLag(state.objects)
        self.is_idling = False
        self.is_last_batch = False
        self.batch_index = 0
        self.batches_seen = 0
        self.has_snapshots = False
        """Whether the objects are stored within a pass, because the loop has neither epochs nor validations."""
        driver.ask_between_steps(lambda leader: leader.leave_after_step_if(wrap_weakly(self._is_awaited)))

    @property
    def position(self) -> int:
        """The step number that the loop sees: the job's position, or an earlier step while the loop catches up."""
        return self._lagging_step or self._driver.position

    @property
    def is_in_step(self) -> bool:
        """Whether a step has begun, and :meth:`finish` hasn't been called for it."""
        return self._remaining_batches is not None

    @property
    def may_see_others(self) -> bool:
        """False while a loop with a counter repeats a validation, where it would log and save under old numbers."""
        return self.state.repeated is None or self._names.counter is None

    def train(self, turn: Train) -> Iterator[object]:
        """Set the script's counter and schedulers for one step, and yield its batches. Then call :meth:`finish`."""
        driver = self._driver
        self._remaining_batches = turn.batches
        self.followers.begin_step()

        # An iterator may have no batch left for an idle step, in which the loop would see the last one.
        is_final = isinstance(self._job.data, Iterator) and driver.position == driver.job.steps
        was_up_to_date = self._last_seen_step >= turn.before
        if was_up_to_date and driver.position < driver.job.steps:  # the job's position stops at the marks by itself
            self._last_seen_step = driver.position - 1
        if self.may_lag and not is_final:
            self._choose_shown_step(driver.position)

        step_in_epoch = turn.number % (driver.job.epoch_steps or driver.job.steps)
        first_index = step_in_epoch * self._job.accumulate
        try:
            yield from self._see_other_steps(turn.count)
            self.followers.begin_own_batches(self._marks.script.averages)
            self._average_lag.begin_own_step(self.followers.count_other_steps())
            for index, batch in enumerate(turn.batches):
                self.others.note_own_batch(batch)
                self._begin_batch(first_index + index, index + 1 == turn.count)
                self._is_accumulating = True
                with driver.data.noise:
                    yield batch
            for batch in () if self._updates_in_step else self.others.fill_own_step():
                self._begin_batch(self.batch_index, True)
                yield batch
            if self.others.is_wanted and turn.count == self._job.accumulate:
                self._check_update()
        except BaseException:  # the loop was left, and may go on with another training
            driver.step_rates.end_step(is_last=True)
            raise

    def is_behind(self, last_step: int) -> bool:
        """After the job has ended at ``last_step``, return whether the loop still has to see a step.

        That step may be a missed best model, a missed validation, or the job's last step.
        """
        if self._names.every and self.state.missed is not None:
            return True
        if self._marks.find_validation(self.state.validated, last_step) is not None:
            return True
        misses_last_step = self._last_seen_step < last_step and last_step == self._driver.job.steps
        return self.may_lag and self._driver.has_trained and misses_last_step

    def idle_at_marks(self, last_step: int) -> Iterator[object]:
        """After the job's end, yield the batches of one step for each validation or checkpoint that the loop missed.

        The updates of these steps are undone. Warns if the data has no batch left, so that the best model isn't saved.
        """
        while self.is_behind(last_step):
            batches = self._read_idle_batches()
            if not batches:
                break
            self._choose_shown_step(last_step)
            self._remaining_batches = iter(())
            yield from self._see_other_steps(len(batches))
            yield from self._idle(batches)
            self.finish()
        if self._names.every and self.state.missed is not None:
            logger.warning(
                "GradientMail: No batch was left for this machine, so it hasn't saved the best model, that of step %d. "
                "Get it with `gradientmail export --best`.",
                self.state.missed.step,
            )

    def idle_in_epoch(self) -> Iterator[object]:
        """Yield the batches of one step whose update is undone, for an epoch in which this machine had no batch.

        Scripts divide by the number of an epoch's batches, and print its last loss.
        """
        batches = self._read_idle_batches()
        yield from self.others.before_step(self.position, len(batches))
        yield from self._idle(batches)
        self.end_idling()

    def note_update(self) -> bool:
        """Handle an optimizer update. If the script validates or may leave its loop next, get the model ready.

        After the last update of the job's last step, this waits for the job's end. If another machine has crashed,
        ``position`` then goes back, and the loop continues. Before a validation, it loads the merged model. The update
        of an idle step is undone.

        Returns:
            Whether this call may have changed the model's parameters.
        """
        if self.others.is_showing:
            return False
        if not self.is_in_step:
            if self.is_idling:
                self._undo_update()
            return self.is_idling
        if not self.is_last_batch:
            self._driver.admission.keep_alone(
                "The optimizer has stepped before the last batch of a step. An epoch ends with a step, however few "
                "batches are left, and that may come anywhere. To share the job, step under `if loader.ends_step`."
            )
        self._is_accumulating = False
        self._updates_in_step += 1
        if not self.is_last_batch or self._updates_in_step != self._expected_updates:
            return False

        driver = self._driver
        position_before = self.position
        is_last_step = position_before == driver.job.steps
        may_break = self._marks.script.has_break or self._names.counter is not None
        if self.is_idling:
            self._idle_model.close()
        elif (is_last_step and may_break) or self._is_validation_due:
            self._has_waited = True
            driver.finish_step()
            if is_last_step and not driver.wait_for_step():
                self._note_end()
            self._counter.shift(self.position - position_before)
        else:
            return False
        if self._is_validation_due:
            self.state.hold(self.position)
        elif self.position == driver.job.steps:  # the script may save and leave before it asks for another batch
            self.state.share_objects(Moment.BEFORE_VALIDATION, self.position)
            self.state.objects.flush()
        return True

    def finish(self) -> None:
        """End the step in progress: report it to the job, and store or agree on the script's variables.

        This also works if the script has left the step before its last batch.
        """
        for _ in self._remaining_batches or ():
            pass
        self._remaining_batches = None
        is_trained = not self.is_idling
        self.end_idling()
        if is_trained:
            self._average_lag.finish_own_step()
            with self._average_lag.other_steps(0 if self.others.is_wanted else self.followers.count_other_steps()):
                self.followers.finish_step(self._marks.script.averages)
            self._driver.admission.keep_alone(self._average_lag.judge())
            if not self._has_waited:
                self._driver.finish_step()
            self.followers.store_stepped()
        self.others.finish_step()
        self._has_waited = False
        self._expected_updates = self._updates_in_step or self._expected_updates
        self._updates_in_step = 0
        self._counter.check_step()

        is_repeated = self._names.every and self.state.repeated is not None
        if not is_repeated:
            self._last_seen_step = self.position
        if self._is_validation_due or self.state.held_step is not None:
            self.state.finish(STEPS, self.position)
        else:
            self.state.note_step(self.position)
            if self.has_snapshots and is_trained:
                self.state.objects.note_step(self.position)
        self._lagging_step = None

    def end_idling(self) -> None:
        """End an idle step, if one is in progress: restore the schedulers and the model's parameters."""
        self._idle_schedules.close()
        self._idle_model.close()
        self.is_idling = False

    def _see_other_steps(self, own_batches: int) -> Iterator[object]:
        """Yield the batches for other machines' steps before the one that begins, and set the counter for that one."""
        self._counter.show(self.position - 1)
        if not self.may_see_others:
            return
        yield from self.others.before_step(self.position, own_batches)

        # A step may come before its turn, as at a pass's start. It then gets that number, so the count never falls.
        place = self.others.seen
        every = self._names.every
        needs_number = self._is_validation_due or self.position == self._driver.job.steps
        if self.others.is_wanted and place < self.position and not needs_number and not (every and place % every == 0):
            self._lagging_step = place
            self._counter.show(place - 1)

    def _show_other_step(self, step: int) -> AbstractContextManager[None] | None:
        """Return the context in which the loop sees another machine's ``step``.

        A validation needs the merged model, so the loop sees that number only in a step of its own, and the number
        before it here. If it validates after every step, the result is None.
        """
        every = self._names.every
        if every is None or step % every:
            return self._showing(step)
        return self._showing(step - 1) if every > 1 else None

    @contextmanager
    def _showing(self, step: int) -> Iterator[None]:
        """Within this context, the position and the script's counter are those of another machine's ``step``."""
        own_step = self._lagging_step
        self._lagging_step = step
        self._last_seen_step = max(self._last_seen_step, step)
        self._counter.show(step - 1)
        try:
            following = self.followers.other_step(self._marks.script.averages, is_accumulating=self._is_accumulating)
            with self._average_lag.other_steps(1), following:
                yield
        finally:
            self._lagging_step = own_step
        if self.has_snapshots and step == self.state.objects_step:  # the objects had seen the steps up to here before
            self.state.objects.load(Moment.AFTER_VALIDATION, step)
        self._counter.show(self.position - 1)

    def _check_update(self) -> None:
        """After a full step of a loop that sees all steps, check that it has used its gradients.

        Raises:
            ConfigurationError: The loop accumulates more batches than it has said. Most of its updates would then fall
                into the steps of other machines, where they change nothing.
        """
        self._checked_steps += 1
        if self._updates_in_step or not any(self._job.ranks.gather(self.followers.has_pending_gradients())):
            return
        self._unused_steps += 1
        if self._unused_steps >= max(UNUSED_STEPS, self._checked_steps / UNUSED_STEPS):
            raise ConfigurationError(
                f"split() has accumulate={self._job.accumulate}, but the optimizer steps less often.",
                "Set accumulate= to the batches of a step. Of several optimizers, attach one that steps every time.",
            )

    def _undo_update(self) -> None:
        """Restore the parameters after an optimizer update in an idle step, and be ready to undo the next update."""
        self._idle_model.close()
        self._idle_model.enter_context(self.state.idling())  # further updates may follow

    def _choose_shown_step(self, position: int) -> None:
        """Choose the step number that the loop sees next, if the job is at ``position``.

        A missed best validation comes first, and its repetition begins here. Then come the missed marks.
        """
        best = self.state.missed if self._names.every else None
        if best is not None:
            self.state.repeat(best)
            step = best.step
        else:
            step = self._marks.choose_step(self._last_seen_step, self.state.validated, position)
        self._lagging_step = None if step == self._driver.position else step

    def _read_idle_batches(self) -> list[object]:
        """Return one step's batches from the start of the original data. An exhausted iterator gives none."""
        return list(itertools.islice(self._job.data, self._job.accumulate))

    def _idle(self, batches: list[object]) -> Iterator[object]:
        """Begin a step whose changes to the model and the schedulers are undone later, and yield its ``batches``."""
        self.is_idling = True
        self._idle_model.enter_context(self.state.idling())
        schedules = self.followers.schedules
        if schedules is not None:
            self._idle_schedules.enter_context(schedules.idling())
        for index, batch in enumerate(batches):
            self.others.note_own_batch(batch)
            self._begin_batch(index, index + 1 == len(batches))
            yield batch

    def _begin_batch(self, index: int, is_last: bool) -> None:
        """Count a batch that the script is about to get. Note its index in the epoch, and whether it ends its step."""
        self.batch_index = index
        self.is_last_batch = is_last
        self.batches_seen += 1
        self.followers.begin_batch(is_last=is_last)

    @property
    def _is_validation_due(self) -> bool:
        """Whether a loop with ``split(every=...)`` validates after the current step, or repeats a validation there."""
        every = self._names.every
        if every is None:
            return False
        is_regular = self.position % every == 0 or self.position == self._driver.job.steps
        return self.state.repeated is not None or (is_regular and self.position > self.state.validated)

    def _is_awaited(self) -> bool:
        """Return whether a condition in the script, such as that of a checkpoint, is true at the current step."""
        return self.may_lag and self._marks.is_awaited(self.position)
