"""Keeps PyTorch's learning rate schedulers at the position of a shared job.

The *position* counts the steps of all nodes together. So between two steps of one node, it may jump or stand still.
"""

import copy
import math
import warnings
from collections.abc import Callable, Container, Iterable, Sequence
from fractions import Fraction
from typing import Any

from torch import GradScaler, Tensor
from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau

from gradientmail_core.adapters.instances import find_instances
from gradientmail_core.adapters.torch.deepspeed import EngineSchedule, Untyped, find_engines


def list_schedule_lengths(schedulers: Iterable[Any]) -> list[int]:
    """Return the step counts, such as ``T_max`` or the warm-up, that PyTorch's and Hugging Face's schedulers have."""
    names = ("T_max", "T_0", "total_steps", "total_iters", "step_size", "num_training_steps", "num_warmup_steps")
    lengths: list[int] = []
    for scheduler in schedulers:
        # Hugging Face keeps the settings in the keywords of a partial function.
        keywords = [getattr(rule, "keywords", {}) for rule in getattr(scheduler, "lr_lambdas", ())[:1]]
        for settings in [vars(scheduler), *keywords]:
            lengths += [settings[name] for name in names if type(settings.get(name)) is int]
        lengths += list_schedule_lengths(getattr(scheduler, "_schedulers", ()))
    return lengths


class SavedSchedule:
    """A backup of a scheduler's state and of its optimizer's settings, with which later steps can be undone."""

    def __init__(self, scheduler: LRScheduler) -> None:
        self._scheduler = scheduler
        self._state = copy.copy(scheduler.state_dict())
        self._groups = [
            (group, {name: _clone_if_tensor(value) for name, value in group.items() if name != "params"})
            for group in getattr(getattr(scheduler, "optimizer", None), "param_groups", ())
        ]

    def restore(self) -> None:
        """Put the scheduler and its optimizer's settings, such as the learning rate, back to the saved state."""
        self._scheduler.load_state_dict(copy.copy(self._state))
        for group, settings in self._groups:
            for name, value in settings.items():
                if isinstance(group[name], Tensor):  # compiled steps refer to it
                    group[name].copy_(value)
                else:
                    group[name] = value


def _clone_if_tensor(value: object) -> object:
    return value.clone() if isinstance(value, Tensor) else value


class TrainerSchedules:
    """Moves a trainer's schedulers to the job's position, which counts the steps of all nodes together.

    The trainer itself steps them once after each step of this node. This class adds the steps of the other nodes.

    Args:
        find: Returns the trainer's current schedulers.
        skip: ``skip(start, stop)`` steps the schedulers as the trainer would between two positions.
        position: The position that the schedulers have reached.
    """

    def __init__(self, find: Callable[[], list[LRScheduler]], skip: Callable[[int, int], None], position: int) -> None:
        self._find = find
        self._skip = skip
        self._position = position
        self._saved: tuple[int, list[SavedSchedule]] = position, []

    def move_to(self, position: int) -> None:
        """Step the schedulers forward to ``position``. For an earlier position, undo only their last step."""
        if position < self._position:
            position, schedules = self._saved
            for saved in schedules:
                saved.restore()
        elif position > self._position:
            with warnings.catch_warnings(action="ignore"):  # PyTorch expects an optimizer step before each of these
                self._skip(self._position, position - 1)
                self._save(position - 1)
                self._skip(position - 1, position)
        self._position = position

    def begin_step(self, position: int) -> None:
        """Move the schedulers to ``position - 1`` and back them up, before the step that ends at ``position``.

        The trainer's own scheduler step then takes them to ``position``.
        """
        self.move_to(position - 1)
        self._save(self._position)
        self._position += 1

    def _save(self, position: int) -> None:
        """Back up the schedulers, which are at ``position``, so that their next step can be undone."""
        self._saved = position, [SavedSchedule(scheduler) for scheduler in self._find()]


