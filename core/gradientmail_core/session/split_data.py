"""The data of a plain loop with ``split_work``: what :meth:`Session.split` returns."""

import itertools
import os
import sys
import weakref
from collections.abc import Callable, Iterable, Iterator, Sequence, Sized
from contextlib import ExitStack
from functools import partial
from types import FrameType
from typing import TYPE_CHECKING, Any, Final, Generic, TypeVar, cast

from gradientmail_core.adapters.data_loading.batch_source import BatchSource, Ranks
from gradientmail_core.adapters.data_loading.split_work_lists_and_streams import (
    SequenceSource,
    StreamSource,
)
from gradientmail_core.adapters.framework_choice import framework_of
from gradientmail_core.adapters.instances import find_instances
from gradientmail_core.errors import ConfigurationError, RunFinished, RunMismatch
from gradientmail_core.events import logger
from gradientmail_core.job.position import AwaitedSteps, Interval
from gradientmail_core.protocol.job_records import Job
from gradientmail_core.protocol.step_sets import StepSet
from gradientmail_core.script.script_loop import ScriptLoop, find_consumer, read_loop
from gradientmail_core.session.driver import Driver, JobPlan, Train
from gradientmail_core.session.earlier_files import EarlierFiles
from gradientmail_core.session.environment_variables import LAUNCHED
from gradientmail_core.session.joining import check_steps_left
from gradientmail_core.session.loop_evaluator import Evaluate, LoopEvaluator, OnResult
from gradientmail_core.session.loop_state import EPOCHS, STEPS, Best, LoopState
from gradientmail_core.session.loop_variables import LoopCounter, LoopNames, LoopVariables
from gradientmail_core.session.output_warnings import find_output_warnings
from gradientmail_core.session.script_outputs import ScriptOutputs
from gradientmail_core.session.session_job import OnLeader
from gradientmail_core.session.stages.notebook_reruns import find_module
from gradientmail_core.session.stopping import unfinished_loops

if TYPE_CHECKING:
    from gradientmail_core.adapters.torch_loop_schedules import LoopSchedules

T = TypeVar("T")
SCHEDULERS: Final = "schedulers"
"""The topic that names the schedulers which move in each step."""


