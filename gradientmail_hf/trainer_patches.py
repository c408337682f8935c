"""Wraps methods of a ``Trainer``, because it has no events for exceptions, batches or the start of an evaluation."""

from contextlib import ExitStack
from functools import partial
from typing import Any, Final, cast

from torch import Tensor, nn
from transformers import Trainer, TrainerControl
from transformers.trainer_utils import TrainOutput

from gradientmail_core.plugin import TrainerOptions
from gradientmail_core.plugin.torch import replacing
from gradientmail_hf import internals
from gradientmail_hf.completions import outdate_generator
from gradientmail_hf.evaluations import skip_without_metrics
from gradientmail_hf.internals import Method, wrap_method
from gradientmail_hf.older_loop import OlderLoop
from gradientmail_hf.side_effects import HubPushes, save_in_turns
from gradientmail_hf.small_batches import shrink_evaluations
from gradientmail_hf.split_work import TrainerJob
from gradientmail_hf.step_fit import fit_steps
from gradientmail_hf.trainer_run import TrainerRun

_RUN_ATTRIBUTE: Final = "gradientmail_run"
"""The attribute in which a patched trainer has its :class:`TrainerRun`."""


def get_run(trainer: Trainer) -> TrainerRun:
    """Return the object that joins and leaves runs for a trainer. A callback must have been attached to the trainer."""
    return cast(TrainerRun, vars(trainer)[_RUN_ATTRIBUTE])


