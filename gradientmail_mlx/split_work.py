"""Takes mlx-lm's ``train`` through a shared job (``split_work``), in which it trains only some of the steps."""

from collections.abc import Callable, Iterator, Mapping, Sized
from contextlib import suppress
from dataclasses import replace
from typing import Any, cast

import mlx.core as mx
from mlx.optimizers import Optimizer
from mlx_lm.tuner import trainer as mlx_trainer
from mlx_lm.tuner.callbacks import TrainingCallback

from gradientmail_core import Session
from gradientmail_core.plugin import Follow, Interval, Job, JobLoop, JobPlan, Saving, Train, Training
from gradientmail_mlx.data import Batch
from gradientmail_mlx.evaluations import TrainerEvaluator
from gradientmail_mlx.internals import Report, Schedules, copy_train, profile_optimizer
from gradientmail_mlx.job_batches import JobBatches
from gradientmail_mlx.node_callback import DataOptions, NodeCallback
from gradientmail_mlx.trainer_log import TrainerLog


class TrainerJob(JobLoop, NodeCallback):
    """Gives mlx-lm's ``train`` the iterations and batches of this node's steps in a shared job.

    ``run_training`` creates it before the join, and the core's ``Training`` sets the ``driver`` that says what comes
    next. All methods run on the training thread. mlx-lm drops iterations at the end that are too few for a step, so the
    job leaves them out.

    It is also the callback of that ``train``. The script's own callback gets the reports that are due in the steps of
    other nodes too. An error of leaving the run is stored in ``close_error``.

    Args:
        training: The core's part of this training.
        args: The script's arguments, which describe the whole job.
        optimizer: The script's optimizer.
        schedules: Its schedules, which follow the job's step.
        dataset: The training data.
        options: How the node reads its data. Their ``iterate_batches`` makes the batches as for one machine.
        next_callback: The script's own callback.
    """

    evaluator: TrainerEvaluator | None = None
    log: TrainerLog

    def __init__(
        self,
        training: Training,
        args: mlx_trainer.TrainingArgs,
        optimizer: Optimizer,
        schedules: Schedules,
        dataset: Sized,
        options: DataOptions,
        next_callback: TrainingCallback | None,
    ) -> None:
        super().__init__(drop_incomplete_step(args), options, next_callback, defers_close_error=True)
        self._training = training
        self._optimizer = optimizer
        self._schedules = schedules
        self._accumulate = args.grad_accumulation_steps
        self._script_args = args
        self._dataset = dataset
        self.is_restored = False
        self.log = TrainerLog(args)
        self._batches: Iterator[object] = iter(())
        self._iteration = 0
        self._updates_before = 0
        self._is_in_step = False
        self._has_ended = False

    @property
    def _node(self) -> Session:
        """The session of the run that the job is in now, because a job may move to another run."""
        assert self._training.node is not None, "mlx-lm's loop runs between the join and the end"
        return self._training.node

    def describe(self) -> JobPlan:
        """Return the job as this script sees it: its steps, its batches, and when it reports, validates and saves."""
        args = self._script_args
        accumulate = self._accumulate
        intervals = args.steps_per_report, args.steps_per_eval, args.steps_per_save
        return JobPlan(
            Job(args.iters // accumulate, 0, len(self._dataset)),
            JobBatches(self._dataset, self._options.iterate_batches, args),
            [Interval(every / accumulate) for every in intervals],
            is_restored=self.is_restored,
            saving=Saving((Interval(args.steps_per_save / accumulate),)),
            profile=profile_optimizer(self._optimizer, args.iters // accumulate),
        )

    def make_train(self) -> Callable[..., object]:
        """Return a copy of mlx-lm's ``train`` that runs only this node's iterations of the job.

        Its batches must come from :meth:`iterate_batches`.
        """
        run_loop = copy_train(
            self._count_iterations, lambda: self._iteration, self._evaluate, self._wrap_report, self.log.wrap_report
        )

        def train(*args: object, **kwargs: object) -> object:
            try:
                return run_loop(*args, **kwargs)
            except (KeyboardInterrupt, SystemExit):
                with suppress(Exception):  # the signal ends the program, whatever goes wrong now
                    self._count_interrupted_step()
                raise

        return train

    def _count_interrupted_step(self) -> None:
        """After Ctrl-C or SIGTERM, count a step whose update is in the model, because the node is about to publish it.

        MLX updates the model first and computes afterwards, so most signals arrive between the update and its count.
        """
        node = self._training.node
        if node is None or not self._is_in_step or self._schedules.count_updates() <= self._updates_before:
            return
        if mx.distributed.init().size() == 1:
            node.count_step()
        elif node.participant is not None:  # the other processes may be gone
            node.participant.step()

    @property
    def _is_validation_deferred(self) -> bool:
        """Whether the validation that mlx-lm has last asked for had no result, because the job makes it later."""
        return self.evaluator is not None and self.evaluator.is_deferred

    def _evaluate(self, **arguments: Any) -> float:
        """Stand in for mlx-lm's ``evaluate``: return the validation loss, or NaN if the job validates later."""
        if self.evaluator is None or self.driver.evaluations is None:
            return cast(float, mlx_trainer.evaluate(**arguments))
        return self.evaluator.offer(self.driver.evaluations, self._iteration, **arguments)

    def _wrap_report(self, report: Report) -> Report:
        """Wrap the function that prints a validation, to skip deferred ones. The evaluator gets the original."""
        if self.evaluator is not None:
            self.evaluator.show = report
        return lambda *values: None if self._is_validation_deferred else report(*values)

    def on_val_loss_report(self, val_info: Mapping[str, float]) -> None:
        """Pass a validation's report on unless its result comes later, and give the model its own weights back."""
        if not self._is_validation_deferred:
            super().on_val_loss_report(val_info)
        if self.driver.evaluations is not None:
            self.driver.evaluations.release()

    def _iterate_training(
        self, dataset: Sized, batch_size: int, max_seq_length: int, group: mx.distributed.Group | None
    ) -> Iterator[Batch]:
        """Yield the batches of this node's steps in the job, and count their tokens. The arguments are ignored."""
        while True:
            batch = cast(Batch, next(self._batches))
            self._count_tokens(batch)
            yield batch

    def _count_reported_steps(self, iteration: int, train_info: Mapping[str, float]) -> bool:
        """After the last iteration, count its step and wait for the job's end. Return whether the job has ended."""
        return iteration >= self._args.iters and self._finish()

    def _pass_on(self, report: Mapping[str, float]) -> None:
        """Give a training report to the script's callback, with the tokens of the whole job."""
        tokens = self.log.find_tokens(int(report["iteration"]))
        super()._pass_on(report if tokens is None else {**report, "trained_tokens": tokens})

    def _repeat_report(self, last_iteration: int) -> None:
        """Give the script's callback the reports that are due in another node's step, with this node's latest numbers.

        That step ends with ``last_iteration``. Nothing is reported before this node's own first report.
        """
        if not self._last_report:
            return
        for iteration in range(last_iteration - self._args.grad_accumulation_steps + 1, last_iteration + 1):
            if iteration % self._args.steps_per_report == 0 or iteration == self._args.iters:
                self._pass_on({**self._last_report, "iteration": iteration})

    def _count_iterations(self) -> Iterator[int]:
        """Yield the numbers of the iterations that this node trains, in place of the ``range`` in mlx-lm's loop.

        In between, it counts each finished step in the run, moves the schedules, and makes the reports and validations
        that are due, also in the steps of other nodes.
        """
        driver = self.driver
        furthest = 0
        self.log.joined_at = driver.position
        if not driver.position:
            self._validate_if_due()

        for turn in driver.turns():
            if isinstance(turn, Follow):
                self._schedules.move_to(driver.position)
                self.log.follow_step(driver.position)
                self._training.conclude_log()  # the last report should have the job's final count
                self._repeat_report(driver.position * self._accumulate)
                self._validate_if_due()
            if not isinstance(turn, Train):
                continue

            self._batches = turn.batches
            furthest = max(furthest, driver.position)  # a step may follow what seemed to be this node's last one
            self._schedules.move_to(furthest - 1)
            self._updates_before = self._schedules.count_updates()
            self._is_in_step = True
            self.log.begin_step()
            end = driver.position * self._accumulate
            for iteration in range(end - self._accumulate + 1, end + 1):
                self._iteration = iteration
                if iteration == end:
                    self.log.end_step_with_next_iteration(turn.number)
                yield iteration

            if self._has_ended:
                break
            self._count_step()
            self._validate_if_due()

        self._schedules.move_to(driver.position)
        self._training.conclude()

    def _finish(self) -> bool:
        """Count this node's last known step, and wait for the job's end. Return False if another step turns up."""
        self._count_step()
        self._has_ended = self.driver.wait_for_end()
        if self._has_ended:
            self._validate_if_due()
            self._training.conclude()
            self._training.conclude_log()
        return self._has_ended

    def find_script_hooks(self) -> list[str]:
        """Return the class name of the script's own callback if it has one and validates; else an empty list."""
        return self.evaluator.find_script_hooks() if self.evaluator is not None else []

    def _validate_if_due(self) -> None:
        """Validate and report, if a validation is due at the job's current step and every node makes it."""
        if self.evaluator is not None and self.driver.evaluations is not None:
            self.evaluator.finish_step(self.driver.evaluations, self.driver.position)

    def _count_step(self) -> None:
        """Count the step in progress in the run, which may write merged weights into the model. Does nothing twice."""
        if self._is_in_step:
            self._is_in_step = False
            self._training.step()
            self._training.finish_step()


def drop_incomplete_step(args: mlx_trainer.TrainingArgs) -> mlx_trainer.TrainingArgs:
    """Return a copy of ``args`` without the last iterations that are too few for an optimizer step."""
    return replace(args, iters=args.iters - args.iters % args.grad_accumulation_steps)
