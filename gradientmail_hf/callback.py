"""The callback that lets a Hugging Face ``Trainer`` train one model together with other machines.

The node joins the run when a training begins, and leaves after its last step. Each optimizer step is counted in
``on_step_end``, before the Trainer logs, evaluates and saves, so all of these see the merged parameters.

The Trainer has no event for the end of the last step. When ``on_train_end`` is called, it has already loaded the best
checkpoint, which a last merge would overwrite. So the node leaves at the first event that shows the end.

The callback only passes the Trainer's events on:

* :class:`TrainerRun` joins the run, counts the steps and leaves.
* :class:`TrainerJob` (with ``split_work``) or :class:`SeparateSteps` (without) decides which steps this node trains.
* :class:`TrainerPatches` wraps methods of the trainer where there is no event, such as for an exception.
"""

import os
import time
import weakref
from collections.abc import Mapping, MutableMapping, Sequence
from functools import partial
from pathlib import Path

from transformers import Trainer, TrainerCallback, TrainerControl, TrainerState, TrainingArguments

from gradientmail_core import ConfigurationError, Mailbox
from gradientmail_core.plugin import (
    DEFAULT_EVALUATION,
    DEFAULT_MIN_NODES,
    LEASE_TIMEOUT,
    PROGRESS_TIMEOUT,
    Algorithm,
    BufferMode,
    Callback,
    EvaluationMode,
    HostsLike,
    TrainerOptions,
    Training,
    reject_misplaced_settings,
)
from gradientmail_core.plugin.torch import StartHooks, ask_leader, make_clock, new_node_name, resume_node_name
from gradientmail_hf import internals
from gradientmail_hf.completions import warn_if_base_drifts
from gradientmail_hf.local_checkpoint_file import Progress, read_progress, write_progress
from gradientmail_hf.run_metrics import shorten_output
from gradientmail_hf.script_hooks import find_start_hooks
from gradientmail_hf.separate_steps import SeparateSteps
from gradientmail_hf.split_work import TrainerJob
from gradientmail_hf.trainer_access import check_not_searching, check_splittable, check_trainer, logger
from gradientmail_hf.trainer_patches import TrainerPatches
from gradientmail_hf.trainer_run import TokenCounter, TrainerRun
from gradientmail_hf.training_mode import TrainingMode


