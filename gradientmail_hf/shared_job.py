"""Handles a ``Trainer``'s events with ``split_work``, where the nodes divide the steps among them."""

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, cast

from transformers import TrainerControl, TrainerState

from gradientmail_core.adapters.torch.start_hooks import StartHooks
from gradientmail_hf import internals
from gradientmail_hf.local_checkpoint_file import Progress
from gradientmail_hf.script_hooks import find_start_hooks
from gradientmail_hf.split_work import TrainerJob
from gradientmail_hf.trainer_access import HfAccess, check_splittable, logger
from gradientmail_hf.training_mode import TrainingMode


class SharedJob(TrainingMode):
    """A training with ``split_work``: each step is trained by one node, and the script's hooks see all steps.

    It passes the trainer's events on to the :class:`TrainerJob`, which takes the trainer's loop through the job.
    """

    _job: TrainerJob
    _access: HfAccess
    """:meth:`after_join` sets these two."""

    @property
    def is_following(self) -> bool:
        """Whether another node has trained the current step, so that only its hooks run here."""
        return self._job.is_following

    @property
    def shares_evaluations(self) -> bool:
        """Whether the nodes make their evaluations together, instead of each evaluating by itself."""
        return self._job.driver.evaluations is not None

    @property
    def has_short_epoch(self) -> bool:
        """Between epochs: whether a hook has ended the last epoch before the job reached its end."""
        return self._job.has_short_epoch

    @property
    def awaits_log(self) -> bool:
        """Whether the trainer is about to log something that the other nodes need, so that this one must stay."""
        trainer = self._run.get_trainer()
        return trainer.control.should_log or trainer.args.logging_strategy == "epoch"

    def get_job(self) -> TrainerJob:
        """Return the loop that gives the trainer its steps of the shared job."""
        return self._job

    # -- joining -------------------------------------------------------------------------------------------

    def check_trainer(self) -> None:
        """Raise :class:`ConfigurationError` if the trainer can't share its steps; warn of ``auto_find_batch_size``."""
        trainer = self._run.get_trainer()
        check_splittable(trainer)
        if trainer.args.auto_find_batch_size and trainer.state.is_world_process_zero:
            logger.warning(
                "GradientMail: auto_find_batch_size doesn't work with split_work. All machines need the batch "
                "size that the job began with, so the run refuses this one if it tries a smaller one after "
                "running out of memory. Set a per_device_train_batch_size that fits on every machine."
            )

    def before_join(self, access: HfAccess, node_name: str) -> None:
        """Choose a checkpoint folder that no other node uses, and find the script's own ``on_train_begin`` hooks."""
        trainer = self._run.get_trainer()
        self._run.output_directory.separate(trainer.args, node_name)
        if self._run.train_begin_context is not None:
            access.start_hooks = StartHooks(find_start_hooks(trainer), "on_train_begin", trainer.state.global_step)

    def after_join(self, access: HfAccess, node_name: str, progress: Progress | None) -> None:
        """Keep the job that the join has begun, and ask the run which of the script's weight copies are averages."""
        self._job = cast(TrainerJob, self._training.job)
        self._job.log.repeats_results = self._job.evaluator.trusts_script
        self._access = access
        access.start_hooks.load_averages(self._job.driver.state)

    # -- the trainer's events ------------------------------------------------------------------------------

    def prepare_callbacks(self, hook: str, control: TrainerControl) -> None:
        """Prepare the other callbacks for the event ``hook``, so that they see each step of the job once.

        If an evaluation is due and the script has hooks of its own, first load the model that all nodes evaluate,
        because such a hook may swap other weights in for the evaluation.
        """
        if self._training.node is None:
            return
        job = self._job
        job.hooks.release()

        evaluations = job.driver.evaluations
        if hook == "on_step_end":
            job.log.repeat_requests(control)
        is_evaluation_due = hook.endswith("end") and control.should_evaluate
        if is_evaluation_due and evaluations is not None and evaluations.find_script_hooks():
            evaluations.hold(job.driver.position)
        job.hooks.prepare(hook, is_followed=job.is_following)

    def on_train_begin(self, state: TrainerState) -> None:
        """Show the script's initial weights to its ``on_train_begin`` hooks, even if the job has moved on."""
        context = self._run.train_begin_context
        if context is not None:
            context.enter_context(self._access.start_hooks.running(self._access.adapter, state.global_step))

    def on_epoch_begin(self) -> None:
        """Give the model its own weights back, if it still holds those of an evaluation."""
        if self._job.driver.evaluations is not None:
            self._job.driver.evaluations.release()

    def on_step_begin(self, state: TrainerState) -> None:
        """Tell the run which of the script's copies of the weights have begun to change, and so are moving averages."""
        if self._run.is_joined:
            self._run.restart_token_count(state)
            self._access.start_hooks.watch_copies(self._job.driver.state, state.global_step)

    def on_epoch_end(self) -> None:
        """If a callback evaluates after this epoch, load the model that all machines evaluate."""
        if self._training.node is not None:
            self._job.hold_for_epoch_hook()

    def on_train_end(self) -> None:
        """Set the trainer's counters to the step of an early stop, and let chat templates use the system's date."""
        self._job.show_stop()
        internals.set_template_clock(None)

    # -- the trainer's methods -----------------------------------------------------------------------------

    def run_epoch(self, original: internals.Method, args: tuple[object, ...], kwargs: Mapping[str, object]) -> None:
        """Train this node's steps of one epoch, by calling the trainer's ``original`` epoch method for each step."""
        self._job.run_epoch(original, kwargs)

    def pass_log(self, original: internals.Method, control: TrainerControl, logs: dict[str, Any]) -> object:
        """Give ``logs`` to the callbacks that need them now. The others get the job's entry for them later."""
        job = self._job
        if self._run.metrics.awaits_summary and "train_loss" in logs:
            return job.log.pass_summary(partial(original, control), logs)
        is_evaluation = self._run.is_evaluating or job.evaluator.is_running
        return job.log.pass_log(partial(original, control), logs, is_evaluation=is_evaluation)

    def before_batch(self) -> None:
        """If the script's training step waits for a ``global_step`` that another node has trained, show it that one."""
        if self._training.node is not None:
            self._job.hooks.show_missed()

    def run_due_evaluation(self, evaluate: Callable[[], object], *, is_start: bool) -> object:
        """Let the job decide whether this node makes an evaluation that the trainer's loop asks for.

        Returns:
            The metrics, or None if this node doesn't evaluate now.
        """
        evaluations = self._job.driver.evaluations
        if evaluations is None or self._job.evaluator.is_running:
            return evaluate()
        if self._training.node is None:  # it has left with all results, and a further one would be only this node's
            return None
        return self._job.evaluator.offer(evaluations, evaluate, is_start=is_start)

    def watch_end(self) -> Callable[[], None]:
        """Return a function that gives all machines the same weights after the callbacks' ``on_train_end``."""
        return self._job.watch_end()
