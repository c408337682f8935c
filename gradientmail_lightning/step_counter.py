"""Reports a trainer's samples and optimizer steps to the node's session.

A step is a batch in which an optimizer changed the parameters. The optimizers report this through PyTorch's post-step
hook: there is no step in a batch that only accumulates gradients or whose gradients overflowed in fp16. The samples of
such a batch count with the next step. If several optimizers step in one batch, as in a GAN, that is one step.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final, TypeAlias

from torch import Tensor
from torch.optim import Optimizer
from torch.utils.hooks import RemovableHandle

from gradientmail_core import Session
from gradientmail_core.plugin import (
    MERGE_METRICS,
    METRIC_PREFIX,
    Training,
    describe_overtaken,
    is_skipped,
    reports_steps,
)
from gradientmail_core.plugin.torch import measure_batch
from gradientmail_lightning import internals
from gradientmail_lightning.late_join import count_steps
from gradientmail_lightning.messages import Messages
from gradientmail_lightning.split_work import get_job
from gradientmail_lightning.trainer_settings import get_settings

if TYPE_CHECKING:
    from lightning.pytorch import LightningModule, Trainer

TokenCounter: TypeAlias = Callable[[Any], int]
"""Returns the size of a batch, in tokens or samples."""

_DEFAULT_LOG_INTERVAL: Final = 50
"""Lightning's default for ``log_every_n_steps``. It is used if the trainer has none."""


class StepCounter:
    """Reports each batch and each optimizer step to the node's session, and logs the session's metrics.

    The strategy has one, with or without ``split_work``, and calls it from the training loop.

    Args:
        tokens: Returns the size of a batch. With None, that is its tokens if it has ``input_ids``, else its samples.
        after_step: Called after the session has counted a step.

    Attributes:
        has_stepped: Whether an optimizer has changed the parameters in the current batch, and that isn't reported yet.
    """

    # A class attribute, because an unpickled strategy may call watch() before this object has got its state.
    _hooks: Sequence[RemovableHandle] = ()

    def __init__(
        self,
        training: Training,
        messages: Messages,
        tokens: TokenCounter | None,
        after_step: Callable[[Session], None],
    ) -> None:
        self._training = training
        self._messages = messages
        self._tokens = tokens
        self._after_step = after_step
        self._steps_since_join = 0
        self._is_batch_counted = False
        self.has_stepped = False

    # -- optimizers ----------------------------------------------------------------------------------------

    def watch(self, optimizers: Sequence[Optimizer]) -> None:
        """Register a post-step hook on each optimizer that takes hooks, and remove those of earlier optimizers."""
        self.remove_hooks()
        hookable = [optimizer for optimizer in optimizers if reports_steps(optimizer)]
        self._hooks = [optimizer.register_step_post_hook(self.note_optimizer_step) for optimizer in hookable]

    def remove_hooks(self) -> None:
        for hook in self._hooks:
            hook.remove()

    def note_optimizer_step(self, optimizer: Optimizer, args: object, kwargs: object) -> None:
        """Note that the parameters have changed, unless the optimizer skipped its step. This is the post-step hook."""
        self._note_manual_step(optimizer)
        if not is_skipped(optimizer):
            self.has_stepped = True

    def note_attempted_step(self, optimizer: Optimizer) -> None:
        """Note that Lightning has asked an optimizer to step. If that takes no hooks, assume that it has stepped."""
        self._note_manual_step(optimizer)  # also if fp16 has skipped it
        if not reports_steps(optimizer):
            self.has_stepped = True  # can't tell whether it was skipped

    def _note_manual_step(self, optimizer: Optimizer) -> None:
        """In manual optimization, report an optimizer's step to the job's check for accumulated gradients."""
        job = get_job(self._training)
        if job is not None and job.manual is not None:
            job.manual.watch.note_step(optimizer)

    # -- batches -------------------------------------------------------------------------------------------

    def reset_steps(self) -> None:
        """Count the steps from zero again, because the node joins a run. The count decides when metrics are logged."""
        self._steps_since_join = 0

    def reset_batch(self) -> None:
        """Forget whether the current batch was counted, and whether an optimizer has stepped in it."""
        self.has_stepped = False
        self._is_batch_counted = False

    def begin_batch(self, node: Session, batch: object) -> None:
        """Report the size of a batch before it is trained on. It is None if the module fetches its batches itself."""
        self.has_stepped = False
        self._is_batch_counted = batch is not None
        if self._is_batch_counted:
            node.add_samples(*measure_batch(batch, self._tokens))

    def finish_batch(self, node: Session, trainer: "Trainer", module: "LightningModule", batch: object) -> None:
        """Report a step if an optimizer stepped in this batch. That may load merged parameters, or wait for nodes."""
        if not self._is_batch_counted and batch is not None:
            node.add_samples(*measure_batch(batch, self._tokens))
        has_merged = self._report_step(node, trainer, module) if self.has_stepped else False
        job = get_job(self._training)
        if job is None or not job.batches_left:
            self._training.finish_step(may_unfreeze=has_merged)

    def report_loss(self, trainer: "Trainer", outputs: object) -> None:
        """Pass the loss in the training step's ``outputs`` to the session, if it is one number and there is a run."""
        loss = outputs.get("loss") if isinstance(outputs, Mapping) else None
        if self._training.node is not None and isinstance(loss, Tensor) and loss.numel() == 1:
            # Lightning has divided it by the number of batches in a step.
            self._training.node.report_loss(loss * trainer.accumulate_grad_batches)

    def _report_step(self, node: Session, trainer: "Trainer", module: "LightningModule") -> bool:
        """Let the session count a step, stop the trainer if the node must leave, and log the metrics that are due.

        Returns:
            Whether merged parameters were written into the model.
        """
        self.has_stepped = False
        has_merged = self._training.step()
        if node.must_stop:  # the notice of a spot machine reaches only the first process
            internals.stop_after_batch(trainer)
        self._after_step(node)
        self._steps_since_join += 1

        if node.is_overtaken and not trainer.should_stop:  # the run has reached its last step long before this node
            trained, last = count_steps(trainer)
            trainer.should_stop = True
            if trainer.is_global_zero:
                self._messages.info(describe_overtaken(trained, last or trained))

        if has_merged:
            self._log_metrics(trainer, module, only=MERGE_METRICS)
        steps = self._steps_since_join if self._training.job is None else count_steps(trainer)[0]
        if steps % (get_settings(trainer).log_every_n_steps or _DEFAULT_LOG_INTERVAL) == 0:
            self._log_metrics(trainer, module)
        return has_merged

    def _log_metrics(self, trainer: "Trainer", module: "LightningModule", only: Collection[str] | None = None) -> None:
        """Log the session's metrics with ``module.log``: all of them, or those whose names are in ``only``."""
        if self._training.node is None or trainer.barebones:
            return
        for name, value in self._training.node.metrics().items():
            if only is None or name in only:
                module.log(
                    METRIC_PREFIX + name,
                    value,
                    prog_bar=False,  # with one metric of the script, the bar already fills 80 columns
                    logger=bool(trainer.loggers),
                    on_step=True,
                    on_epoch=False,
                    batch_size=1,
                    rank_zero_only=True,
                )