class TrainerPatches:
    """Wraps methods of one ``Trainer`` object, so that the callback learns what no event tells it.

    ``GradientMailCallback.attach`` installs the wrappers once for each trainer, and they stay for all its trainings.

    Args:
        run: Joins and leaves runs for the trainer.
    """

    def __init__(self, run: TrainerRun) -> None:
        self._run = run

    def install(self, trainer: Trainer, callback: TrainerOptions) -> None:
        """Replace the trainer's methods with wrappers, on this object only. Its class stays as it is."""
        vars(trainer)[_RUN_ATTRIBUTE] = self._run
        # If the callback is added during train(), it is too late to wrap that: then _run_epoch() notices exceptions.
        wrap_method(trainer, "train", self._run.abort_on_exception)
        wrap_method(trainer, internals.RUN_EPOCH, self._wrap_epoch)
        wrap_method(trainer, "training_step", self._wrap_training_step)
        if not hasattr(trainer, internals.RUN_EPOCH):
            self._install_for_older_loop(trainer)
        wrap_method(trainer, "evaluate", self._wrap_evaluate)
        wrap_method(trainer, internals.SAVE_CHECKPOINT, self._wrap_save)
        wrap_method(trainer, internals.find_end(trainer), self._wrap_end)
        if self._run.training.splits_work:
            self._install_for_shared_job(trainer, callback)

    def _install_for_older_loop(self, trainer: Trainer) -> None:
        """Let the loop of transformers before 5.3, which has no epoch method, share a job and abort on errors."""
        OlderLoop(trainer, lambda: self._run.mode if isinstance(self._run.mode, TrainerJob) else None)
        # Unsloth replaces train(), so each part of the loop in which a node works or waits is guarded, too.
        for name in ("training_step", "get_batch_samples", internals.FINISH_STEP):
            wrap_method(trainer, name, self._run.abort_on_exception)
        for name in ("on_step_end", "on_epoch_begin", "on_epoch_end"):
            wrap_method(trainer.callback_handler, name, self._run.abort_on_exception)

    def _install_for_shared_job(self, trainer: Trainer, callback: TrainerOptions) -> None:
        """Wrap the methods that only ``split_work`` needs: evaluations, first and last hooks, step size and files."""
        wrap_method(trainer, internals.EVALUATE, self._wrap_due_evaluation)
        wrap_method(trainer, internals.DETERMINE_BEST, skip_without_metrics)
        wrap_method(trainer.callback_handler, "on_train_begin", self._wrap_first_hooks)
        wrap_method(trainer.callback_handler, "on_train_end", self._wrap_last_hooks)
        wrap_method(trainer.callback_handler, "on_log", self._wrap_log)
        wrap_method(trainer, "train", with_summary_loss)
        wrap_method(trainer, internals.FINISH_STEP, _with_last_grad_norm)
        fit_steps(trainer, callback, self._run.training)
        for name in ("evaluate", "predict"):
            wrap_method(trainer, name, partial(shrink_evaluations, trainer))
        HubPushes(trainer, self._run.training)
        save_in_turns(trainer)

    def _wrap_epoch(self, original: Method) -> Method:
        """Wrap ``_run_epoch``, so that the current mode decides what it trains, and an exception leaves the run."""

        def run_epoch(*args: object, **kwargs: object) -> object:
            return self._run.mode.run_epoch(original, args, kwargs)

        return self._run.abort_on_exception(run_epoch)

    def _wrap_training_step(self, original: Method) -> Method:
        """Wrap ``training_step``, so that each batch is counted, and draws its own random numbers in a shared job."""

        def count_and_train(model: nn.Module, inputs: object, *args: object, **kwargs: object) -> object:
            self._run.begin_batch(inputs)
            self._run.mode.before_batch()
            with self._run.training.step_noise():
                loss = original(model, inputs, *args, **kwargs)
            self._run.finish_batch()
            self._report_loss(loss)
            return loss

        return count_and_train

    def _report_loss(self, loss: object) -> None:
        """Pass a batch's loss on for ``status``, because the logs may be 500 steps apart. It is a share of a step's."""
        node = self._run.training.node
        if node is not None and isinstance(loss, Tensor) and loss.numel() == 1:
            trainer = self._run.get_trainer()
            batches = getattr(trainer, "current_gradient_accumulation_steps", trainer.args.gradient_accumulation_steps)
            node.report_loss(loss.detach() * batches)

    def _wrap_evaluate(self, original: Method) -> Method:
        """Wrap ``evaluate``, so that it scores the weights that the user has chosen, and no node waits for this one."""
        run = self._run

        def evaluate(*args: object, **kwargs: object) -> object:
            # The evaluation's log mustn't be taken for the summary of the training.
            awaits_summary = run.metrics.awaits_summary
            run.metrics.awaits_summary = False

            outdate_generator(run.get_trainer())
            with run.training.evaluation(), replacing(run, is_evaluating=True):
                metrics = original(*args, **kwargs)
            outdate_generator(run.get_trainer())  # it may have evaluated other weights than it trains

            run.metrics.awaits_summary = awaits_summary
            return metrics

        return evaluate

    def _wrap_due_evaluation(self, original: Method) -> Method:
        """Wrap the evaluation in the trainer's loop, so that a shared job can leave it to another node."""

        def evaluate(*args: object, **kwargs: object) -> object:
            is_start = bool(kwargs.get("skip_scheduler"))
            return self._run.mode.run_due_evaluation(lambda: original(*args, **kwargs), is_start=is_start)

        return evaluate

    def _wrap_save(self, original: Method) -> Method:
        """Wrap saving a checkpoint, so that the node leaves the run first if a callback has stopped the training."""

        def leave_and_save(*args: object, **kwargs: object) -> object:
            if not self._run.training.holds_scored_model:
                self._run.leave_if_stopped()
            else:
                self._run.training.conclude_log()  # the last checkpoint should have all of it
            return original(*args, **kwargs)

        return leave_and_save

    def _wrap_end(self, original: Method) -> Method:
        """Wrap the method that loads the best model after the loop, so that the node leaves the run before it."""

        def leave_and_end(*args: object, **kwargs: object) -> object:
            self._run.leave()
            return original(*args, **kwargs)

        return leave_and_end

    def _wrap_log(self, original: Method) -> Method:
        """Wrap the call of all ``on_log`` hooks, so that a shared job can give trackers its own log instead."""

        def log(args: object, state: object, control: TrainerControl, logs: dict[str, Any], **more: object) -> object:
            return self._run.mode.pass_log(partial(original, args, state, **more), control, logs)

        return log

    def _wrap_first_hooks(self, original: Method) -> Method:
        """Wrap the call of all ``on_train_begin`` hooks, so that ours can open a context that covers the others."""

        def begin(*args: object, **kwargs: object) -> object:
            with ExitStack() as stack, replacing(self._run, train_begin_context=stack):
                return original(*args, **kwargs)

        return begin

    def _wrap_last_hooks(self, original: Method) -> Method:
        """Wrap the call of all ``on_train_end`` hooks: leave the run before, and agree on the weights afterwards.

        A hook may copy its moving average into the model, and that differs between machines.
        """

        def end(*args: object, **kwargs: object) -> object:
            self._run.leave()
            share_weights = self._run.mode.watch_end()
            control = original(*args, **kwargs)
            share_weights()
            return control

        return end


def with_summary_loss(original: Method) -> Method:
    """Wrap ``train``, so that its result has the loss of its summary, which is that of the whole job."""

    def train(*args: object, **kwargs: object) -> object:
        result = original(*args, **kwargs)
        if isinstance(result, TrainOutput) and "train_loss" in result.metrics:
            return result._replace(training_loss=result.metrics["train_loss"])
        return result

    return train


def _with_last_grad_norm(original: Method) -> Method:
    """Wrap the end of a step, so that the log after another node's step has this node's last gradient norm."""
    last_norm: object = None

    def log_with_last_norm(loss: object, grad_norm: object, *args: object, **kwargs: object) -> object:
        nonlocal last_norm
        last_norm = last_norm if grad_norm is None else grad_norm
        return original(loss, last_norm, *args, **kwargs)

    return log_with_last_norm
