"""Finds the hooks that a Lightning script defines itself, and lets them see each step of a job once."""

import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache
from typing import TYPE_CHECKING, Any, Final

from gradientmail_core.plugin import StepHooks, find_conditions, overrides
from gradientmail_core.plugin.torch import MissedSteps, find_switches, is_a
from gradientmail_lightning import internals
from gradientmail_lightning.trainer_settings import get_callbacks

if TYPE_CHECKING:
    from lightning.pytorch import Trainer

RESULT_HOOKS: Final = ("on_validation_epoch_end", "on_validation_end")
"""The hooks that run when a validation's metrics are known."""
VALIDATING_HOOKS: Final = (
    *("on_validation_start", "on_validation_epoch_start"),
    *("on_validation_batch_start", "on_validation_batch_end"),
)
"""The hooks that run before or during a validation's batches."""
START = "on_train_batch_start"
ZERO_GRAD = "on_before_zero_grad"
END = "on_train_batch_end"
_HOOKS: Final = (*RESULT_HOOKS, *VALIDATING_HOOKS, START, ZERO_GRAD, END, "on_train_epoch_start", "on_train_epoch_end")
_INSIDE_STEP: Final = (
    *("training_step", "on_before_backward", "backward", "on_after_backward"),
    *("on_before_optimizer_step", "configure_gradient_clipping", "optimizer_step"),
)
_KNOWN_CALLBACKS: Final = (
    *("callback", "device_stats_monitor", "early_stopping", "lr_monitor", "model_checkpoint", "progress"),
    *("throughput_monitor", "timer"),
)
_KNOWN: Final = tuple(
    f"{package}.{module}."
    for package in ("lightning.pytorch", "pytorch_lightning")
    for module in ("core", *(f"callbacks.{name}" for name in _KNOWN_CALLBACKS))
)
"""The prefixes of Lightning's own hooks that leave the weights alone, and don't mind if a result comes late."""


def find_own(trainer: "Trainer", *hooks: str) -> list[Any]:
    """Return the callbacks, and the module, that implement one of these ``hooks`` with code that we don't know.

    Known are only Lightning's defaults and simple callbacks, such as ``ModelCheckpoint``, and GradientMail's own.
    """
    return [owner for owner in _list_owners(trainer) if any(overrides(owner, hook, _KNOWN) for hook in hooks)]


def find_script_hooks(trainer: "Trainer") -> list[str]:
    """Return the class names of the callbacks, and of the module, that may need every validation on every node.

    They have a training or validation hook with code that we don't know, or save a checkpoint for each score.
    """
    owners = [*find_own(trainer, *_HOOKS), *filter(saves_each_score, _list_owners(trainer))]
    return [type(owner).__name__ for owner in owners]


def find_step_owners(trainer: "Trainer") -> list[Any]:
    """Return the module and the callbacks with code of the script that runs only in this node's own steps."""
    return find_own(trainer, *_INSIDE_STEP)


def saves_each_score(callback: Any) -> bool:
    """Return whether a callback is a ``ModelCheckpoint`` that needs a score for every file, not only the best.

    That is so with ``save_top_k=-1`` and a monitored metric, or without one if the file name contains a metric.
    """
    if not is_a(callback, "ModelCheckpoint"):
        return False
    if callback.monitor in (None, "step", "epoch"):
        return bool(set(re.findall(r"\{([^:}]+)", callback.filename or "")) - {"step", "epoch"})
    return bool(callback.save_top_k == -1)


@contextmanager
def watching_state(module: object, changed: set[str]) -> Iterator[None]:
    """Add to ``changed`` the module's public attributes that get another object in this context.

    Lists and dictionaries also count if their length changes. Each is added as ``ClassName.attribute``.
    """

    def read() -> dict[str, tuple[object, int]]:
        public = ((name, value) for name, value in vars(module).items() if name[0] != "_" and name != "training")
        return {name: (value, len(value) if isinstance(value, list | dict) else 0) for name, value in public}

    before = read()
    yield
    for name, (value, length) in read().items():
        if name == "forward":  # with DDP and FSDP, Lightning itself sets it in each step
            continue
        if name not in before or value is not before[name][0] or length != before[name][1]:
            changed.add(f"{type(module).__name__}.{name}")


def _list_owners(trainer: "Trainer") -> list[Any]:
    """Return all objects that have hooks: the trainer's callbacks except for the plugin's own, and the module."""
    return [owner for owner in (*get_callbacks(trainer), trainer.lightning_module) if not is_a(owner, "SessionHooks")]


