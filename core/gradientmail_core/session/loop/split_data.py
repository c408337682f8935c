"""The loader that :meth:`Session.split` returns, which gives a hand-written loop its share of a job's batches.

Special cases (Your own loop):

* A loop that never asks ``is_mine`` gets only the batches that it trains. It must divide its sums by
  ``loader.batches_seen``, accumulate by ``loader.ends_step``, and take its step from ``loader.position``. Of its moving
  averages, only PyTorch's ``AveragedModel`` and diffusers' ``EMAModel`` get updates for other machines' steps.
* Any other moving average outside of ``state=`` keeps the job on one machine. It is noticed if it is a PyTorch model's,
  and if a variable of the loop's function or of its caller holds it. After 33 steps or epochs, only some are watched.
* The index of ``enumerate`` isn't the batch's own. Look up cached data with ``loader.batch_index``. Batches near an
  epoch's border may be trained in the next or the previous one.
* Between two epochs, ``for batch in loader`` reads all the data, so that you can score it.
* If the loop validates before its optimizer's step, or names nothing in ``split``, each machine scores its own weights.
* The closing line's count of evaluations may lack those that a machine made before a second one joined.
* A step for leftover batches after an epoch changes nothing while several machines validate the same model.
* A late machine repeats the best epoch with one step. Files that the disk has from that epoch or a later one stay as
  they are. A kill meanwhile leaves a name such as ``.best.pt.set-aside``, until the next start repeats the epoch.
* Without ``loader.epochs()``, a late machine runs through the epochs that are over, with one step in each.
* A late machine whose loop lacks ``best=`` begins with a fresh best score, so files from before its join that it
  overwrites stay under names such as ``.best.pt.earlier``.
* The run merges the parameters that are trainable when the session is created, BatchNorm's statistics, and other
  tensors that an optimizer trains, except with DeepSpeed. The processes of ``torchrun`` are one machine, and all run
  the same lines. With a sharded model and no ``loader.epochs()``, call ``session.close()`` on all before you save.
"""

import itertools
import sys
import weakref
from collections.abc import Callable, Iterable, Iterator, Sequence, Sized
from functools import partial
from typing import Any, Generic, TypeVar, cast

from gradientmail_core.adapters.objects.script_object import ScriptObject
from gradientmail_core.adapters.script_reader.script_loop import find_loop_frame, read_loop
from gradientmail_core.errors import ConfigurationError, RunMismatch
from gradientmail_core.events import logger
from gradientmail_core.job.position import Interval
from gradientmail_core.protocol.step_sets import StepSet
from gradientmail_core.session.driver.driver import Driver, JobPlan, Train
from gradientmail_core.session.driver.session_job import OnLeader
from gradientmail_core.session.loop.leftover_update import LeftoverUpdate
from gradientmail_core.session.loop.loop_evaluator import Evaluate, LoopEvaluator, OnResult
from gradientmail_core.session.loop.loop_followers import LoopFollowers
from gradientmail_core.session.loop.loop_job import LoopJob
from gradientmail_core.session.loop.loop_marks import LoopMarks
from gradientmail_core.session.loop.loop_mistakes import LoopMistakes
from gradientmail_core.session.loop.loop_objects import LoopObjects, Moment
from gradientmail_core.session.loop.loop_state import EPOCHS, LoopState
from gradientmail_core.session.loop.loop_steps import LoopSteps
from gradientmail_core.session.loop.loop_variables import LoopCounter, LoopNames, LoopVariables, find_caller
from gradientmail_core.session.outputs.earlier_files import EarlierFiles
from gradientmail_core.session.outputs.output_warnings import find_output_warnings
from gradientmail_core.session.outputs.script_outputs import ScriptOutputs
from gradientmail_core.session.runtime.notebook_reruns import find_module
from gradientmail_core.session.runtime.signals import unfinished_loops
from gradientmail_core.utils.launch_environment import is_launched

T = TypeVar("T")


