"""The data of a plain loop with ``split_work``: what :meth:`Session.split` returns."""

import itertools
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence, Sized
from functools import partial
from typing import TYPE_CHECKING, Any, Generic, TypeVar, cast

from gradientmail_core.adapters.data_loading.batch_source import BatchSource, Ranks
from gradientmail_core.adapters.data_loading.split_work_lists_and_streams import (
    SequenceSource,
    StreamSource,
)
from gradientmail_core.adapters.framework_choice import framework_of
from gradientmail_core.adapters.step_counters.script_loop import ScriptLoop, find_consumer, read_loop
from gradientmail_core.errors import ConfigurationError, RunFinished, RunMismatch
from gradientmail_core.events import logger
from gradientmail_core.job.position import AwaitedSteps
from gradientmail_core.protocol.job_records import Job
from gradientmail_core.protocol.step_sets import StepSet
from gradientmail_core.session.joining import check_steps_left
from gradientmail_core.session.loop_evaluator import Evaluate, LoopEvaluator, OnResult
from gradientmail_core.session.output_warnings import find_output_warnings
from gradientmail_core.session.script_outputs import ScriptOutputs
from gradientmail_core.session.session_job import OnLeader
from gradientmail_core.session.shared_job import SharedJob
from gradientmail_core.session.stages.notebook_reruns import find_module

if TYPE_CHECKING:
    from gradientmail_core.adapters.torch_lr_schedules import ScriptSchedules

T = TypeVar("T")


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
    ) -> None:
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
        awaited = AwaitedSteps(is_awaited=lambda position: self._loop.is_awaited(position))
        job = Job(steps, epoch_steps, samples)
        try:
            self._shared = SharedJob(
                on_leader,
                job,
                source,
                earlier=StepSet.between(0, start[1]),
                own_order=own_order,
                intervals=[awaited],
                adapter=adapter,
            )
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
        self._epochs, self._epoch = epochs or 1, 0
        self._first_epoch = min(start[0] // (self._shared.job.epoch_steps or steps), self._epochs - 1)
        self._schedules: ScriptSchedules | None = None
        self._unfinished: Iterator[object] | None = None
        # A loop over step numbers draws its data itself, and nodes with the same seed would draw the same.
        self._prepare = use_own_seeds if isinstance(data, range) else lambda: None
        self._on_leader, self._outputs, self._has_assigned_result = on_leader, outputs, False
        if outputs is not None:  # a loop that resumes after its last epoch never asks for a batch
            self._assign_outputs(is_over=len(self._shared.find_done_steps()) >= self.steps)

    @property
    def position(self) -> int:
        """The steps that all nodes together have trained, including the one in progress; or the one evaluated."""
        return (self._evaluator.shown_step if self._evaluator else None) or self._shared.position

    @property
    def batch_index(self) -> int:
        """The place of the current batch in its epoch. ``enumerate`` counts only this machine's batches."""
        return self._index

    @property
    def steps(self) -> int:
        """The steps of the whole job."""
        return self._shared.job.steps

    @property
    def is_stopped(self) -> bool:
        """Whether ``on_result`` has ended the job early. Further epochs have no batches, so leave your loop."""
        return self._has_ended and self._shared.stop_step is not None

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
        if self._epoch == self._epochs:
            raise ConfigurationError(
                f"The loop begins epoch {self._epoch + 1}, but the job has only {self._epochs}.",
                "Pass the number of epochs of your loop: session.split(loader, epochs=...).",
            )
        if self._epoch == 0:
            self._begin()
            self._epoch = self._first_epoch
        self._epoch += 1
        shared, is_last = self._shared, self._epoch == self._epochs
        if self._unfinished is not None:  # the loop has left the last epoch early
            self._finish_step()
        # Even an epoch that the other nodes have finished gets a step, because loops divide by their number of steps.
        has_trained = False
        while shared.wait_for_step():
            if not (step := shared.begin_step()).count:
                if has_trained and not is_last and self._epoch * shared.job.epoch_steps <= shared.position < self.steps:
                    return
                continue
            self._unfinished, has_trained = step.batches, True
            if self._schedules is not None:
                self._schedules.begin_step(shared.position)
            try:
                first = shared.current_step % (shared.job.epoch_steps or self.steps) * self._accumulate
                for place, batch in enumerate(self._unfinished):
                    self._index, self._is_last_batch = first + place, place + 1 == step.count
                    with shared.data.noise:
                        yield cast(T, batch)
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
        self._updates += 1
        is_complete = self._is_last_batch and self._updates == self._usual_updates
        if not (self._loop.has_break and is_complete and self._shared.position == self.steps):
            return False
        self._has_waited = True
        self._shared.finish_step()
        if not self._shared.wait_for_step():
            self._assign_outputs(is_over=True)
        return True

    def _assign_outputs(self, *, is_over: bool) -> None:
        if (outputs := self._outputs) is not None and not self._has_assigned_result:
            self._has_assigned_result = is_over
            outputs.apply(self._on_leader(lambda job: outputs.choose(self.steps if is_over else None, job.ask)))

    def _end(self) -> None:
        shared = self._shared
        if shared.evaluations is not None:
            shared.evaluations.conclude()
        self._has_ended = True
        self._assign_outputs(is_over=True)
        if self._schedules is not None:
            self._schedules.move_to(shared.position)

    def _begin(self) -> None:
        self._prepare()
        self._loop = read_loop(sys._getframe(1), self, self._batches or 0)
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
        if "torch" in sys.modules:
            from gradientmail_core.adapters.torch_lr_schedules import ScriptSchedules, find_schedulers

            schedulers = find_schedulers(self._adapter._optimizers if framework_of(self._adapter) == "torch" else None)
            self._schedules = ScriptSchedules(schedulers, stepped=self._loop.stepped)
            if self._evaluator is None and any(hasattr(one, "patience") for one in schedulers):
                logger.warning(
                    "GradientMail: each machine steps ReduceLROnPlateau with its own evaluations, so their learning "
                    "rates may differ. Step it in on_result of loader.evaluate(...), which all machines share."
                )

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
        step, evaluator, evaluations = self.position, self._evaluator, self._shared.evaluations
        if evaluator and evaluations and step < self.steps and evaluator.plan.between(step - 1, step):
            evaluations.offer(step, partial(evaluator.evaluate, step), decides=False)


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