class SplitData(Generic[T]):
    """This node's share of a job's batches. Iterate over it once for each epoch, as over the data itself.

    An epoch ends when all nodes together have trained its steps. The last one ends when the model holds the result of
    the whole job. Other attributes, and the length, are those of the data.
    """

    def __init__(
        self,
        on_leader: OnLeader,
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
        note_split: Callable[[bool], bool],
        adapter: Any,
        outputs: ScriptOutputs | None,
        names: LoopNames,
        close: Callable[[], None],
    ) -> None:
        caller = _find_caller()
        self._is_program = LAUNCHED in os.environ or caller.f_globals.get("__name__") == "__main__"
        self._names = names
        self._variables = LoopVariables(caller if names.kept or names.counter else None)
        self._counter = LoopCounter(names.counter, self._variables, start[0])
        self._close_session = close
        self._url = url
        self._start = start[0]
        self._data, self._module, self._adapter = data, find_module(adapter), adapter
        self._evaluator: LoopEvaluator | None = None
        self._has_ended = self._has_waited = self._is_last_batch = False
        self._abort, self._accumulate, self._batches = abort, accumulate, (batches := _count_batches(data))
        self._updates, self._usual_updates = 0, 1
        self._averaged: tuple[int, list[int]] | None = None
        """The position after the last step, and the updates of each moving average by then."""
        self._index = 0
        epochs = 1 if isinstance(data, range) and steps is None and epochs is None else epochs
        epoch_steps = -(-batches // accumulate) if batches is not None and accumulate > 0 else 0
        steps = _count_steps(epochs, steps, accumulate, epoch_steps if batches is not None else None)
        source, samples = _open_source(data, batches, accumulate, steps, processes)
        self._loop = ScriptLoop()
        # A loop may test its counter before or after it counts the step.
        lags = (0, 1) if names.counter else (0,)
        awaited = [AwaitedSteps(is_awaited=partial(self._is_awaited, lag)) for lag in lags]
        plan = JobPlan(Job(steps, epoch_steps, samples), source, [*awaited, Interval(names.every or 0)])
        self._shared = Driver(own_order=own_order)
        try:
            self._shared.open(on_leader, plan, StepSet.between(0, start[1]), adapter)
            may_pass = note_split(self._shared.stop_step is not None or self._shared.position >= self.steps)
            if self._shared.stop_step is not None and not may_pass:
                raise RunFinished(
                    f"Nothing is left to train: the run at {url} stopped early, at step {self._shared.stop_step:,}.",
                    "Get its model with `gradientmail export`. For a new run, use another mailbox.",
                )
            check_steps_left(
                url, run_step=self._shared.position, trained_steps=may_pass or start[0], last_step=self.steps
            )
        except (RunMismatch, RunFinished) as error:
            abort(f"{type(error).__name__} while joining")  # otherwise the run's rounds would wait for this node
            raise
        self._epoch_steps = self._shared.job.epoch_steps or self.steps
        self._epochs = epochs or 1
        self._epoch = 0
        self._has_epochs = False
        """Whether the loop takes them from :meth:`epochs`."""
        self._is_between_epochs = False
        self._is_idling = False
        self._idling = ExitStack()
        self._rereads = False
        self._is_closed = False
        self._state: LoopState | None = None
        self._validated = self._shared.position
        self._merged_at_join = self._shared.stop_step or len(self._shared.find_done_steps())
        self._files = EarlierFiles(self._merged_at_join)
        weakref.finalize(self, self._files.release)
        self._has_read_loop = False
        self._has_warned = False
        self._own_steps = 0
        self._batches_seen = 0
        self._agreed = (0, 0)
        self._accelerators: list[Any] = []
        self._stepped: list[object] | None = None
        self._schedules: LoopSchedules | None = None
        self._unfinished: Iterator[object] | None = None
        # A loop over step numbers draws its data itself, and nodes with the same seed would draw the same.
        self._prepare = use_own_seeds if isinstance(data, range) else lambda: None
        self._on_leader, self._outputs, self._has_assigned_result = on_leader, outputs, False
        if outputs is not None:  # a loop that resumes after its last epoch never asks for a batch
            self._assign_outputs(is_over=len(self._shared.find_done_steps()) >= self.steps)
        if names.counter and self._variables.has(names.counter):  # a `while` tests it before the first batch
            self._counter.show(min(self._shared.position, self.steps - 1))

    @property
    def position(self) -> int:
        """The steps that all nodes together have trained, including the one in progress; or the one evaluated."""
        if self._names.every and self._state is not None and self._state.repeated is not None:
            return self._state.repeated.step
        return (self._evaluator.shown_step if self._evaluator else None) or self._shared.position

    @property
    def batch_index(self) -> int:
        """The place of the current batch in its epoch. ``enumerate`` counts only this machine's batches."""
        return self._index

    @property
    def ends_step(self) -> bool:
        """Whether the current batch is the last of its optimizer step."""
        return self._is_last_batch

    @property
    def batches_seen(self) -> int:
        """This machine's batches in the current epoch. It is at least 1, so that a mean can divide by it."""
        return max(self._batches_seen, 1)

    @property
    def steps(self) -> int:
        """The steps of the whole job."""
        return self._shared.job.steps

    @property
    def is_stopped(self) -> bool:
        """Whether the job has ended early. Further epochs have no batches, so leave your loop."""
        return self._has_ended and self._shared.stop_step is not None

    def epochs(self, start: int = 0) -> Iterator[int]:
        """Yield the epochs from where the job is. The job's first one has the number ``start``.

        With ``best``, a late machine first gets the epoch of the best model, with one step. After the last epoch the
        session closes, unless you use :meth:`evaluate`.
        """
        if self._state is not None:
            raise ConfigurationError("epochs() was called after the loop began.", "Loop over it once, after split().")
        self._has_epochs = True
        self._epochs = -(-self.steps // self._epoch_steps)
        state = self._begin()
        first = state.restore(self._start)
        try:
            while not self._names.every and not self._is_closed and (best := state.missed) is not None:
                self._repeat(state, best)
                yield from self._run_epoch(state, (best.step - 1) // self._epoch_steps, start)
            while first < self._last_step and not self._is_closed:
                epoch = first // self._epoch_steps
                yield from self._run_epoch(state, epoch, start)
                first = (epoch + 1) * self._epoch_steps
        finally:
            self._files.release()
        self._finish()

    def stop(self) -> None:
        """End the job early for all machines, and close the session. Call it before the ``break`` of early stopping.

        A ``break`` alone, as for a time limit, ends only this machine.
        """
        if (state := self._state) is None:
            raise ConfigurationError("stop() was called before the loop.", "Call it where the loop stops early.")
        if self._is_closed or (state.repeated is not None and not self._has_ended):
            return
        reached = self._epoch_end if self._is_between_epochs else min(self.position, self.steps - 1)
        step = state.held_step or reached
        if state.repeated is None:
            state.stop(step)
        if self._unfinished is not None:
            self._finish_step()
        state.finish(EPOCHS, step)
        self._finish()

    def agree(self, value: T) -> T:
        """Return the ``value`` of the machine that got here first. Use it for the score of a random validation."""
        held = None if self._state is None else self._state.held_step
        if self._is_closed or (held is None and self.is_stopped):
            return value
        if held is None and self._unfinished is not None and self._names.every is None:
            raise ConfigurationError(
                "agree() was called within a step, which other machines may not see.",
                "Call it between two epochs, or give split() the steps between two validations as every=.",
            )
        step = held or (self._epoch_end if self._unfinished is None else self.position)
        number = self._agreed[1] + 1 if self._agreed[0] == step else 1
        self._agreed = (step, number)
        return cast(T, self._shared.state.agree(f"score-{number}", step, {"score": value}).get("score", value))

    def evaluate(
        self,
        function: Evaluate,
        *,
        every: int | None = None,
        on_result: OnResult | None = None,
        monitor: str | None = None,
        mode: str = "min",
    ) -> None:
        """Let the job evaluate after each epoch, or ``every`` so many steps, and at its end. Call it before your loop.

            loader.evaluate(lambda: validate(model), on_result=print, monitor="loss")

        One node calls ``function`` between two steps, with the merged parameters in the model, while the others train.
        It returns the ``"loss"``, or a dictionary of metrics. Every node then calls ``on_result(step, metrics)``, in
        the order of the steps; a late one catches up first. If that returns True, the job ends for all nodes, with the
        model of that step. The run keeps the model whose metric ``monitor`` is lowest, or with ``mode="max"`` highest.
        """
        if self._epoch or self._evaluator is not None:
            raise ConfigurationError("evaluate() was called in the loop, or twice.", "Call it once, after split().")
        if self._names.best or self._names.every:
            raise ConfigurationError(
                "evaluate() replaces the loop's own validation, which best= and every= of split() describe.",
                "Leave these out, and use monitor= and every= of evaluate().",
            )
        evaluator = LoopEvaluator(self._shared.job, self._module, function, every, on_result, monitor, mode)
        self._shared.share_evaluations(evaluator)
        self._evaluator = evaluator

    def load_best(self) -> int:
        """After the loop, load the model that was best by the ``monitor`` of :meth:`evaluate`, and return its step.

        Call it before the session closes. The model keeps these parameters then.
        """
        if self._unfinished is not None and self.position == self.steps:  # the loop was left in its last step
            self._finish_step()
            if not self._shared.wait_for_step():
                self._end()
        evaluations = self._shared.evaluations
        if evaluations is None or not self._has_ended or not (best := evaluations.find_best()):
            raise ConfigurationError(
                "There is no best model, because the job hasn't ended or monitors no metric.",
                'Call evaluate(..., monitor="loss") before the loop, and load_best() after its last batch.',
            )
        if not evaluations.end_with(best[0].step):
            raise RunMismatch(
                f"The store has lost the best model, that of step {best[0].step:,}.",
                "Choose another one from `gradientmail status`, and get it with `gradientmail export --step`.",
            )
        return best[0].step

    def __len__(self) -> int:
        return len(cast(Sized, self._data))

    def __getattr__(self, name: str) -> object:
        if name.startswith("_"):
            raise AttributeError(name)
        return getattr(self._data, name)

    def __iter__(self) -> Iterator[T]:
        if self._has_epochs and (self._is_between_epochs or self._is_closed):  # the script scores its training data
            self._rereads = True
            try:
                yield from self._data
            finally:
                self._rereads = False
            return
        if self._is_closed:
            return
        state = self._state or self._begin()
        if not self._has_epochs:
            self._count_epoch(state)
        if not self._has_read_loop:
            self._read_loop()
        self._counter.read_in(find_consumer(sys._getframe()))
        self._batches_seen = 0
        yield from self._read_epoch(state)
        if self._has_epochs and not self._is_closed:
            if not self._batches_seen and not self._names.every:
                yield from self._idle(state)
            self._end_batches(state)

    def _idle(self, state: LoopState) -> Iterator[T]:
        """After the job's end, yield a step that doesn't count. A script divides by its batches, and prints a loss."""
        self._idling.enter_context(state.idling())
        self._is_idling = True
        self._counter.show((self._epoch - 1) * self._epoch_steps)
        batches = list(itertools.islice(self._data, self._accumulate))
        for place, batch in enumerate(batches):
            self._begin_batch(place, is_last=place + 1 == len(batches))
            yield batch
        self._counter.show(self._epoch_end)

    def _begin_batch(self, index: int, *, is_last: bool) -> None:
        self._index = index
        self._is_last_batch = is_last
        self._batches_seen += 1
        for one in self._accelerators:  # it counts batches, but an epoch's short step may come anywhere
            one.step = self._accumulate - 1 if is_last else 0

    @property
    def _epoch_end(self) -> int:
        return min(self._epoch * self._epoch_steps, self.steps)

    @property
    def _last_step(self) -> int:
        return self.steps if self._shared.stop_step is None else self._shared.stop_step

    def _is_awaited(self, lag: int, position: int) -> bool:
        return self._loop.is_awaited(position + self._counter.offset - lag)

    def _run_epoch(self, state: LoopState, epoch: int, start: int) -> Iterator[int]:
        self._epoch = epoch + 1
        self._is_between_epochs = False
        self._counter.show(min(self.position, self.steps - 1))
        yield start + epoch
        if self._is_closed:
            return
        if not self._is_between_epochs:
            if self._unfinished is not None:
                self._finish_step()
            if self.position < self._epoch_end:
                raise ConfigurationError(
                    f"The loop has left epoch {start + epoch} at step {self.position:,}, before its end.",
                    "Shorten the data, or give split() the last step as steps=. To stop early, call loader.stop().",
                )
            self._end_batches(state)
        state.finish(EPOCHS, self._epoch_end)
        self._files.release()

    def _end_batches(self, state: LoopState) -> None:
        if self._is_closed:
            return
        self._idling.close()
        self._is_idling = False
        self._is_between_epochs = True
        decides = self._names.kept or (self._schedules is not None and self._schedules.plateaus)
        if decides and not self._names.every and self._evaluator is None:
            # A job that was made longer may have had its best model at its former end.
            step = self._epoch_end if state.repeated is None else state.repeated.step
            state.hold(step)
            self._counter.show(step)

    def _count_epoch(self, state: LoopState) -> None:
        """Begin an epoch of a loop that doesn't use :meth:`epochs`, and so passes through those that are over."""
        if self._epoch == self._epochs:
            raise ConfigurationError(
                f"The loop begins epoch {self._epoch + 1}, but the job has only {self._epochs}.",
                "Write `for epoch in loader.epochs()`, and give their number: session.split(loader, epochs=...).",
            )
        if self._names.kept and self._epochs > 1:
            raise ConfigurationError(
                "The loop counts its epochs itself, so they wouldn't fit the variables that the run keeps.",
                "Write `for epoch in loader.epochs()`.",
            )
        self._epoch = (self._epoch or min(self._start // self._epoch_steps, self._epochs - 1)) + 1
        if self._names.kept or (self._names.every and self._epochs == 1):
            state.restore(self._start)
        elif self._epoch < self._epochs and self._epoch_end <= self._merged_at_join:
            self._files.protect()
        elif self._merged_at_join > self._start:
            self._files.back_up()

    def _repeat(self, state: LoopState, best: Best) -> None:
        state.repeat(best)
        self._files.protect(best.began_at)  # an older file has an earlier best model

    def _read_epoch(self, state: LoopState) -> Iterator[T]:
        shared = self._shared
        is_last = self._epoch == self._epochs
        if self._unfinished is not None:  # the loop has left the last epoch early
            self._finish_step()
        # Even an epoch that the other nodes have finished gets a step, because loops divide by their number of steps.
        has_trained = False
        for step in shared.turns():
            if not isinstance(step, Train):
                if has_trained and not is_last and self._epoch * shared.job.epoch_steps <= shared.position < self.steps:
                    return
                continue
            self._unfinished, has_trained = step.batches, True
            if self._names.every and state.missed is not None and not self._is_validation_due(state):
                self._repeat(state, state.missed)
            if self._schedules is not None:
                self._schedules.begin_step(shared.position)
            self._counter.show(self.position - 1)
            try:
                first = step.number % (shared.job.epoch_steps or self.steps) * self._accumulate
                for place, batch in enumerate(self._unfinished):
                    self._begin_batch(first + place, is_last=place + 1 == step.count)
                    with shared.data.noise:
                        yield cast(T, batch)
                    if self._is_closed:
                        return
            except BaseException:  # the loop was left, and may go on with another training
                shared.step_rates.end_step(is_last=True)
                raise
            self._finish_step()
            is_epoch_end = not is_last and self._epoch * shared.job.epoch_steps <= shared.position < self.steps
            if is_epoch_end and (shared.evaluations is None or shared.wait_for_step()):  # a stop ends this epoch
                return
        self._end()

    def _note_step(self) -> bool:
        """After the optimizer's last step, wait for the job's end if the loop may break. Return whether it has waited.

        If another machine has crashed, ``position`` then goes back, and the loop continues.
        """
        self._check_step()
        self._updates += 1
        if not self._is_last_batch or self._updates != self._usual_updates or self._state is None:
            return False
        shared = self._shared
        before = self.position
        waits = shared.position == self.steps and (self._loop.has_break or self._names.counter is not None)
        if not waits and not self._is_validation_due(self._state):
            return False
        self._has_waited = True
        shared.finish_step()
        if shared.position == self.steps and not shared.wait_for_step():
            self._assign_outputs(is_over=True)
            unfinished_loops.note_end(self._url)
        self._counter.shift(self.position - before)
        if self._is_validation_due(self._state):
            self._validated = self.position
            self._state.hold(self.position)
        return True

    def _is_validation_due(self, state: LoopState) -> bool:
        if (every := self._names.every) is None:
            return False
        is_regular = self.position % every == 0 or self.position == self.steps
        return state.repeated is not None or (is_regular and self.position > self._validated)

    def _check_step(self) -> None:
        if self._rereads:
            raise ConfigurationError(
                "The loop trains on the loader twice in an epoch.", "Count each pass as an epoch of split()."
            )
        if self._unfinished is not None and not self._is_last_batch and not self._has_warned:
            self._has_warned = True
            logger.warning(
                "GradientMail: the optimizer has stepped before the last batch of a step. An epoch's short step may "
                "come anywhere, so don't count batches. Step under `if loader.ends_step`."
            )

    def _assign_outputs(self, *, is_over: bool) -> None:
        if (outputs := self._outputs) is not None and not self._has_assigned_result:
            self._has_assigned_result = is_over
            outputs.apply(self._on_leader(lambda job: outputs.choose(self.steps if is_over else None, job.ask)))

    def _end(self) -> None:
        shared = self._shared
        if shared.evaluations is not None:
            shared.evaluations.conclude()
        elif self._state is not None and shared.stop_step is not None:
            self._state.load_stopped()
        self._has_ended = True
        unfinished_loops.note_end(self._url)
        self._counter.show(self._last_step if self._has_epochs else self.steps)  # which ends a `while`
        if self._epochs == 1 and not self._has_epochs:
            self._files.release()
        if self._names.every and self._state is not None and self._state.missed is not None:
            logger.warning(
                "GradientMail: no step was left for this machine, so it hasn't saved the best model, that of step %d. "
                "Get it with `gradientmail export --best`.",
                self._state.missed.step,
            )
        self._assign_outputs(is_over=True)
        if self._schedules is not None:
            self._schedules.move_to(shared.position)

    def _finish(self) -> None:
        if self._is_closed or self._shared.wait_for_step():
            return
        self._end()
        self._is_closed = True
        if self._evaluator is None:  # load_best() needs the run
            self._close_session()

    def _begin(self) -> LoopState:
        self._prepare()
        if self._is_program:
            self._on_leader(lambda _: unfinished_loops.note_begin(self._url))
        if "torch" in sys.modules:
            self._schedules = self._find_schedules()
        if "accelerate" in sys.modules and self._accumulate > 1:
            found = find_instances(sys.modules["accelerate"].Accelerator)
            self._accelerators = [one for one in found if one.gradient_accumulation_steps == self._accumulate]
        self._state = LoopState(self._shared, self._names, self._variables, self._schedules)
        return self._state

    def _find_schedules(self) -> "LoopSchedules":
        from gradientmail_core.adapters.torch_loop_schedules import LoopSchedules
        from gradientmail_core.adapters.torch_lr_schedules import find_schedulers

        own = self._adapter._optimizers if framework_of(self._adapter) == "torch" else None
        schedulers = find_schedulers(own)
        kept = self._shared.state.load(SCHEDULERS) if schedulers else None
        if kept is not None and isinstance(kept.values.get("stepped"), list):
            self._stepped = kept.values["stepped"]
        elif not schedulers:
            self._stepped = []
        else:  # until a step has shown how they move, their rates are known only for the job's first one
            self._shared.ask_between_steps(lambda job: job.share.begin_with_job(self._start))
        is_kept = self._has_epochs or self._names.every is not None
        optimizers = own.find_in_order() if own is not None and is_kept else []
        schedules = LoopSchedules(schedulers, optimizers, self.steps, self._stepped)
        if schedules.plateaus and self._evaluator is None and not is_kept:
            logger.warning(
                "GradientMail: each machine steps ReduceLROnPlateau with its own evaluations, so their learning rates "
                "may differ. Loop over loader.epochs(), or step it in on_result of loader.evaluate(...)."
            )
        return schedules

    def _read_loop(self) -> None:
        self._has_read_loop = True
        self._loop = read_loop(sys._getframe(1), self, self._batches or 0, self._names.counter, self._names.kept)
        for cache in self._loop.caches[:1]:
            error = ConfigurationError(
                f"The index in `{cache}` counts only this machine's batches, so several machines would all use the "
                "first entries, and none the others.",
                "Use loader.batch_index, and fill the list in the same order on every machine.",
            )
            if self._shared.data.find_progress().has_company:
                self._abort(error.cause)
                raise error
            logger.warning("GradientMail: no other machine can join. %s", error)
        warnings = [*self._loop.warnings]
        if self._outputs is None and (frame := find_consumer(sys._getframe(1))) is not None:
            self._on_leader(lambda _: warnings.extend(find_output_warnings(frame)))
        for text in warnings:
            logger.warning("GradientMail: %s", text)

    def _follow_averages(self) -> None:
        """Repeat the loop's update of a moving average for the steps that other machines have made since the last."""
        position, averages = self._shared.position, self._loop.averages
        before, counts = self._averaged or (position, [])
        for average, count in zip(averages, counts, strict=False):
            average.update((average.count_updates() - count) * (position - before - 1))
        self._averaged = position, [one.count_updates() for one in averages]

    def _finish_step(self) -> None:
        for _ in self._unfinished or ():
            pass
        self._unfinished = None
        if self._schedules is not None:
            self._schedules.finish_step()
        self._follow_averages()
        if not self._has_waited:
            self._shared.finish_step()
        self._has_waited, self._updates, self._usual_updates = False, 0, self._updates or self._usual_updates
        self._counter.check_step()
        self._keep_state()
        step, evaluator, evaluations = self.position, self._evaluator, self._shared.evaluations
        if evaluator and evaluations and step < self.steps and evaluator.plan.between(step - 1, step):
            evaluations.offer(step, partial(evaluator.evaluate, step), decides=False)

    def _keep_state(self) -> None:
        assert self._state is not None, "the loop has begun"
        self._own_steps += 1
        # The first steps may overflow, and leave the schedulers alone. Looking after 1, 2, 4, ... steps costs nothing.
        if self._schedules is not None and self._own_steps.bit_count() == 1:
            stepped = self._schedules.list_stepped()
            if self._stepped is None or any(name not in self._stepped for name in stepped):
                self._stepped = [*stepped]
                self._shared.state.agree(SCHEDULERS, self._shared.position, {"stepped": stepped})
        repeated = self._state.repeated if self._names.every else None
        if self._state.held_step is None and repeated is None:
            self._state.note_step(self.position)
            return
        self._state.finish(STEPS, self.position)
        self._files.release()


def _find_caller() -> FrameType:
    """Return the frame of the script's function that calls ``split``."""
    frame = sys._getframe()
    while frame.f_back is not None and str(frame.f_globals.get("__name__")).startswith("gradientmail_"):
        frame = frame.f_back
    return frame


def _count_batches(data: Iterable[object]) -> int | None:
    try:
        return len(cast(Sized, data))
    except TypeError:
        return None
    except OverflowError:
        return sys.maxsize


def _count_steps(epochs: int | None, steps: int | None, accumulate: int, epoch_steps: int | None) -> int:
    for name, value in (("epochs", epochs), ("steps", steps), ("accumulate", accumulate)):
        if value is not None and (type(value) is not int or value < 1):
            raise ConfigurationError(f"{name} is {value!r}.", "Use a whole number from 1.")
    if epoch_steps is None:
        if steps is None or epochs not in (None, 1):
            raise ConfigurationError(
                "The data has no length, so the job's length is unknown.",
                "Give its optimizer steps instead of epochs: session.split(data, steps=...).",
            )
        return steps
    if epochs is None and steps is None:
        raise ConfigurationError(
            "split() needs the length of the whole job.",
            "Call it once, before the loop over the epochs: loader = session.split(loader, epochs=3), or steps=1000.",
        )
    return min(epochs * epoch_steps if epochs else sys.maxsize, steps or sys.maxsize) if epoch_steps else 0


def _open_source(
    data: Iterable[object], batches: int | None, accumulate: int, steps: int, processes: int
) -> tuple[BatchSource, int]:
    """Return the source of the batches, and the number of samples if that is known."""
    if "torch" not in sys.modules:  # the core has to work without PyTorch
        if isinstance(data, Sequence):
            return SequenceSource(data, accumulate), 0
        return StreamSource(lambda _: itertools.islice(data, batches), accumulate, Ranks()), 0
    from gradientmail_core.adapters.data_loading.split_work_loader_order import count_dataset, find_ranks, open_loader

    if isinstance(data, Sequence):
        return SequenceSource(data, accumulate, find_ranks(processes)), 0
    source = open_loader(data, batches=batches, accumulate=accumulate, steps=steps, ranks=find_ranks(processes))
    return source, count_dataset(data)
