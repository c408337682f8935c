"""Lets a ``Trainer`` train its share of a job (``split_work``).

The Trainer's loop over an epoch counts batches in local variables, so it can't jump. It is therefore called once for
each step of this node, as if that were a whole epoch. Before each call, the step counter and the schedule are moved to
where the job is. The Trainer then logs, evaluates and saves as usual.
"""

from collections.abc import Callable, Iterable, Mapping, Sized
from functools import partial
from typing import cast

from torch import Tensor
from transformers import DefaultFlowCallback, Trainer, TrainerControl, TrainerState, TrainingArguments

from gradientmail_core.plugin import AwaitedSteps, Interval, Job, JobLoop, JobPlan, Saving
from gradientmail_core.plugin.torch import TrainerSchedules, count_dataset, find_ranks, open_loader
from gradientmail_hf.data import steps_per_epoch
from gradientmail_hf.evaluations import TrainerEvaluator
from gradientmail_hf.internals import Method, get_loss_sum, load_random_state, start_averages_at
from gradientmail_hf.late_join import find_stepped_schedulers, skip_schedules
from gradientmail_hf.skipped_steps import TrainerSteps


class TrainerJob(JobLoop):
    """The job of a trainer that is about to train on ``loader``."""

    evaluator: TrainerEvaluator

    def __init__(self, trainer: Trainer, loader: Iterable[object], tell: Callable[[str], None]) -> None:
        self._trainer, self._loader = trainer, loader
        state, stepped = trainer.state, find_stepped_schedulers(trainer)
        epoch_steps = steps_per_epoch(loader, trainer.args.gradient_accumulation_steps)
        self._job = Job(state.max_steps, epoch_steps or 0, count_dataset(loader))
        self._schedules = TrainerSchedules(stepped, partial(skip_schedules, stepped), state.global_step)
        self.steps = TrainerSteps(trainer, tell)
        self._counted_steps = 0
        self._loss_before: Tensor | None = None

    def describe(self) -> JobPlan:
        args, state = self._trainer.args, self._trainer.state
        source = open_loader(
            self._loader,
            batches=len(cast(Sized, self._loader)) if self._job.epoch_steps else None,
            accumulate=args.gradient_accumulation_steps,
            steps=self._job.steps,
            ranks=find_ranks(args.world_size),
        )
        intervals = [*_find_intervals(args, state), AwaitedSteps(is_awaited=self.steps.is_awaited)]
        every = {"steps": state.save_steps, "epoch": self._job.epoch_steps}.get(args.save_strategy, 0)
        saving = Saving((Interval(every),), args.save_total_limit)
        return JobPlan(self._job, source, intervals, state.global_step, saving=saving)

    def adopt(self) -> None:
        self._job = self.shared.job  # with packing, the first node may have a few steps more or fewer
        self._trainer.state.max_steps = self._job.steps
        self.evaluator = TrainerEvaluator(self._trainer, self._job)

    def begin(self) -> None:
        """Move the trainer to where the job is. If other nodes hold all remaining steps, wait for them."""
        super().begin()
        self._move_to(self.shared.position)
        start_averages_at(self._trainer, self.shared.position)

    def run_epoch(self, stock: Method, arguments: Mapping[str, object]) -> None:
        """Train until the job reaches the end of an epoch. ``stock`` is the Trainer's ``_run_epoch``."""
        trainer, handler = self._trainer, self._trainer.callback_handler
        end_epoch, has_ended = handler.on_epoch_end, False
        checkpoint = (
            arguments.get("resume_from_checkpoint") if arguments["epoch"] == arguments["epochs_trained"] else None
        )

        def end_step(args: TrainingArguments, state: TrainerState, control: TrainerControl) -> TrainerControl:
            nonlocal has_ended
            has_ended = self.is_at_epoch_end or control.should_epoch_stop or control.should_training_stop
            return end_epoch(args, state, control) if has_ended else control

        vars(handler)["on_epoch_end"] = end_step
        try:
            if isinstance(checkpoint, str):
                load_random_state(trainer, checkpoint)
            while not has_ended and (batches := self.take_batches()) is not None:
                one_step = {
                    "train_dataloader": batches,
                    "steps_in_epoch": len(batches),
                    "num_update_steps_per_epoch": 1,
                }
                stock(**{**arguments, **one_step, "resume_from_checkpoint": None})
        finally:
            del vars(handler)["on_epoch_end"]

    @property
    def is_at_epoch_end(self) -> bool:
        """Whether the last step has taken the job to the end of an epoch."""
        epoch_steps = self._job.epoch_steps or self._job.steps
        state = self._trainer.state
        # With packing, the job may have one epoch more than this Trainer's loop.
        is_extended = state.num_train_epochs * epoch_steps <= state.global_step < self._job.steps
        return bool(self._counted_steps) and state.global_step % epoch_steps == 0 and not is_extended

    def take_batches(self) -> list[object] | None:
        """Begin this node's next step, and return its batches; None if the job is over."""
        return self._begin_step() if self._has_step() else None

    def _has_step(self) -> bool:
        """Wait for a step. If the job ends meanwhile, end the training."""
        if not (has_step := self.shared.wait_for_step()):
            self._move_to(self.shared.position)
            self._trainer.control.should_training_stop = True
        return has_step

    def _begin_step(self) -> list[object]:
        before, batches = self._trainer.state.global_step, list(self.shared.begin_step().batches)
        self._schedules.begin_step(self.shared.position)
        self._move_counters(self.shared.position - 1)
        self._counted_steps, self._loss_before = self.shared.position - before, get_loss_sum(self._trainer).clone()
        return batches

    def wait_for_step(self) -> bool:
        """After the node's last step, wait for the job's end. If another step turns up, take back the trainer's end."""
        assert self._loss_before is not None
        control, expected = self._trainer.control, self._trainer.state.global_step
        has_step, position = self.shared.wait_for_step(), self.shared.position
        if position < expected:
            control.should_training_stop = control.should_evaluate = control.should_save = False
        self._counted_steps += position - expected
        self._move_to(position)
        if not has_step:
            if position > expected:  # other nodes have trained the last steps of this one
                DefaultFlowCallback().on_step_end(self._trainer.args, self._trainer.state, control)
            control.should_training_stop = True
        # The Trainer divides the sum of the losses by the steps on its counter.
        if self._counted_steps != 1:
            loss = get_loss_sum(self._trainer)
            loss.add_((loss - self._loss_before) * (self._counted_steps - 1))
        return has_step

    def show_stop(self) -> None:
        """After the training, set the counters to the step of an early stop. The model is that of this step."""
        if self.shared.stop_step is not None:
            self._move_counters(self.shared.stop_step)

    def _move_to(self, position: int) -> None:
        self._schedules.move_to(position)
        self._move_counters(position)

    def _move_counters(self, position: int) -> None:
        state = self._trainer.state
        state.global_step, state.epoch = position, position / (self._job.epoch_steps or self._job.steps)


def _find_intervals(args: TrainingArguments, state: TrainerState) -> list[Interval]:
    settings = (
        (args.logging_strategy, state.logging_steps),
        (args.eval_strategy, state.eval_steps),
        (args.save_strategy, state.save_steps),
    )
    return [Interval(steps) for strategy, steps in settings if strategy == "steps" and steps]