class GradientMailCallback(TrainerOptions, TrainerCallback):
    """Lets a Hugging Face ``Trainer`` train one model together with other machines.

        Trainer(model, args, train_dataset=data, callbacks=[GradientMailCallback(on="gpu-2")]).train()

    * ``on``: machines that share the training's steps, which you reach with ssh: a name, a list, or :class:`Hosts`.
    * ``mailbox``: URL of the bucket or directory that the nodes share. Without ``on``, start the script on each
      machine yourself.

    :class:`gradientmail_core.plugin.TrainerOptions` describes the other arguments, which all integrations have.

    Raises :class:`ConfigurationError` for arguments that can't work. Trainers are checked when the callback is
    attached.
    """

    @reject_misplaced_settings("GradientMailCallback")
    def __init__(
        self,
        mailbox: str | os.PathLike[str] | Mailbox | None = None,
        algorithm: Algorithm | None = None,
        *,
        on: HostsLike | None = None,
        split_work: bool | None = None,
        max_cost: float | str | None = None,
        node: str | None = None,
        min_nodes: int = DEFAULT_MIN_NODES,
        syncer: str | None = None,
        role: str | None = None,
        secret: str | os.PathLike[str] | None = None,
        encrypt: bool = False,
        lease_timeout: float = LEASE_TIMEOUT,
        progress_timeout: float = PROGRESS_TIMEOUT,
        close_timeout: float | None = None,
        remote_checkpoint_every: int | None = None,
        tokens: TokenCounter | None = None,
        buffers: BufferMode | None = None,
        own_order: bool = True,
        max_batch_size: int | None = None,
        follow_run: bool = True,
        evaluate: EvaluationMode = DEFAULT_EVALUATION,
        callbacks: Sequence[Callback] | None = None,
    ) -> None:
        self.set_options(locals())
        self.node = self.fixed_name
        self._node_name = self.node or ""
        self._started_at = 0.0
        self._training = Training(self)
        self._run = TrainerRun(self._training, tokens)
        self._patched_trainers: weakref.WeakSet[Trainer] = weakref.WeakSet()

        # Chat templates must write the same date on all machines, and TRL applies them before any event.
        if self._training.splits_work and isinstance(self.mailbox, str | os.PathLike):
            key = os.fspath(self._secret) if self._secret else None
            internals.set_template_clock(make_clock(os.fspath(self.mailbox), key, encrypt=encrypt))

    def attach(self, trainer: Trainer) -> None:
        """Add this callback to ``trainer``, and wrap the trainer's methods that it has to observe.

        The callback calls this itself; calling it again has no effect. Raises :class:`ConfigurationError` for
        Megatron-LM, and if the trainer has another such callback.
        """
        check_trainer(trainer)
        internals.insert_callback(trainer, self)
        shorten_output(trainer)
        self._run.trainer = trainer
        if trainer not in self._patched_trainers:
            self.follow_stored_run(partial(ask_leader, trainer.args.world_size))
            self._patched_trainers.add(trainer)
            TrainerPatches(self._run).install(trainer, self)

    def on_init_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: object
    ) -> None:
        """Attach to the trainer that is being created."""
        caller = internals.find_caller(self)
        if caller is not None:
            self.attach(caller.trainer)

    def on_train_begin(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: object
    ) -> None:
        """Join the run. The trainer has restored its checkpoint by now, and hasn't read a batch yet."""
        # auto_find_batch_size starts again without an end, and so does a notebook whose cell was interrupted.
        self._run.abort("a new training started")
        self._run.mode = TrainingMode()

        caller = internals.find_caller(self)
        if caller is None:
            raise ConfigurationError(
                "GradientMailCallback was not called by a Trainer.",
                "Pass it to a transformers.Trainer as callbacks=[...].",
            )
        self.attach(caller.trainer)
        check_not_searching(state)
        # A finished trainer still joins a shared job, because the other machines may lack its last steps.
        if state.global_step >= state.max_steps and not self._training.splits_work:
            return

        try:
            self._run.mode = self._join(caller.trainer, kwargs, caller.checkpoint)
            if state.global_step >= state.max_steps:
                control.should_training_stop = True
                if not self._run.mode.shares_evaluations:  # the other callbacks aren't ready for the results
                    self._run.leave()
            self._run.mode.on_train_begin(state)
        except BaseException as error:
            self._run.abort(f"{type(error).__name__} while joining")
            raise

    def on_epoch_begin(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: object
    ) -> None:
        """Move to a new run if parameters became trainable, or if a hook has cut an epoch of a shared job short."""
        if self._run.access is None:
            return
        self._run.access.parts = kwargs
        if self._run.mode.has_short_epoch:
            self._training.continue_unshared()
            self._run.mode = SeparateSteps(self._run, self)
        self._run.mode.on_epoch_begin()

    def on_step_begin(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: object
    ) -> None:
        """In a shared job, prepare the other callbacks for this event, so that they see each step once."""
        self._run.mode.on_step_begin(state)
        self._run.mode.prepare_callbacks("on_step_begin", control)

    def on_optimizer_step(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: object
    ) -> None:
        """In a shared job, prepare the other callbacks for this event, so that they see each step once."""
        self._run.mode.prepare_callbacks("on_optimizer_step", control)

    def on_step_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: object
    ) -> None:
        """Count the step, which may write merged parameters into the model. Leave the run after the last step."""
        if not self._run.is_joined:
            return
        if not self._run.mode.is_following:
            self._run.finish_step(state, kwargs)
        self._run.mode.prepare_callbacks("on_step_end", control)
        self._run.mode.on_step_end(state, control, kwargs)

        awaits_evaluation = self._run.mode.shares_evaluations and args.eval_strategy != "no"
        if state.global_step >= state.max_steps and not awaits_evaluation and not self._run.mode.awaits_log:
            self._run.leave()

    def on_epoch_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: object
    ) -> None:
        """Leave the run if this was the last epoch, unless an evaluation that the machines share is still due."""
        self._run.mode.prepare_callbacks("on_epoch_end", control)
        awaits_evaluation = self._run.mode.shares_evaluations and control.should_evaluate
        awaits_log = self._run.mode.awaits_log and control.should_log
        if control.should_training_stop and not awaits_evaluation and not awaits_log:
            self._run.leave()
        else:
            self._run.mode.on_epoch_end()

    def on_log(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: object) -> None:
        """Add the run's metrics to the trainer's logs."""
        logs = kwargs.get("logs")
        if isinstance(logs, MutableMapping):
            self._run.metrics.on_log(logs, state)

    def on_save(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: object) -> None:
        """Write the node's position in the run and in its data into the checkpoint, as ``gradientmail.json``."""
        # The loop before transformers 5.3 shows its end too late for the best model.
        if not hasattr(self._run.trainer, internals.RUN_EPOCH):
            self._run.leave_if_stopped()

        session = self._training.node.participant if self._training.node is not None else None
        if session is None or not state.is_world_process_zero:
            return
        progress = Progress(
            node=self._node_name,
            global_step=session.global_step,
            rounds=session.rounds_seen,
            session=session.state_dict(),
            data_position=self._run.get_data_position(),
            stage=self.stages.current.state_dict(),
        )
        write_progress(Path(args.output_dir or ".", f"checkpoint-{state.global_step}"), progress, self._started_at)

    def on_train_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: object
    ) -> None:
        """Leave the run if no earlier event has shown the end, and undo the changes that were made for the training."""
        self._run.leave()
        self._run.metrics.awaits_summary = False
        self._run.mode.on_train_end()
        self._run.output_directory.release()

    def _join(self, trainer: Trainer, parts: Mapping[str, object], checkpoint: str | None) -> TrainingMode:
        """Check the trainer, join the run, and return the object that decides which steps this node trains.

        Args:
            trainer: The trainer that begins to train.
            parts: The keyword arguments of its event: model, optimizer, loader and so on.
            checkpoint: The directory from which it resumes, if any.
        """
        splits_work = self._training.splits_work
        internals.check_version(trainer, splits_work=splits_work)
        warn_if_base_drifts(trainer)
        if splits_work:
            check_splittable(trainer)
            _warn_of_batch_search(trainer)

        self._started_at = time.time()
        progress = read_progress(Path(checkpoint)) if checkpoint is not None else None
        self._node_name = self.node or self._node_name or new_node_name()
        if progress is not None:
            self._node_name = self.node or resume_node_name(progress.node, self._node_name)

        access = self._run.begin_training(
            parts, self, partial(TrainerJob, self._run), from_checkpoint=checkpoint is not None
        )
        if splits_work:
            self._run.output_directory.separate(trainer.args, self._node_name)
            if self._run.train_begin_context is not None:
                access.start_hooks = StartHooks(find_start_hooks(trainer), "on_train_begin", trainer.state.global_step)
        self._run.join(self._node_name, progress, from_checkpoint=checkpoint is not None)
        job = self._training.job
        mode = job if isinstance(job, TrainerJob) else SeparateSteps(self._run, self)
        mode.after_join(access, self._node_name, progress)
        return mode


def _warn_of_batch_search(trainer: Trainer) -> None:
    """Warn if the trainer may try a smaller batch size, which a shared job refuses."""
    if trainer.args.auto_find_batch_size and trainer.state.is_world_process_zero:
        logger.warning(
            "GradientMail: auto_find_batch_size doesn't work with split_work. All machines need the batch "
            "size that the job began with, so the run refuses this one if it tries a smaller one after "
            "running out of memory. Set a per_device_train_batch_size that fits on every machine."
        )
