"""Takes a ``Trainer``'s loop through a shared job (``split_work``), in which it trains only some of the steps.

The Trainer's loop over an epoch counts batches in local variables, so it can't jump. It is therefore called once for
each step of this node, as if that were a whole epoch. For the steps of other nodes in between, only the schedule, the
hooks, the logs, the evaluations and the saves run.
"""

import os
import time
from collections.abc import Callable, Iterable, Mapping
from contextlib import ExitStack
from functools import partial
from typing import Any, Final, cast

from accelerate.utils import broadcast_object_list
from torch import Tensor
from transformers import TrainerControl, TrainerState, TrainingArguments

from gradientmail_core.plugin import AwaitedSteps, Follow, Interval, Job, JobLoop, JobPlan, Jump, Saving, Train
from gradientmail_core.plugin.torch import (
    OwnSums,
    TrainerSchedules,
    check_schedules,
    count_dataset,
    find_ranks,
    open_loader,
    profile_trainer,
    replacing,
    report_shortage,
)
from gradientmail_hf.completions import Completions
from gradientmail_hf.evaluations import TrainerEvaluator
from gradientmail_hf.internals import (
    LIBRARY_SUMS,
    Method,
    get_learning_rate,
    get_loss_sum,
    load_random_state,
    log_evaluate_and_save,
    set_template_clock,
    start_averages_at,
)
from gradientmail_hf.late_join import find_stepped_schedulers, skip_schedules
from gradientmail_hf.local_checkpoint_file import Progress
from gradientmail_hf.script_hooks import (
    ScriptHooks,
    evaluates_in_epoch_hook,
    find_obstacle,
    find_script_hooks,
    find_step_owners,
    has_end_hooks,
)
from gradientmail_hf.small_batches import SmallBatches
from gradientmail_hf.step_fit import find_shapes
from gradientmail_hf.trainer_access import HfAccess
from gradientmail_hf.trainer_log import TrainerLog
from gradientmail_hf.trainer_run import TrainerRun
from gradientmail_hf.training_mode import TrainingMode

_SUM_REMEDY: Final = "Divide such a sum by a count of the same steps, or pass each step's value to the trainer's log()."


