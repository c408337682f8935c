"""Moves the trainer of a node that joins late forward to the run's current step.

Otherwise the node would train for ``max_steps`` more, and start with a learning rate that the other nodes have long
decayed. The trainer's ``global_step``, its position in the epochs, the step counter of its loggers, and the schedules
that Lightning steps are moved forward, never back. So all nodes finish at the same step.

A schedule with a fixed number of steps (``OneCycleLR``) always keeps enough of them for the rest of the training.
"""

import math
import warnings
from typing import TYPE_CHECKING, NamedTuple, cast

from torch.optim.lr_scheduler import ReduceLROnPlateau

if TYPE_CHECKING:
    from lightning.pytorch import Trainer
    from lightning.pytorch.loops.progress import _ProcessedTracker
    from lightning.pytorch.utilities.types import LRSchedulerConfig


class FastForward(NamedTuple):
    """How far a trainer was moved forward.

    ``batches`` is how many batches of its epoch are skipped, too. Lightning sets its count back when the epoch begins,
    so pass it to :func:`skip_batches` when the next batch starts.
    """

    steps: int
    batches: int


def fast_forward_trainer(trainer: "Trainer", step: int) -> FastForward:
    """Move ``trainer`` forward to the run's step ``step``, before training starts or between two steps.

    In manual optimization, each optimizer is assumed to step once in every step of the run. The schedules aren't moved
    then, because the module steps them.
    """
    is_automatic = trainer.lightning_module.automatic_optimization
    optimizer_steps = 1 if is_automatic else max(1, len(trainer.optimizers))
    current = trainer.global_step // optimizer_steps
    skipped = step - current
    if skipped <= 0:
        return FastForward(0, 0)
    _skip_steps(trainer, skipped * optimizer_steps, is_automatic)
    trained = _batches_trained_in_epoch(trainer)
    steps_per_epoch, accumulated = _steps_per_epoch(trainer), trainer.accumulate_grad_batches
    epochs, position = divmod(trained // accumulated + skipped, steps_per_epoch) if steps_per_epoch else (0, 0)
    _skip_epochs(trainer, epochs)
    if is_automatic:
        for config in trainer.lr_scheduler_configs:
            _skip_schedule(trainer, config, current, step, epochs, position)
    return FastForward(skipped, position * accumulated - trained if steps_per_epoch else 0)


def skip_batches(trainer: "Trainer", batches: int) -> None:
    """Count ``batches`` of the epoch as trained, so that it ends earlier. Call it when its first batch starts."""
    loop = trainer.fit_loop
    for counters in (loop.epoch_loop.batch_progress.total, loop.epoch_loop.batch_progress.current):
        for name, count in vars(counters).items():
            setattr(counters, name, count + batches)
    if loop._data_fetcher is not None:
        loop._data_fetcher.fetched += batches


def count_steps(trainer: "Trainer") -> tuple[int, int | None]:
    """The steps of the run that ``trainer`` has made, and those it will have made at the end; None if that is open."""
    optimizer_steps = 1 if trainer.lightning_module.automatic_optimization else max(1, len(trainer.optimizers))
    position = _batches_trained_in_epoch(trainer) // trainer.accumulate_grad_batches
    trained, remaining = trainer.global_step // optimizer_steps, _remaining_steps(trainer, position, optimizer_steps)
    return trained, trained + remaining if remaining else None


def fast_forward_epochs(trainer: "Trainer", epoch: int) -> None:
    """Move ``trainer`` forward to ``epoch``, if it is behind."""
    epochs = epoch - trainer.current_epoch
    if epochs <= 0:
        return
    _skip_epochs(trainer, epochs)
    for config in trainer.lr_scheduler_configs if trainer.lightning_module.automatic_optimization else ():
        if config.interval == "epoch":
            _skip_schedule(trainer, config, 0, 0, epochs)


def _skip_steps(trainer: "Trainer", steps: int, is_automatic: bool) -> None:
    loop = trainer.fit_loop.epoch_loop
    if is_automatic:
        progress = loop.automatic_optimization.optim_progress.optimizer.step
    else:
        progress = loop.manual_optimization.optim_step_progress
    progress.total.ready += steps
    progress.total.completed += steps
    loop._batches_that_stepped += steps  # the step that loggers write


def _skip_epochs(trainer: "Trainer", epochs: int) -> None:
    progress = trainer.fit_loop.epoch_progress
    for counters in (progress.total, progress.current):
        for name, count in vars(counters).items():
            setattr(counters, name, count + epochs)


def _batches_trained_in_epoch(trainer: "Trainer") -> int:
    """The batches that Lightning counts in this epoch, or in the one that begins next."""
    epochs = cast("_ProcessedTracker", trainer.fit_loop.epoch_progress.current)
    batches = cast("_ProcessedTracker", trainer.fit_loop.epoch_loop.batch_progress.current)
    trained = batches.processed if epochs.started > epochs.processed else 0
    return trained if trained < trainer.num_training_batches else 0


def _skip_schedule(
    trainer: "Trainer", config: "LRSchedulerConfig", current: int, step: int, epochs: int, position: int = 0
) -> None:
    """Move a schedule forward from step ``current`` to ``step``, or by ``epochs``.

    ``position`` is how many steps of the next epoch are skipped.
    """
    scheduler = config.scheduler
    if isinstance(scheduler, ReduceLROnPlateau):
        return
    if config.interval == "step":
        count = step // config.frequency - current // config.frequency
    else:
        count = epochs // config.frequency
    total_steps = getattr(scheduler, "total_steps", None)
    if isinstance(total_steps, int):
        count = min(count, total_steps - scheduler.last_epoch - _remaining_steps(trainer, position))
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # PyTorch expects an optimizer step before each of these
        for _ in range(count):
            scheduler.step()


def _steps_per_epoch(trainer: "Trainer") -> int | None:
    batches = trainer.num_training_batches
    return None if batches == math.inf else math.ceil(batches / trainer.accumulate_grad_batches)


def _remaining_steps(trainer: "Trainer", position: int, optimizer_steps: int = 1) -> int:
    """The steps until ``max_steps`` or ``max_epochs``; 0 if neither limits the training.

    In each of them the trainer counts ``optimizer_steps``, also towards ``max_steps``. ``position`` is how many steps
    of the current epoch are over.
    """
    steps_per_epoch, epochs = _steps_per_epoch(trainer), trainer.max_epochs
    until_max_steps = math.inf
    if trainer.max_steps != -1:
        until_max_steps = math.ceil((trainer.max_steps - trainer.global_step) / optimizer_steps)
    until_max_epochs = math.inf
    if steps_per_epoch and epochs and epochs > 0:
        until_max_epochs = (epochs - trainer.current_epoch) * steps_per_epoch - position
    steps = min(until_max_steps, until_max_epochs)
    return 0 if steps == math.inf else max(0, int(steps))
