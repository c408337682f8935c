"""Moves the trainer of a node that joins late forward to the run's current step.

Otherwise the node would train for ``max_steps`` more, and start with a learning rate that the other nodes have long
decayed. The trainer's ``global_step``, its schedule and its epoch are moved forward, never back, as if training had
resumed from a checkpoint of that step. So all nodes end at the same step.

The trainer also continues at the run's position within the epoch. Then epochs end at the same step on all nodes. An
``IterableDataset`` would have to be read up to that position, so it starts at its beginning instead.

``ReduceLROnPlateau`` isn't moved, because it depends on metrics that this node hasn't seen.
"""

import functools
import inspect
import itertools
import sys
import warnings
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path

from torch.optim.lr_scheduler import LRScheduler
from torch.utils.data import DataLoader, IterableDataset
from transformers import DefaultFlowCallback, Trainer, TrainerControl

from gradientmail_hf.data import batches_done_in_epoch, steps_per_epoch, unwrap_loader
from gradientmail_hf.internals import RUN_EPOCH, get_schedulers, set_loop_variables, skip_in_averages, start_averages_at


@dataclass(frozen=True, slots=True)
class EpochPosition:
    """Where a trainer continues in its data: an epoch, counted from 0, and the number of batches to skip in it."""

    epoch: int
    batches: int


@dataclass(frozen=True, slots=True)
class FastForward:
    """How far a trainer was moved forward without training.

    Attributes:
        steps: The number of skipped optimizer steps; 0 after a remote checkpoint.
        position: Where the trainer continues; None if its epochs have no length.
    """

    steps: int
    position: EpochPosition | None


def find_stepped_schedulers(trainer: Trainer) -> list[LRScheduler]:
    """Return the schedulers that the trainer steps after each optimizer step, so not those that need metrics."""
    return [scheduler for scheduler in get_schedulers(trainer) if not _takes_metrics(type(scheduler).step)]


@functools.cache
def _takes_metrics(step: Callable[..., object]) -> bool:
    return "metrics" in inspect.signature(step).parameters


def skip_schedules(trainer: Trainer, start: int, stop: int) -> None:
    """Step the trainer's learning rate schedulers from step ``start`` to step ``stop``, without training."""
    with warnings.catch_warnings(action="ignore"):  # PyTorch expects an optimizer step before each of these
        for scheduler, _ in itertools.product(find_stepped_schedulers(trainer), range(start, stop)):
            scheduler.step()


def fast_forward_trainer(trainer: Trainer, loader: object, step: int) -> FastForward:
    """Move the counters and the schedule of ``trainer``, which trains on ``loader``, forward to ``step``."""
    state = trainer.state
    accumulated = trainer.args.gradient_accumulation_steps
    previous_step = state.global_step
    state.global_step = step
    skip_schedules(trainer, previous_step, step)
    if (epoch_steps := steps_per_epoch(loader, accumulated)) is not None:
        state.epoch = step / epoch_steps
    return FastForward(step - previous_step, find_epoch_position(loader, step, accumulated))


def skip_to_end(trainer: Trainer, loader: object, control: TrainerControl) -> None:
    """Move ``trainer`` to ``max_steps``, and let it stop, evaluate and save as it does after its last step."""
    state = trainer.state
    fast_forward = fast_forward_trainer(trainer, loader, state.max_steps)
    skip_in_averages(trainer, fast_forward.steps)
    DefaultFlowCallback().on_step_end(trainer.args, state, control)


def resume_trainer(trainer: Trainer, loader: object, step: int) -> FastForward:
    """Set the trainer's epoch after a remote checkpoint of ``step`` was restored, and return where it continues.

    Its counters and its schedule are restored already. As when the Trainer resumes, an ``IterableDataset`` is read up
    to the position.
    """
    start_averages_at(trainer, step)
    accumulated = trainer.args.gradient_accumulation_steps
    epoch_steps = steps_per_epoch(loader, accumulated)
    trainer.state.epoch = step / epoch_steps if epoch_steps is not None else 0
    epoch = step // epoch_steps if epoch_steps is not None else 0
    return FastForward(0, EpochPosition(epoch, batches_done_in_epoch(loader, step, accumulated)))


def shift_epoch_arguments(
    arguments: Mapping[str, object], fast_forward: FastForward, output_dir: str | None
) -> dict[str, object]:
    """Return the arguments of the Trainer's ``_run_epoch``, changed so that training starts at a later position.

    The first epoch becomes that of ``fast_forward`` and skips its batches, and the later epochs follow it.
    """
    position = fast_forward.position
    epoch = arguments.get("epoch")
    first_epoch = arguments.get("epochs_trained")
    if position is None or not isinstance(epoch, int) or not isinstance(first_epoch, int):
        return dict(arguments)
    shifted = {**arguments, "epoch": epoch - first_epoch + position.epoch, "epochs_trained": position.epoch}
    if epoch == first_epoch:
        # The Trainer skips batches only if it has a checkpoint. If that doesn't exist, nothing is restored.
        checkpoint = arguments.get("resume_from_checkpoint") or str(Path(output_dir or ".", "no-checkpoint"))
        shifted |= {"resume_from_checkpoint": checkpoint, "steps_trained_in_current_epoch": position.batches}
    return shifted


def shift_old_loop(trainer: Trainer, fast_forward: FastForward | None) -> None:
    """Let the running loop of transformers before 5.3 start at the position in ``fast_forward``.

    It sets the loop's local variables. Does nothing for newer versions, or if the trainer wasn't moved (None).
    """
    if fast_forward is None or hasattr(trainer, RUN_EPOCH):
        return
    if trainer.state.global_step >= trainer.state.max_steps:
        set_loop_variables(trainer, epochs_trained=sys.maxsize)
    elif (position := fast_forward.position) is not None:
        batches = 0 if trainer.args.ignore_data_skip else position.batches
        set_loop_variables(trainer, epochs_trained=position.epoch, steps_trained_in_current_epoch=batches)


def find_epoch_position(loader: object, step: int, accumulated: int) -> EpochPosition | None:
    """Return where a trainer continues at optimizer step ``step``, with ``accumulated`` batches in each step.

    If batches can only be skipped by reading them, this is the start of an epoch. Returns None if the loader has no
    length.
    """
    epoch_steps = steps_per_epoch(loader, accumulated)
    if epoch_steps is None:
        return None
    torch_loader = unwrap_loader(loader)
    is_iterable = not isinstance(torch_loader, DataLoader) or isinstance(torch_loader.dataset, IterableDataset)
    has_indices = not is_iterable and getattr(torch_loader, "batch_sampler", None) is not None
    return EpochPosition(step // epoch_steps, batches_done_in_epoch(loader, step, accumulated) if has_indices else 0)