class TrainerJob(JobLoop, TrainingMode):
    """Gives a ``Trainer`` the batches of this node's steps in a shared job, and keeps its counters at the job's step.

    For each step that another node has trained, it runs the trainer's schedule and callbacks without training. The
    core's ``Training`` creates it when the node joins, and sets the ``driver`` that says what comes next. From then on
    it gets the trainer's events. All methods run on the training thread.

    Args:
        run: Joins and leaves the run for the trainer that is about to train.
        access: Describes that trainer to the core.
    """

    evaluator: TrainerEvaluator
    log: TrainerLog

    def __init__(self, run: TrainerRun, access: HfAccess) -> None:
        trainer = run.get_trainer()
        parts = access.parts
        self._run = run
        self._loader = cast("Iterable[object]", parts["train_dataloader"])
        self._trainer = trainer
        self._parts = parts
        self._access = access
        self._training = run.training

        state = trainer.state
        self._own_shape, self._job_shape = find_shapes(trainer, self._loader)
        self._job = Job(state.max_steps, self._own_shape.epoch_steps, count_dataset(self._loader))
        self._completions = Completions(trainer)
        self.small_batches = SmallBatches(trainer, self._loader, self._own_shape)
        self._schedules = TrainerSchedules(
            partial(find_stepped_schedulers, trainer), partial(skip_schedules, trainer), state.global_step
        )
        self.hooks = ScriptHooks(trainer, access.tell, self.keep_alone)
        self.log = TrainerLog(trainer, self._job.samples)
        self._sums = OwnSums(find_step_owners(trainer), access.tell, _SUM_REMEDY, LIBRARY_SUMS)
        self._started_at = time.time()

        self.is_following = False
        """Whether another node has trained the current step."""
        self._followed_rate: float | None = None
        """The learning rate of the last step that another node has trained."""
        self._step_context = ExitStack()
        self._position_before_step = state.global_step
        self._loss: Tensor | float = 0.0
        """The loss of this node's last step. During a step, it is minus the trainer's sum of losses before it."""

    def describe(self) -> JobPlan:
        """Return the job as this trainer sees it: its length, its batches, and when it logs, evaluates and saves."""
        args = self._trainer.args
        state = self._trainer.state
        source = open_loader(
            self._loader,
            batches=self._own_shape.epoch_batches or None,
            accumulate=args.gradient_accumulation_steps,
            steps=self._job.steps,
            ranks=find_ranks(args.world_size),
            shapes=(self._own_shape, self._job_shape),
            cutter=self.small_batches.cutter,
        )
        intervals = [*_find_intervals(args, state), AwaitedSteps(is_awaited=self.hooks.missed.is_awaited)]
        save_every = {"steps": state.save_steps, "epoch": self._job.epoch_steps}.get(args.save_strategy, 0)
        saving = Saving((Interval(save_every),), args.save_total_limit)
        schedulers = find_stepped_schedulers(self._trainer)
        return JobPlan(
            self._job,
            source,
            intervals,
            state.global_step,
            saving=saving,
            block_steps=self._completions.steps,
            profile=profile_trainer([self._parts["optimizer"]], schedulers, args.max_grad_norm, self._job.steps),
            trial=self.small_batches.make_trial(self._access),
            obstacle=find_obstacle(self._trainer) or self.hooks.missed.find_obstacle(),
        )

    def adopt(self) -> None:
        """Take the job's length and step size from the run, and create the evaluator.

        Raises:
            RunMismatch: This machine's schedule or its generation settings don't fit the first machine's.
        """
        self._job = self.driver.job  # with packing, the first node may have a few steps more or fewer
        self._trainer.state.max_steps = self._job.steps
        self._job_shape = self.driver.data.shape or self._job_shape
        self._completions.check(self, self._own_shape)
        check_schedules(self.driver, self._own_shape, find_stepped_schedulers(self._trainer))
        self.evaluator = TrainerEvaluator(self._trainer, self, self._access)

    def begin(self) -> None:
        """Move the trainer to where the job is. If other nodes hold all remaining steps, wait for them."""
        args = self._trainer.args
        if not self._job.epoch_steps and "epoch" in (args.eval_strategy, args.save_strategy):
            self._access.tell(
                "The train dataset has no length, so the whole job is one epoch, even if the data runs out and begins "
                "again. To evaluate and save before its end, set eval_strategy and save_strategy to 'steps'."
            )
        super().begin()
        self._skip_to_job()

    def find_script_hooks(self) -> list[str]:
        """Return the class names of the script's own callbacks, and of its trainer if that evaluates in its own way."""
        return find_script_hooks(self._trainer)

    @property
    def shares_evaluations(self) -> bool:
        """Whether the nodes make their evaluations together, instead of each evaluating by itself."""
        return self.driver.evaluations is not None

    @property
    def awaits_log(self) -> bool:
        """Whether the trainer is about to log something that the other nodes need, so that this one must stay."""
        return self._trainer.control.should_log or self._trainer.args.logging_strategy == "epoch"

    def after_join(self, access: HfAccess, node_name: str, progress: Progress | None) -> None:
        """Ask the run which of the script's weight copies are averages."""
        self.log.repeats_results = self.evaluator.trusts_script
        access.start_hooks.load_averages(self.driver.state)

    def prepare_callbacks(self, hook: str, control: TrainerControl) -> None:
        """Prepare the other callbacks for the event ``hook``, so that they see each step of the job once.

        If an evaluation is due and the script has hooks of its own, first load the model that all nodes evaluate,
        because such a hook may swap other weights in for the evaluation.
        """
        if self._training.node is None:
            return
        self.hooks.release()

        evaluations = self.driver.evaluations
        if hook == "on_step_end":
            self.log.repeat_requests(control)
        is_evaluation_due = hook.endswith("end") and control.should_evaluate
        if is_evaluation_due and evaluations is not None and evaluations.find_script_hooks():
            evaluations.hold(self.driver.position)
        self.hooks.prepare(hook, is_followed=self.is_following)

    def on_train_begin(self, state: TrainerState) -> None:
        """Show the script's initial weights to its ``on_train_begin`` hooks, even if the job has moved on."""
        context = self._run.train_begin_context
        if context is not None:
            context.enter_context(self._access.start_hooks.running(self._access.adapter, state.global_step))

    def on_epoch_begin(self) -> None:
        """Give the model its own weights back, if it still holds those of an evaluation."""
        if self.driver.evaluations is not None:
            self.driver.evaluations.release()

    def on_step_begin(self, state: TrainerState) -> None:
        """Tell the run which of the script's copies of the weights have begun to change, and so are moving averages."""
        if self._run.is_joined:
            self._run.restart_token_count(state)
            self._access.start_hooks.watch_copies(self.driver.state, state.global_step)

    def on_epoch_end(self) -> None:
        """If a callback evaluates after this epoch, load the model that all machines evaluate, until the next step."""
        if self._training.node is None:
            return
        evaluations = self.driver.evaluations
        if evaluations is not None and evaluates_in_epoch_hook(self._trainer) and evaluations.find_script_hooks():
            # The callback evaluates by itself, so the job gets an evaluation without metrics.
            self.evaluator.offer(evaluations, dict, is_start=False)

    def on_train_end(self) -> None:
        """Show the step of an early stop, whose model this is, and let chat templates use the system's date."""
        if self.driver.stop_step is not None:
            self._move_counters(self.driver.stop_step)
        set_template_clock(None)

    def pass_log(self, original: Method, control: TrainerControl, logs: dict[str, Any]) -> object:
        """Give ``logs`` to the callbacks that need them now. The others get the job's entry for them later."""
        if self._run.metrics.awaits_summary and "train_loss" in logs:
            return self.log.pass_summary(partial(original, control), logs)
        is_evaluation = self._run.is_evaluating or self.evaluator.is_running
        return self.log.pass_log(partial(original, control), logs, is_evaluation=is_evaluation)

    def before_batch(self) -> None:
        """If the script's training step waits for a ``global_step`` that another node has trained, show it that one."""
        if self._training.node is not None:
            self.hooks.show_missed()

    def run_due_evaluation(self, evaluate: Callable[[], object], *, is_start: bool) -> object:
        """Let the job decide whether this node makes an evaluation that the trainer's loop asks for.

        Returns:
            The metrics, or None if this node doesn't evaluate now.
        """
        evaluations = self.driver.evaluations
        if evaluations is None or self.evaluator.is_running:
            return evaluate()
        if self._training.node is None:  # it has left with all results, and a further one would be only this node's
            return None
        return self.evaluator.offer(evaluations, evaluate, is_start=is_start)

    def note_failure(self, error: BaseException) -> None:
        """If the trainer has run out of memory, tell the launcher with which batches."""
        report_shortage(error, "training", self.small_batches.batch)

    def close(self) -> None:
        """Undo the changes to the trainer and its callbacks, and release the loader's workers."""
        self._step_context.close()
        self._sums.cancel()
        self.hooks.release()
        super().close()

    def run_epoch(self, original: Method, args: tuple[object, ...], kwargs: Mapping[str, object]) -> None:
        """Train this node's steps until the job reaches the end of an epoch.

        Args:
            original: The Trainer's ``_run_epoch``. It is called once for each step, with that step's batches.
            args: Empty, because the Trainer passes only keywords.
            kwargs: The keyword arguments with which the Trainer has called that method.
        """
        trainer = self._trainer
        handler = trainer.callback_handler
        end_epoch = handler.on_epoch_end
        has_ended = False
        is_first_epoch = kwargs["epoch"] == kwargs["epochs_trained"]
        checkpoint = kwargs.get("resume_from_checkpoint") if is_first_epoch else None

        def end_step(args: TrainingArguments, state: TrainerState, control: TrainerControl) -> TrainerControl:
            """Replace ``on_epoch_end``, which the Trainer calls after each step here. Pass on only real ends."""
            nonlocal has_ended
            has_ended = self.is_at_epoch_end
            return end_epoch(args, state, control) if has_ended else control

        vars(handler)["on_epoch_end"] = end_step
        try:
            if isinstance(checkpoint, str):
                load_random_state(trainer, checkpoint)
            while not has_ended:
                batches = self.take_batches()
                if batches is None:  # the job is over
                    return
                if not batches:  # another node has trained the epoch's last step
                    trainer.control = end_epoch(trainer.args, trainer.state, trainer.control)
                    self._finish_followed_step()
                    return
                step_as_epoch = {
                    "train_dataloader": batches,
                    "steps_in_epoch": len(batches),
                    "num_update_steps_per_epoch": 1,
                    "resume_from_checkpoint": None,
                }
                original(**{**kwargs, **step_as_epoch})
        finally:
            del vars(handler)["on_epoch_end"]

    @property
    def is_at_epoch_end(self) -> bool:
        """Whether the last step has ended an epoch of the job, or a hook has ended the epoch or the training."""
        if self._trainer.control.should_epoch_stop or self._trainer.control.should_training_stop:
            return True
        epoch_steps = self._job.epoch_steps or self._job.steps
        state = self._trainer.state
        # With packing, the job may have one epoch more than this Trainer's loop.
        is_extended = state.num_train_epochs * epoch_steps <= state.global_step < self._job.steps
        has_advanced = state.global_step > self._position_before_step
        return has_advanced and state.global_step % epoch_steps == 0 and not is_extended

    @property
    def has_short_epoch(self) -> bool:
        """Between two epochs: whether a hook has ended the previous epoch before all its steps were made."""
        step = self._trainer.state.global_step
        epoch_steps = self._job.epoch_steps or self._job.steps
        return self.driver.has_trained and (step % epoch_steps > 0 or step < self.driver.position)

    def take_batches(self) -> list[object] | None:
        """Run the hooks for the steps that other nodes have trained meanwhile, and begin this node's next step.

        Returns:
            The batches of that step. An empty list if an epoch ends first. None if the job is over; the trainer is then
            told to stop.
        """
        self.hooks.release()
        for turn in self.driver.turns():
            match turn:
                case Train():
                    return self._begin_step(turn)
                case Jump():
                    self._skip_to_job()
                    self.hooks.throw_switches(self._parts)
                case Follow():
                    self._follow_step()
                    if self.is_at_epoch_end:
                        return []

        self._move_to(self.driver.position)
        self._trainer.control.should_training_stop = True
        if not self.driver.has_trained and self.driver.position == self._job.steps:
            self._save_missing_last_checkpoint()
        self._training.conclude()
        return None

    def _save_missing_last_checkpoint(self) -> None:
        """On a node that has trained nothing, write the checkpoint of the job's last step, unless it exists.

        It is the only result of many scripts, and others load the newest checkpoint. Older ones aren't deleted for it.
        Its optimizer has made no step here, so a longer training that resumes from it begins with a cold one.
        """
        args = self._trainer.args
        folder = os.path.join(args.output_dir or ".", f"checkpoint-{self._job.steps}")
        (exists,) = broadcast_object_list([os.path.isdir(folder)])
        if args.save_strategy in ("steps", "epoch") and not exists:
            self._trainer.control.should_save = True
            with replacing(args, save_total_limit=None, push_to_hub=False):
                self._finish_followed_step()

    def _begin_step(self, turn: Train) -> list[object]:
        """Set the trainer's counters, schedule and accumulation for a step of this node, and return its batches."""
        self._position_before_step = turn.before
        batches = self._step_context.enter_context(self.small_batches.training(turn.batches))
        if len(batches) > self._own_shape.accumulate:  # they are pieces, or a short epoch has left some over
            self._step_context.enter_context(replacing(self._trainer.args, gradient_accumulation_steps=len(batches)))
        self._step_context.enter_context(self._completions.training(turn.number, self._job.epoch_steps))

        self._schedules.begin_step(self.driver.position)
        self._move_counters(self.driver.position - 1)
        self.is_following = False
        self.log.begin_own_step(turn.number, self.driver.position)
        self._sums.begin(is_followed=False)
        self._loss = -get_loss_sum(self._trainer)  # after_own_step adds the sum after the step
        self.hooks.shown_step = self.hooks.missed.begin_step(self.driver.position - 1)
        return batches

    def _follow_step(self) -> None:
        """Run the schedule, the callbacks, and any due evaluation or save for a step that another node has trained."""
        trainer = self._trainer
        handler = trainer.callback_handler
        self._position_before_step = self.driver.position - 1
        self.is_following = True

        self._sums.begin(is_followed=True)
        for event in (handler.on_step_begin, handler.on_optimizer_step):
            trainer.control = event(trainer.args, trainer.state, trainer.control)
        self._sums.end()
        self._followed_rate = get_learning_rate(trainer) if self.driver.has_trained else None
        self._move_to(self.driver.position)
        self.log.follow_step(self.driver.position)
        # The Trainer divides its sum of losses by the steps on its counter, so this node's last loss stands in.
        get_loss_sum(trainer).add_(self._loss)
        trainer.control = handler.on_step_end(trainer.args, trainer.state, trainer.control)

        self.hooks.release()
        self._finish_followed_step()

    def _finish_followed_step(self) -> None:
        """Log, evaluate and save what is due after a step of another node."""
        if not self.driver.has_trained:  # there is no loss yet that could stand in
            self._trainer.control.should_log = False
        log_evaluate_and_save(self._trainer, self.evaluator.ignored_keys, self._started_at, self._followed_rate)

    def after_own_step(self) -> None:
        """End a step that this node has trained: keep its loss, and correct the trainer's counters."""
        self._step_context.close()
        self._sums.end()
        self._loss = self._loss + get_loss_sum(self._trainer)
        self.log.finish_own_step(self._loss)
        self._move_counters(self.driver.position)  # the Trainer has taken the step for a whole epoch
        if self.driver.position == self._position_before_step:
            self._take_back_step()

    def wait_at_end(self) -> None:
        """After the node's last step, wait for the job's end. If another step turns up, cancel the trainer's stop."""
        self.driver.wait_for_end()
        if self.driver.position < self._job.steps:
            self._trainer.control.should_training_stop = False
            self._take_back_step()
            self._move_to(self.driver.position)

    def _take_back_step(self) -> None:
        """Remove the last step from the logged loss and cancel its evaluation and save, as the counter stands still."""
        get_loss_sum(self._trainer).sub_(self._loss)
        self._trainer.control.should_evaluate = False
        self._trainer.control.should_save = False

    def _skip_to_job(self) -> None:
        """Move the trainer to the job's current step without running hooks, and start its averages of loss there."""
        self._move_to(self.driver.position)
        start_averages_at(self._trainer, self.driver.position)
        self.log.skip_to(self.driver.position)

    def watch_end(self) -> Callable[[], None]:
        """Before the callbacks' ``on_train_end``, return a function that gives all machines the same weights after it.

        A best model stays as it was scored, unless the script has a hook that may replace it.
        """
        args = self._trainer.args
        has_hooks = has_end_hooks(self._trainer)
        end = self._training.take_end()
        if args.load_best_model_at_end and not has_hooks:
            end = None
        return self._access.watch_end(end, args.world_size, has_hooks=has_hooks)

    def _move_to(self, position: int) -> None:
        """Set the trainer's learning rate schedule and its counters to the job's step ``position``."""
        self._schedules.move_to(position)
        self._move_counters(position)

    def _move_counters(self, position: int) -> None:
        """Set the trainer's ``global_step`` to ``position``, and its ``epoch`` to the matching fraction of batches."""
        epoch_steps = self._job.epoch_steps or self._job.steps
        accumulate = self._job_shape.accumulate
        missing_in_last_step = -self._job_shape.epoch_batches % accumulate
        epoch_batches = epoch_steps * accumulate - missing_in_last_step

        epoch, steps_in_epoch = divmod(position, epoch_steps)
        self._trainer.state.global_step = position
        self._trainer.state.epoch = epoch + steps_in_epoch * accumulate / epoch_batches


def _find_intervals(args: TrainingArguments, state: TrainerState) -> list[Interval]:
    """Return the intervals at which the trainer logs, evaluates and saves, as far as it does so by steps."""
    settings = (
        (args.logging_strategy, state.logging_steps),
        (args.eval_strategy, state.eval_steps),
        (args.save_strategy, state.save_steps),
    )
    return [Interval(steps) for strategy, steps in settings if strategy == "steps" and steps]