class ScriptHooks(StepHooks):
    """Lets a script's hooks see each step of a job once, although other nodes train many of the steps.

    A node that joins late also repeats the switches that it has missed. These are hooks that only set something at a
    certain step or epoch. :class:`TrainerJob` creates this object before it moves the trainer to the job's position.

    Attributes:
        missed: Tracks the conditions on ``global_step`` inside the training step that held in other nodes' steps.
        shown: The ``global_step`` that the current training step sees. It is earlier than the real one if the script
            waits for a step that another node has trained.
    """

    def __init__(self, trainer: "Trainer", tell: Callable[[str], None], keep_alone: Callable[[str], None]) -> None:
        super().__init__(cache(tell), keep_alone)
        self._trainer = trainer
        self._increment = internals.count_optimizers(trainer)
        step = trainer.global_step
        self._resumed_epoch = trainer.current_epoch
        self._first_missed = {START: step, ZERO_GRAD: step, END: step + self._increment}
        conditions = [
            condition for hook in _INSIDE_STEP for call in self._bind(hook) for condition in find_conditions(*call)
        ]
        self.missed = MissedSteps(conditions, self.report_missed, step, self._increment)
        self.shown = step
        self._batch_state: object = None
        self._changes_batches = False

    def prepare(self, hook: str, *arguments: object, is_followed: bool) -> None:
        """Prepare the script's hooks of this name, just before Lightning calls them with these ``arguments``.

        The first time, this repeats the switches of the steps before the node joined. Hooks that have seen this step or
        batch already are muted.

        Args:
            is_followed: Whether another node has trained the step. A hook that fails because this node made no forward
                pass then only gives a warning.
        """
        trainer = self._trainer
        self.release()
        if hook in self._first_missed and not (hook == END and internals.is_accumulating(trainer)):
            self._throw_switches(hook, arguments)
        if is_followed:
            self.tolerate(find_own(trainer, hook), hook)
        if hook == START:
            self._batch_state = internals.describe_batch(arguments[0])
        # Each trained batch needs a hook that prepares it.
        if hook != START or not self._changes_batches:
            count = trainer.global_step if hook == ZERO_GRAD else trainer.fit_loop.total_batch_idx
            self.show_once(_list_owners(trainer), hook, count)

    def show_missed(self, batch: object = None) -> None:
        """Until the next hook, set ``global_step`` to ``shown``, the value that the training step should see.

        Args:
            batch: The batch after the hooks ``on_train_batch_start``, to note whether they have changed it.
        """
        self.release()
        self._changes_batches |= batch is not None and internals.describe_batch(batch) != self._batch_state
        self._show(self.shown)

    def throw_epoch_switches(self) -> None:
        """Call the script's ``on_train_epoch_start`` for each skipped epoch in which that only sets a value.

        A node that joins late calls this before its first epoch.
        """
        trainer = self._trainer
        now = trainer.current_epoch
        if now <= self._resumed_epoch:
            return
        for method, *first_arguments in self._bind("on_train_epoch_start"):
            if internals.is_swa_hook(method):
                continue
            conditions = find_conditions(method, *first_arguments, counter="current_epoch")
            for epoch in find_switches(conditions, range(self._resumed_epoch, now), self.report_missed):
                with internals.showing_step(trainer, trainer.global_step // self._increment, epoch):
                    method(*first_arguments)

    def _throw_switches(self, hook: str, arguments: tuple[object, ...]) -> None:
        """Call the script's ``hook`` for each step before the node's first one in which that only sets a value."""
        missed = range(self._first_missed.pop(hook), self._trainer.global_step, self._increment)
        if not missed:
            return
        for method, *first_arguments in self._bind(hook):
            for step in find_switches(find_conditions(method, *first_arguments), missed, self.report_missed):
                self._show(step)
                method(*first_arguments, *arguments)
                self.release()

    def _show(self, step: int) -> None:
        """Set ``global_step`` back to ``step`` until :meth:`release`. A later step changes nothing."""
        shift = min(step - self._trainer.global_step, 0) // self._increment
        internals.add_steps(self._trainer, shift)
        self._replaced.callback(internals.add_steps, self._trainer, -shift)

    def _bind(self, hook: str) -> list[tuple[Any, ...]]:
        """Return the script's own methods for a ``hook``, each in a tuple with its first arguments.

        These are the trainer and the module for a callback's method, and none for the module's.
        """
        trainer = self._trainer
        module = trainer.lightning_module
        return [
            (getattr(owner, hook),) if owner is module else (getattr(owner, hook), trainer, module)
            for owner in find_own(trainer, hook)
        ]