class ScriptSchedules:
    """Moves the schedulers that a script steps itself to the job's position, which counts the steps of all nodes.

    It measures how often the script steps each scheduler in a step of this node, and steps it as often for the steps of
    the other nodes. A scheduler that the script steps between epochs needs nothing, because every node runs through all
    epochs. ``ReduceLROnPlateau`` is ignored. Call :meth:`begin_step` and :meth:`finish_step` around each step.

    Args:
        scalers: The trainer's gradient scalers, which show the steps that have overflowed. With None, the heap is
            searched for them.
        stepped: The schedulers that are assumed to move once in each step, until the node's first step shows how they
            move.
    """

    def __init__(
        self,
        schedulers: Sequence[LRScheduler],
        scalers: Sequence[GradScaler] | None = None,
        stepped: Sequence[object] = (),
    ) -> None:
        self._schedulers = [
            scheduler
            for scheduler in schedulers
            if hasattr(scheduler, "last_epoch") and not isinstance(scheduler, ReduceLROnPlateau)
        ]
        self._saved: list[tuple[int, SavedSchedule]] = []  # each scheduler's count and state before the last step
        self._assumed = [scheduler for scheduler in self._schedulers if scheduler in stepped]
        self._before_assuming: dict[int, SavedSchedule] = {}
        self._moves = [0] * len(self._schedulers)
        self._moves_per_step = [Fraction(0)] * len(self._schedulers)
        self._steps = 0
        self._usual_steps = 0
        self._usual_steps_at_last_move = 0
        if scalers is None and self._schedulers:
            scalers = find_instances(GradScaler)
        self._scalers = scalers or []
        self._scales: list[Tensor | float] = []

    def move_to(self, position: int) -> None:
        """Step each scheduler to where it would be after ``position`` steps, at the pace measured so far.

        A scheduler goes back by one training step at most.
        """
        if position == self._steps:  # this node has made all steps itself
            return
        for scheduler, pace, (_, saved) in zip(self._schedulers, self._moves_per_step, self._saved, strict=False):
            if not pace:
                continue
            if scheduler.last_epoch > math.ceil(pace * position):
                saved.restore()
            with warnings.catch_warnings(action="ignore"):  # PyTorch expects an optimizer step before each of these
                for _ in range(math.floor(pace * position) - scheduler.last_epoch):
                    scheduler.step()

    def begin_step(self, position: int) -> None:
        """Move the schedulers to ``position - 1`` and back them up, before the step that ends at ``position``."""
        self.move_to(position - 1)
        while self._assumed:
            self._assume_stepped(self._assumed.pop(), position - 1)
        self._saved = [(scheduler.last_epoch, SavedSchedule(scheduler)) for scheduler in self._schedulers]
        self._scales = list(map(_copy_scale, self._scalers))

    def finish_step(self, *, is_usual: bool = True) -> None:
        """After a training step, update the measured number of moves per step of each scheduler.

        A scheduler that was moved ahead on an assumption, and didn't move in this step, is put back.

        Args:
            is_usual: False for a step in which the script may do more, such as an epoch's last. It isn't measured.
        """
        self._steps += 1
        if is_usual:
            self._usual_steps += 1
        for index, (scheduler, (before, _)) in enumerate(zip(self._schedulers, self._saved, strict=True)):
            before_assuming = self._before_assuming.pop(id(scheduler), None)
            if before_assuming is not None and scheduler.last_epoch <= before:
                before_assuming.restore()
            if is_usual and scheduler.last_epoch > before:
                self._moves[index] += scheduler.last_epoch - before
                self._moves_per_step[index] = Fraction(self._moves[index], self._usual_steps)
                self._usual_steps_at_last_move = self._usual_steps

        # After an overflow, Accelerate and DeepSpeed leave the schedule's step out. So such a step isn't measured.
        if self._usual_steps > self._usual_steps_at_last_move and self._has_overflowed():
            self._usual_steps = self._usual_steps_at_last_move

    def _assume_stepped(self, scheduler: LRScheduler, position: int) -> None:
        """Step a scheduler to ``position``, on the assumption that it moves once in each training step.

        A backup is kept in case that is wrong. Nothing happens if ``position`` is at or beyond the schedule's end.
        """
        if scheduler.last_epoch < position < getattr(scheduler, "total_steps", math.inf):  # OneCycleLR would raise
            self._before_assuming[id(scheduler)] = SavedSchedule(scheduler)
            with warnings.catch_warnings(action="ignore"):  # PyTorch expects an optimizer step before each of these
                for _ in range(position - scheduler.last_epoch):
                    scheduler.step()

    def _has_overflowed(self) -> bool:
        """Return whether fp16 gradients have overflowed in this step: a loss scale has fallen, or DeepSpeed says so."""
        if any(_copy_scale(scaler) < before for scaler, before in zip(self._scalers, self._scales, strict=True)):
            return True
        return any(getattr(getattr(scheduler, "optimizer", None), "overflow", False) for scheduler in self._schedulers)


def _copy_scale(scaler: GradScaler) -> Tensor | float:
    """Return a copy of a gradient scaler's loss scale. It stays on its device, so nothing waits for that device."""
    scale = getattr(scaler, "_scale", None)
    return scale.clone() if isinstance(scale, Tensor) else scaler.get_scale()


def find_schedulers(optimizers: Container[object] | None = None) -> list[LRScheduler]:
    """Search the heap for the learning rate schedulers of ``optimizers``, or for all if that is None.

    DeepSpeed's own schedules are included. Schedulers that another one steps, as in a ``SequentialLR``, are left out.
    """
    schedulers: list[Untyped] = [
        scheduler for scheduler in find_instances(LRScheduler) if hasattr(scheduler, "last_epoch")
    ]
    engine_schedules = [engine.lr_scheduler for engine in find_engines()]
    schedulers += [
        EngineSchedule(schedule) for schedule in engine_schedules if hasattr(schedule, "last_batch_iteration")
    ]
    inner_ids = {id(inner) for scheduler in schedulers for inner in getattr(scheduler, "_schedulers", ())}
    if optimizers is not None:
        schedulers = [scheduler for scheduler in schedulers if getattr(scheduler, "optimizer", None) in optimizers]
    return [scheduler for scheduler in schedulers if id(scheduler) not in inner_ids]
