"""Joins a run with a ``Trainer``, counts the trainer's batches and steps, and leaves the run."""

from collections.abc import Callable, Mapping
from contextlib import ExitStack
from typing import TypeAlias

from transformers import Trainer, TrainerState

from gradientmail_core.plugin import JobLoop, Stage, TrainerOptions, Training
from gradientmail_core.plugin.torch import ElasticBatchSampler, measure_batch
from gradientmail_hf.internals import Method
from gradientmail_hf.local_checkpoint_file import Progress
from gradientmail_hf.remote_checkpoint_contents import DataPosition
from gradientmail_hf.run_metrics import RunMetrics
from gradientmail_hf.side_effects import OutputDirectory
from gradientmail_hf.trainer_access import HfAccess, describe_recipe
from gradientmail_hf.training_mode import TrainingMode

TokenCounter: TypeAlias = Callable[[object], int]
"""A function that returns the size of a batch, in tokens or samples."""


class TrainerRun:
    """Joins a run for a ``Trainer``, counts its batches and steps, and leaves, with or without ``split_work``.

    Each ``GradientMailCallback`` creates one, and uses it for all its trainings, on the training thread.

    Attributes:
        training: The core's part, which works for any trainer.
        mode: Decides which steps this node trains. It may change in the middle of a training.
        trainer: The trainer that the callback was last attached to.
        access: Describes the trainer to ``training``. None outside of a run.
        elastic_batches: The loader's batch sampler, if its batches follow the node's share of ``global_batch_size``.
        train_begin_context: Stays open until all callbacks have got ``on_train_begin``. None at other times, and
            for a trainer that was attached without ``split_work``.
        is_evaluating: Whether the trainer's ``evaluate`` is running.
    """

    def __init__(self, training: Training, count_tokens: TokenCounter | None) -> None:
        self.training = training
        self.mode = TrainingMode()
        self.metrics = RunMetrics(training)
        self.output_directory = OutputDirectory()
        self.trainer: Trainer | None = None
        self.access: HfAccess | None = None
        self.elastic_batches: ElasticBatchSampler | None = None
        self.train_begin_context: ExitStack | None = None
        self.is_evaluating = False
        self._count_tokens = count_tokens
        self._has_trained = False
        self._trainer_tokens: int | None = None
        """The trainer's own count of tokens at the last step. None if the batches are measured instead."""

    @property
    def is_joined(self) -> bool:
        """Whether the trainer has joined a run and hasn't left it yet."""
        return self.training.node is not None and self.access is not None

    def get_trainer(self) -> Trainer:
        """Return the trainer that the callback was last attached to. There must be one."""
        assert self.trainer is not None, "attach comes first"
        return self.trainer

    def get_data_position(self) -> DataPosition:
        """Return the position of the resizable batch sampler in the data; empty if the batches have a fixed size."""
        return self.elastic_batches.state_dict() if self.elastic_batches is not None else {}

    def begin_training(
        self,
        parts: Mapping[str, object],
        options: TrainerOptions,
        make_job: Callable[[HfAccess], JobLoop],
        *,
        from_checkpoint: bool,
    ) -> HfAccess:
        """Reset the metrics for a new training, and set and return the ``access`` that describes it to the core.

        Args:
            parts: The keyword arguments of the trainer's event: model, optimizer, loader and so on.
            options: The user's arguments.
            make_job: Returns the loop for a shared job.
            from_checkpoint: Whether the trainer resumes from a checkpoint on disk.
        """
        self.metrics.reset()
        # The user's checkpoint takes precedence over a remote one, and so does what this process has trained.
        is_resumed = from_checkpoint or self._has_trained
        self.access = HfAccess(
            self.get_trainer(), parts, options, self.training, self.get_data_position, make_job, is_resumed=is_resumed
        )
        return self.access

    def join(self, node_name: str, progress: Progress | None, *, from_checkpoint: bool) -> None:
        """Join the run, which loads its weights and may move the trainer forward to its step.

        Args:
            node_name: The name of this node.
            progress: What the node has saved in the trainer's checkpoint, if anything.
            from_checkpoint: Whether the trainer resumes from a checkpoint on disk.
        """
        trainer = self.get_trainer()
        assert self.access is not None, "begin_training comes first"
        self.training.join(
            self.access,
            node_name,
            stage=Stage.parse(progress.stage) if progress else None,
            saved=progress.session if progress else None,
            from_checkpoint=from_checkpoint,
            recipe=describe_recipe(trainer),
        )
        self.access.warn_about_buffers()
        uses_trainer_count = self._count_tokens is None and _counts_tokens(trainer)
        self._trainer_tokens = trainer.state.num_input_tokens_seen if uses_trainer_count else None

    def restart_token_count(self, state: TrainerState) -> None:
        """Before a step of a job, note the trainer's count of tokens, which contains those of other nodes by now."""
        if self._trainer_tokens is not None:
            self._trainer_tokens = state.num_input_tokens_seen

    def begin_batch(self, batch: object) -> None:
        """Count the batch's size. Before the first batch after a remote checkpoint, restore its random state."""
        if self.training.node is not None and self._trainer_tokens is None:
            self.training.node.add_samples(*measure_batch(batch, self._count_tokens))
        if self.access is not None and self.access.checkpoint is not None:
            self.access.checkpoint.restore_random_state()

    def finish_batch(self) -> None:
        """Advance the position in the data that checkpoints save, if the loader's batches are resizable."""
        if self.elastic_batches is not None:
            self.elastic_batches.mark_trained()

    def finish_step(self, state: TrainerState, parts: Mapping[str, object]) -> None:
        """End a step that this node has trained, and count it unless the gradient scaler has skipped its update.

        ``parts`` are the keyword arguments of the trainer's event.
        """
        access = self.access
        assert access is not None, "join comes first"
        is_skipped = access.has_overflow or getattr(parts["optimizer"], "step_was_skipped", False)
        access.parts = parts
        access.has_overflow = False
        has_merged = False if is_skipped else self._count_step(state)
        self.training.finish_step(may_unfreeze=has_merged or state.global_step >= state.max_steps)

    def _count_step(self, state: TrainerState) -> bool:
        """Count an optimizer step in the run. Return whether merged parameters were written into the model."""
        assert self.training.node is not None, "join comes first"
        self._has_trained = True
        if self._trainer_tokens is not None:
            self.training.node.add_samples(state.num_input_tokens_seen - self._trainer_tokens, "tokens")
            self._trainer_tokens = state.num_input_tokens_seen

        # The trainer's own count is that of all processes.
        has_merged = self.training.step(is_total=self._trainer_tokens is not None)
        if has_merged:
            self.metrics.update_progress_bar(self.get_trainer())
        return has_merged

    def leave(self) -> None:
        """Wait for the last merges, load the merged model, and leave the run. Does nothing outside of a run."""
        node = self.training.node
        if node is not None and self.access is not None:
            self.training.finish(self.access)
            self.metrics.keep_for_summary(node)
            self._forget_training()

    def leave_if_stopped(self) -> None:
        """Leave the run if the trainer is about to stop, unless a shared evaluation is still to come."""
        trainer = self.trainer
        if trainer is None or not trainer.control.should_training_stop:
            return
        saves_before_evaluating = trainer.args.save_strategy == "steps" and trainer.args.eval_strategy == "epoch"
        if not (self.mode.shares_evaluations and saves_before_evaluating):
            self.leave()

    def abort(self, reason: str | BaseException) -> None:
        """Leave the run at once, without a last merge, and give the trainer its own ``output_dir`` back."""
        if isinstance(reason, BaseException) and self.training.job is not None:
            self.training.job.note_failure(reason)
        self.metrics.awaits_summary = False
        self._forget_training()
        self.output_directory.release()
        self.training.abort(reason)

    def abort_on_exception(self, method: Method) -> Method:
        """Return a wrapper of ``method`` that leaves the run at once if the method raises, and then re-raises."""

        def guarded(*args: object, **kwargs: object) -> object:
            try:
                return method(*args, **kwargs)
            except BaseException as error:
                self.abort(error)
                raise

        return guarded

    def _forget_training(self) -> None:
        """Remove the hook on the optimizer, and drop the objects that belong to the current training."""
        if self.access is not None:
            self.access.close()
        self.access = None
        self.elastic_batches = None


def _counts_tokens(trainer: Trainer) -> bool:
    """Return whether the trainer counts its tokens itself: if the user has enabled that, and always with GRPO."""
    is_enabled = getattr(trainer.args, "include_num_input_tokens_seen", "no") not in ("no", False)
    return is_enabled or hasattr(trainer, "num_generations")