class SplitData(Generic[T]):
    """This node's share of a job's batches. Iterate over it once for each epoch, as over the original data.

    :meth:`Session.split` creates it. Use it only in your training loop's thread. If a node has several processes, all
    of them make the same calls.

    An epoch ends when all nodes together have trained its steps. The last epoch ends when the model holds the result of
    the whole job. ``len()`` and all other attributes are passed on to the original data.
    """

    def __init__(
        self,
        on_leader: OnLeader,  # runs a function on the node's first process, and returns its result on all
        data: Iterable[T],
        *,
        epochs: int | None,
        steps: int | None,
        accumulate: int,
        processes: int,
        own_order: bool,
        use_own_seeds: Callable[[], None],
        url: str,
        abort: Callable[[str], None],
        start: tuple[int, int],
        note_split: Callable[[bool], None],  # is told whether the job is over
        adapter: Any,
        outputs: ScriptOutputs | None,
        names: LoopNames,
        objects: Sequence[ScriptObject],
        close: Callable[[], None],
    ) -> None:
        # The steps in the loop's own checkpoint, and the steps that were trained before the run began.
        start_step, steps_before_run = start
        caller = find_caller()
        self._is_program = is_launched() or caller.f_globals.get("__name__") == "__main__"
        """Whether an unfinished loop may change the exit code of the process."""
        self._names = names
        self._objects = objects
        self._keeps_state = bool(names.kept or objects)
        """Whether the run keeps variables or objects of the script."""
        self._variables = LoopVariables(caller if names.kept or names.counter else None)
        self._counter = LoopCounter(names.counter, self._variables, start_step)
        self._close_session = close
        self._url = url
        self._start_step = start_step
        self._data = data
        self._adapter = adapter
        self._abort = abort
        self._evaluator: LoopEvaluator | None = None

        # Take part in the run's job.
        self._job = LoopJob.open(data, epochs, steps, accumulate, processes)
        self._marks = LoopMarks(names, self._counter)
        plan = JobPlan(
            self._job.job, self._job.source, [Interval(names.every or 0)], min(start_step, self._job.job.steps - 1)
        )
        self._driver = Driver(own_order=own_order)
        try:
            self._driver.open(on_leader, plan, StepSet.between(0, steps_before_run), adapter)
            note_split(self._driver.stop_step is not None or self._driver.position >= self.steps)
        except RunMismatch as error:
            abort(f"{type(error).__name__} while joining")  # otherwise the run's rounds would wait for this node
            raise

        # How far the loop has got.
        self._epoch_steps = self._driver.job.epoch_steps or self.steps
        self._epoch_count = epochs or 1
        self._epoch_number = 0
        """The current epoch, counted from 1. It is 0 before the loop begins."""
        self._has_epochs = False
        """Whether the loop takes its epochs from :meth:`epochs`."""
        self._is_between_epochs = False
        self._repeats_last_epoch = False
        """Whether the job is over, and the loop runs its last epoch only to see a validation that it has missed."""
        self._is_rereading = False
        """Whether the script is reading the whole original data outside an epoch, as to score it."""
        self._has_ended = False
        """Whether the job has ended. Idle steps may still follow."""
        self._is_closed = False
        """Whether the loop is over too, so that it gets no further batch of the job."""
        self._loop: LoopSteps | None = None
        """None until the loop begins."""
        self._position_at_begin = self._driver.position
        self._merged_at_join = self._driver.stop_step or len(self._driver.find_done_steps())
        self._files = EarlierFiles()
        weakref.finalize(self, self._files.release)
        self._has_inspected_source = False
        self._mistakes = LoopMistakes(self._driver, find_module(adapter), draws_data=isinstance(data, range))
        self._leftover_update = LeftoverUpdate()
        self._agreed_step = 0
        self._agreed_count = 0
        """How often :meth:`agree` was called at ``_agreed_step``."""
        # A loop over step numbers draws its data itself, and nodes with the same seed would draw the same.
        self._prepare_seeds = use_own_seeds if isinstance(data, range) else lambda: None
        self._on_leader = on_leader
        self._outputs = outputs
        self._has_assigned_result = False

        # Update the script's arguments and its counter.
        if outputs is not None:  # a loop that resumes after its last epoch never asks for a batch
            self._assign_outputs(is_over=len(self._driver.find_done_steps()) >= self.steps)
        if names.counter and self._variables.has(names.counter):  # a `while` tests it before the first batch
            self._counter.show(min(self._driver.position, self.steps - 1))

    @property
    def position(self) -> int:
        """The optimizer steps that all nodes together have trained, including the step in progress.

        While the function of :meth:`evaluate` runs, this is the step of the model that it evaluates.
        """
        if self._is_closed:  # steps after an early stop were taken back
            return self._last_step
        if self._evaluator is not None and self._evaluator.shown_step:
            return self._evaluator.shown_step
        return self._driver.position if self._loop is None else self._loop.position

    @property
    def is_mine(self) -> bool:
        """Whether this machine trains the current batch. Put the forward and the backward pass under it.

            for index, batch in enumerate(loader):
                if loader.is_mine:
                    loss = train(batch)
                total += loss.item()

        A loop that asks this gets a batch for every step of the job, so its indices, sums, bars and moving averages are
        those of one machine. For another machine's step it gets its own last batch again, and its variables still have
        that batch's results. So sums are estimates. An ``optimizer.step()`` there changes nothing.

        A loop that never asks gets only the batches that it trains.
        """
        if self._loop is None:
            return True
        self._loop.others.is_wanted = True
        return not self._loop.others.is_showing

    @property
    def batch_index(self) -> int:
        """The index of the current batch in its epoch. Use it to look up a batch's data, as in a cache."""
        return self._loop.batch_index if self._loop else 0

    @property
    def ends_step(self) -> bool:
        """Whether the current batch is the last of its optimizer step."""
        return self._loop is not None and self._loop.is_last_batch

    @property
    def batches_seen(self) -> int:
        """The number of batches that this machine has got in the current epoch; at least 1, so you can divide by it."""
        return max(self._loop.batches_seen if self._loop else 0, 1)

    @property
    def steps(self) -> int:
        """The number of optimizer steps in the whole job."""
        return self._driver.job.steps

    @property
    def is_stopped(self) -> bool:
        """Whether the job has ended early. Further epochs have no batches, so leave your loop."""
        return self._has_ended and self._driver.stop_step is not None

    def epochs(self, start: int = 0) -> Iterator[int]:
        """Yield the numbers of the remaining epochs, beginning with the epoch that the job has reached.

        With ``split(best=...)``, a machine that joins late first gets the epoch of the best model, with one step. After
        the last epoch the session closes, unless you use :meth:`evaluate`.

        Args:
            start: The number of the job's first epoch.

        Yields:
            The number of each epoch. Iterate over this loader once for each.

        Raises:
            ConfigurationError: If the loop has already begun, or if it leaves an epoch before that epoch's end.
        """
        if self._loop is not None:
            raise ConfigurationError("epochs() was called after the loop began.", "Loop over it once, after split().")
        self._has_epochs = True
        self._epoch_count = (self.steps + self._epoch_steps - 1) // self._epoch_steps  # the last one may be short
        loop = self._begin_loop()
        next_step = loop.state.restore(self._start_step, has_epochs=self._epoch_count > 1)
        self._back_up_files()
        try:
            # Repeat each epoch that found a best model before this machine joined, so that the script saves it here.
            while not self._names.every and not self._is_closed:
                best = loop.state.missed
                if best is None:
                    break
                loop.state.repeat(best)
                yield from self._run_epoch(loop, (best.step - 1) // self._epoch_steps, start)

            # With every=, the loop validates within an epoch, so it needs one even if the job is over.
            if self._names.every and next_step >= self._last_step and loop.is_behind(self._last_step):
                self._repeats_last_epoch = True
                next_step = self._last_step - 1

            while next_step < self._last_step and not self._is_closed:
                epoch = next_step // self._epoch_steps
                yield from self._run_epoch(loop, epoch, start)
                next_step = (epoch + 1) * self._epoch_steps
        finally:
            self._leftover_update.close()
            self._files.release()
        self._close_if_job_is_over()

    def stop(self) -> None:
        """End the job early for all machines, and close the session. Call it before the ``break`` of early stopping.

        A ``break`` alone, as for a time limit, ends only this machine. If you use :meth:`evaluate`, the session stays
        open.

        Raises:
            ConfigurationError: If the loop hasn't begun.
        """
        if self._loop is None:
            raise ConfigurationError("stop() was called before the loop.", "Call it where the loop stops early.")
        state = self._loop.state
        if self._is_closed or (state.repeated is not None and not self._has_ended):
            return
        reached = self._epoch_end if self._is_between_epochs else min(self.position, self.steps - 1)
        step = state.held_step or reached
        if state.repeated is None:
            state.stop(step)
        self._finish_step()
        self._leftover_update.close()
        state.finish(EPOCHS, step)
        self._close_if_job_is_over()

    def agree(self, value: T) -> T:
        """Return the value of the first machine that made this call. Use it for the score of a random validation.

        Call it between two epochs, or in a validation that ``split(every=...)`` describes.

        Args:
            value: This machine's value, such as a number. It is stored in the run if this machine is the first.

        Returns:
            The same value on all machines. After the loop has ended, ``value`` itself.

        Raises:
            ConfigurationError: If you call it within a step, and ``split`` has no ``every``.
        """
        held_step = None if self._loop is None else self._loop.state.held_step
        if self._is_closed or (held_step is None and self.is_stopped):
            return value
        if held_step is None and self._is_in_step and self._names.every is None:
            raise ConfigurationError(
                "agree() was called within a step, which other machines may not see.",
                "Call it between two epochs, or give split() the steps between two validations as every=.",
            )
        step = held_step or (self.position if self._is_in_step else self._epoch_end)
        number = self._agreed_count + 1 if self._agreed_step == step else 1
        self._agreed_step = step
        self._agreed_count = number
        return cast(T, self._driver.state.agree(f"score-{number}", step, {"score": value}).get("score", value))

    def evaluate(
        self,
        function: Evaluate,
        *,
        every: int | None = None,
        on_result: OnResult | None = None,
        monitor: str | None = None,
        mode: str = "min",
    ) -> None:
        """Schedule evaluations that one node makes while the others train. Call it once, before your loop.

            loader.evaluate(lambda: validate(model), on_result=print, monitor="loss")

        The job evaluates at regular intervals, and at its end.

        Args:
            function: Evaluates the model, and returns the ``"loss"`` or a dictionary of metrics. One node calls it
                between two steps, with the merged parameters in the model.
            every: The optimizer steps between two evaluations. By default, the steps of one epoch.
            on_result: Every node calls ``on_result(step, metrics)`` for each evaluation, in the order of the steps. A
                node that joins late catches up first. If it returns True, the job ends for all nodes, with the model of
                that step.
            monitor: The name of the metric by which the run keeps its best model, for :meth:`load_best`.
            mode: ``"min"`` if the lowest value of that metric is the best, or ``"max"``.

        Raises:
            ConfigurationError: If an argument is invalid, if you call it twice or inside the loop, or if ``split`` has
                ``best`` or ``every``.
        """
        if self._epoch_number or self._evaluator is not None:
            raise ConfigurationError("evaluate() was called in the loop, or twice.", "Call it once, after split().")
        if self._names.best or self._names.every:
            raise ConfigurationError(
                "evaluate() replaces the loop's own validation, which best= and every= of split() describe.",
                "Leave these out, and use monitor= and every= of evaluate().",
            )
        evaluator = LoopEvaluator(
            self._driver.job, find_module(self._adapter), function, every, on_result, monitor, mode
        )
        self._driver.share_evaluations(evaluator)
        self._evaluator = evaluator

    def load_best(self) -> int:
        """Load the model that was best by the ``monitor`` of :meth:`evaluate`.

        Call it after the loop, and before the session closes. The model then keeps these parameters.

        Returns:
            The step of the best model.

        Raises:
            ConfigurationError: If the job hasn't ended, or monitors no metric.
            RunMismatch: If the store has lost that model.
        """
        if self._is_in_step and self.position == self.steps:  # the loop was left in its last step
            self._finish_step()
            if not self._driver.wait_for_step():
                self._end_job()
        evaluations = self._driver.evaluations
        best_results = evaluations.find_best() if evaluations is not None and self._has_ended else []
        if evaluations is None or not best_results:
            raise ConfigurationError(
                "There is no best model, because the job hasn't ended or monitors no metric.",
                'Call evaluate(..., monitor="loss") before the loop, and load_best() after its last batch.',
            )
        best_step = best_results[0].step
        if not evaluations.end_with(best_step):
            raise RunMismatch(
                f"The store has lost the best model, that of step {best_step:,}.",
                "Choose another one from `gradientmail status`, and get it with `gradientmail export --step`.",
            )
        return best_step

    def __len__(self) -> int:
        """Return the length of the original data: the batches of one epoch, for all machines together."""
        return len(cast(Sized, self._data))

    def __getattr__(self, name: str) -> object:
        """Look up a public attribute, such as ``dataset``, on the original data."""
        if name.startswith("_"):
            raise AttributeError(name)
        return getattr(self._data, name)

    def __iter__(self) -> Iterator[T]:
        """Yield this machine's batches of the current epoch.

        If the loop uses :meth:`epochs`, iterating between two epochs or after the last one yields all of the original
        data instead, so that the script can score it.
        """
        if self._has_epochs and (self._is_between_epochs or self._is_closed):  # the script scores its training data
            self._is_rereading = True
            try:
                yield from self._data
            finally:
                self._is_rereading = False
            return
        if self._is_closed:
            return

        self._mistakes.end_watch()
        loop = self._loop or self._begin_loop()
        if not self._has_epochs:
            self._begin_next_epoch(loop.state)
        if not self._has_inspected_source:
            self._inspect_loop_source()
        self._counter.read_in(find_loop_frame(sys._getframe()))
        yield from self._read_until_closed(loop)

    def _read_until_closed(self, loop: LoopSteps) -> Iterator[T]:
        """Yield one epoch's batches, and then end the epoch. Stop at once if the script closes the loop meanwhile."""
        loop.batches_seen = 0
        loop.others.begin_pass(*self._find_pass(loop.state))
        for batch in itertools.chain(self._read_epoch(loop), self._see_rest_of_pass(loop)):
            yield cast(T, batch)
            if self._is_closed:
                return
        if self._has_epochs:
            self._end_batches(loop)
        elif self._epoch_count == 1 and loop.may_lag:
            self._close_if_job_is_over()
        elif self._has_ended:
            self._share_final_objects()
        if self._epoch_number < self._epoch_count:
            self._mistakes.watch_pause()

    def _find_pass(self, state: LoopState) -> tuple[int, int]:
        """Return the steps after which the current ``for`` over this loader begins and ends, for a loop that sees all.

        A late machine passes through its first epoch from the start, so that its indices and sums are right. It begins
        later only if it would repeat validations, or if it counts the steps of one long pass with ``counter=``.
        """
        is_whole_job = self._epoch_count == 1
        start = 0 if is_whole_job else (self._epoch_number - 1) * self._epoch_steps
        end = self.steps if is_whole_job else self._epoch_end
        if self._names.every or (is_whole_job and self._names.counter):
            start = max(start, state.objects_step if state.objects else self._position_at_begin)
        return min(max(start, self._start_step), end - 1), end

    def _see_rest_of_pass(self, loop: LoopSteps) -> Iterator[object]:
        """After this machine's last batch of a pass, yield batches for the steps of others that remain in it."""
        if loop.may_see_others and loop.others.is_wanted:
            yield from loop.others.until(self._last_step)
            self._counter.show(min(self._find_pass(loop.state)[1], self._last_step))

    def _share_final_objects(self) -> None:
        """After the job's last step, give all machines the same objects, and wait until the run has them."""
        if self._loop is not None:
            self._loop.state.objects.share(Moment.JOB_END, self._last_step)
            self._loop.state.objects.flush()

    @property
    def _is_in_step(self) -> bool:
        """Whether the loop has got a batch of an optimizer step that hasn't been finished yet."""
        return self._loop is not None and self._loop.is_in_step

    @property
    def _is_idling(self) -> bool:
        """Whether an optimizer step doesn't count as one of the job now.

        That holds after the job's end, in another machine's step, and once while the model is held for a validation.
        """
        loop = self._loop
        return loop is not None and (loop.is_idling or loop.others.is_showing or self._leftover_update.is_expected)

    @property
    def _epoch_end(self) -> int:
        """The job's step count at the end of the current epoch."""
        return min(self._epoch_number * self._epoch_steps, self.steps)

    @property
    def _last_step(self) -> int:
        """The step at which the job ends: the step of an early stop, or else the job's length."""
        return self.steps if self._driver.stop_step is None else self._driver.stop_step

    def _run_epoch(self, loop: LoopSteps, epoch: int, start: int) -> Iterator[int]:
        """Yield one epoch's number to the script. When the script returns, end that epoch.

        Ending it includes agreeing with the other machines on the variables that the run keeps.

        Args:
            epoch: The index of the epoch, from 0.
            start: The number that the script gives to the job's first epoch.

        Raises:
            ConfigurationError: If the script has left the epoch before its last step.
        """
        self._epoch_number = epoch + 1
        self._is_between_epochs = False
        self._counter.show(min(self.position, self.steps - 1))
        yield start + epoch
        self._mistakes.end_watch()  # while the model is the one that the script has seen
        if self._is_closed:
            return
        if not self._is_between_epochs:  # the script hasn't read the batches to their end
            self._finish_step()
            if self.position < self._epoch_end:
                raise ConfigurationError(
                    f"The loop has left epoch {start + epoch} at step {self.position:,}, before its end.",
                    "Shorten the data, or give split() the last step as steps=. To stop early, call loader.stop().",
                )
            self._end_batches(loop)
        self._leftover_update.close()
        loop.state.finish(EPOCHS, self._epoch_end)

    def _end_batches(self, loop: LoopSteps) -> None:
        """Enter the phase after an epoch's last batch, in which the script validates.

        If the script decides something from that validation, load the merged model that all machines validate.
        """
        loop.end_idling()
        self._is_between_epochs = True
        if self._repeats_last_epoch:
            self._files.protect()
        state = loop.state
        decides_by_scores = self._keeps_state or loop.followers.has_plateaus
        if decides_by_scores and not self._names.every and self._evaluator is None:
            # A job that was made longer may have had its best model at its former end.
            step = self._epoch_end if state.repeated is None else state.repeated.step
            state.hold(step)
            self._counter.show(step)
            if self._job.accumulate > 1:
                self._leftover_update.expect(state, loop.followers)
        else:
            state.share_objects(Moment.BEFORE_EPOCH_END, self._epoch_end)

    def _begin_next_epoch(self, state: LoopState) -> None:
        """Advance to the next epoch for a loop that counts epochs itself, instead of using :meth:`epochs`.

        On a late machine, such a loop also runs through the epochs that are over. Existing files are protected from
        what it saves there.

        Raises:
            ConfigurationError: If the job has no further epoch, or if the run keeps variables over several epochs.
        """
        if self._epoch_number == self._epoch_count:
            raise ConfigurationError(
                f"The loop begins epoch {self._epoch_number + 1}, but the job has only {self._epoch_count}.",
                "Write `for epoch in loader.epochs()`, and give their number: session.split(loader, epochs=...).",
            )
        if self._keeps_state and self._epoch_count > 1:
            raise ConfigurationError(
                "The loop counts its epochs itself, so they wouldn't fit the state that the run keeps.",
                "Write `for epoch in loader.epochs()`.",
            )

        if self._epoch_number:
            self._epoch_number += 1
        else:  # the loop begins in the epoch of its checkpoint
            self._epoch_number = min(self._start_step // self._epoch_steps, self._epoch_count - 1) + 1
        if self._keeps_state or (self._names.every and self._epoch_count == 1):
            state.restore(self._start_step, has_epochs=self._epoch_count > 1)

        was_over_at_join = self._epoch_number < self._epoch_count and self._epoch_end <= self._merged_at_join
        if was_over_at_join:
            self._files.protect()
        else:
            self._back_up_files()

    def _back_up_files(self) -> None:
        """Keep the files that a late loop without kept variables overwrites: it begins with a fresh best score."""
        if not self._names.kept and self._merged_at_join > self._start_step:
            self._files.back_up()
        else:
            self._files.release()

    def _read_epoch(self, loop: LoopSteps) -> Iterator[object]:
        """Yield the batches of this machine's steps until the epoch or the job ends.

        After the job's end, also yield the batches of the idle steps that the loop still needs. Their updates are
        undone.
        """
        driver = self._driver
        self._finish_step()  # if the loop has left the last epoch early
        for turn in driver.turns():
            if isinstance(turn, Train):
                with self._mistakes.watch_step():
                    yield from loop.train(turn)
                self._finish_step()
                is_late = self._merged_at_join - self._start_step >= self._epoch_steps
                self._mistakes.warn(sees_all_steps=loop.others.is_wanted, has_missed_epochs=is_late)
            # Even an epoch that the others have finished gets a step, because loops divide by their number of steps.
            may_end = loop.batches_seen > 0 and self._epoch_number < self._epoch_count
            is_epoch_over = may_end and self._epoch_end <= driver.position < self.steps
            if is_epoch_over and (driver.evaluations is None or driver.wait_for_step()):  # a stop ends this epoch
                return

        # The job is over, but the loop may have missed a validation or checkpoint, or have had no batch in this epoch.
        self._end_job()
        yield from loop.idle_at_marks(self._last_step)
        self._counter.show(self._last_step if self._has_epochs else self.steps)
        if self._has_epochs and not loop.batches_seen and not self._names.every:
            self._counter.show((self._epoch_number - 1) * self._epoch_steps)
            yield from loop.idle_in_epoch()
            self._counter.show(self._epoch_end)

    def _note_step(self) -> bool:
        """Tell the loop that the optimizer has stepped. :meth:`Session.step` calls this last.

        Returns:
            Whether this call may have changed the model's parameters, as by waiting for a merge.

        Raises:
            ConfigurationError: If the step was trained on batches that aren't this machine's share of the job.
        """
        if self._is_rereading:
            raise ConfigurationError(
                "The loop trains on the loader twice in an epoch.", "Count each pass as an epoch of split()."
            )
        if self._leftover_update.is_expected and self._loop is not None:
            self._leftover_update.note(self._loop.state)
            return False
        expects_update = self._is_in_step or self._is_idling or self._is_between_epochs or self._has_ended
        if self._has_epochs and not expects_update:
            raise ConfigurationError(
                "The optimizer has stepped before the loop took a batch of the job.",
                "Take the batches from the loader that split() returns, not from the one that you gave it.",
            )
        return self._loop is not None and self._loop.note_update()

    def _finish_step(self) -> None:
        """Finish the step in progress, if there is one. If an evaluation is due after it, offer to make that now."""
        if self._loop is None or not self._loop.is_in_step:
            return
        self._loop.finish()
        step = self.position
        evaluator = self._evaluator
        evaluations = self._driver.evaluations
        if evaluator and evaluations and step < self.steps and evaluator.plan.between(step - 1, step):
            evaluations.offer(step, partial(evaluator.evaluate, step), decides=False)

    def _note_end(self) -> None:
        """Record the job's end for the program's exit code, and assign the final model's folder and upload."""
        unfinished_loops.note_end(self._url)
        self._assign_outputs(is_over=True)

    def _assign_outputs(self, *, is_over: bool) -> None:
        """Set the output folder and the upload switches in the script's ``args``, so that machines don't collide.

        Args:
            is_over: Whether the job has ended. Then the choice is for the final model, and later calls do nothing.
                Otherwise it is for the checkpoints.
        """
        outputs = self._outputs
        if outputs is not None and not self._has_assigned_result:
            self._has_assigned_result = is_over
            outputs.apply(self._on_leader(lambda job: outputs.choose(self.steps if is_over else None, job.ask)))

    def _end_job(self) -> None:
        """Wrap up after the job's last step. The session stays open.

        This gets the last evaluation results, loads the model of an early stop, and moves the script's step counter and
        schedulers to the job's end.
        """
        driver = self._driver
        if driver.evaluations is not None:
            driver.evaluations.conclude()
        elif self._loop is not None and driver.stop_step is not None:
            self._loop.state.load_stopped()
        self._has_ended = True
        self._counter.show(self._last_step if self._has_epochs else self.steps)  # which ends a `while`
        if self._epoch_count == 1 and not self._has_epochs:
            self._files.release()
        self._note_end()
        if self._loop is not None:
            self._loop.followers.end()

    def _close_if_job_is_over(self) -> None:
        """If the job has no further step, end the loop and close the session. This may wait for other machines.

        A loop that uses :meth:`evaluate` keeps its session open.
        """
        if self._is_closed or self._driver.wait_for_step():
            return
        self._end_job()
        self._share_final_objects()
        self._is_closed = True
        if self._evaluator is None:  # load_best() needs the run
            self._close_session()

    def _begin_loop(self) -> LoopSteps:
        """Set up the objects that take the loop through its steps, and return the one that runs each step.

        This is called once, when the script asks for its first epoch or batch.
        """
        self._prepare_seeds()
        if self._is_program:
            self._on_leader(lambda _: unfinished_loops.note_begin(self._url))
        driver = self._driver
        names = self._names
        keeps_state = self._has_epochs or names.every is not None
        followers = LoopFollowers(
            driver, self._adapter, self._job.accumulate, self._start_step, keeps_rates=keeps_state
        )
        if followers.has_plateaus and self._evaluator is None and not keeps_state:
            driver.admission.keep_alone(
                "Each machine would step ReduceLROnPlateau with its own evaluations. To share the job, loop over "
                "loader.epochs(), or step it in on_result of loader.evaluate(...)."
            )
        objects = LoopObjects(driver, self._objects, self._job.ranks)
        state = LoopState(driver, names, self._variables, followers.schedules, self._files, objects)
        # A loop with none of these arguments, and without epochs(), may not check is_mine. It gets no untrained batch.
        may_lag = (keeps_state or names.counter is not None or bool(objects)) and self._evaluator is None
        self._loop = LoopSteps(
            driver,
            self._job,
            names,
            self._counter,
            self._marks,
            followers,
            state,
            self._note_end,
            may_lag=may_lag,
            joined_at=self._merged_at_join,
        )
        self._loop.has_snapshots = self._epoch_count == 1 and names.every is None
        return self._loop

    def _inspect_loop_source(self) -> None:
        """Analyze the source of the script's loop: find the steps that its conditions wait for, and warn of mistakes.

        Raises:
            ConfigurationError: If the loop indexes a cache with the index of ``enumerate``, and other machines train
                too.
        """
        self._has_inspected_source = True
        script = read_loop(sys._getframe(1), self, self._job.batches or 0, self._names.counter, self._names.kept)
        self._marks.read(script)
        self._on_leader(lambda job: job.share.add_intervals(self._marks.awaited))

        if script.caches:
            self._driver.admission.keep_alone(
                f"The index in `{script.caches[0]}` counts only this machine's batches, so several machines would all "
                "use the first entries. To share the job, use loader.batch_index, and fill the list in the same order "
                "on every machine."
            )

        self._mistakes.note_source(script, [script_object.value for script_object in self._objects])
        frame = find_loop_frame(sys._getframe(1))
        warnings: list[str] = []
        if self._outputs is None and frame is not None:
            self._on_leader(lambda _: warnings.extend(find_output_warnings(frame)))
        for text in warnings:
            logger.warning("GradientMail: %s", text)
