"""Finds the script's own callbacks of a ``Trainer``, and lets all callbacks see each step of a shared job once.

A hook is *unknown* if it doesn't come from a library that we have checked. It may then need the model, or every step.
"""

from collections.abc import Callable, Mapping
from functools import cache, partial
from typing import Final

from transformers import EarlyStoppingCallback, Trainer, TrainerCallback, TrainerControl
from transformers.trainer_callback import ExportableState

from gradientmail_core.plugin import Stateful, StepHooks, TrainerOptions, find_conditions, overrides
from gradientmail_core.plugin.torch import MissedSteps, find_last_periodic_steps, find_switches, replacing
from gradientmail_hf.internals import EVALUATE, FINISH_STEP

RESULT_HOOKS: Final = ("on_log", "on_evaluate")
_STEP_HOOKS: Final = ("on_step_begin", "on_optimizer_step", "on_step_end")
_HOOKS: Final = (*RESULT_HOOKS, *_STEP_HOOKS, "on_epoch_begin", "on_epoch_end", "on_prediction_step", "on_save")
_KNOWN_PREFIXES: Final = (
    *("transformers.", "sentence_transformers."),
    *("trl.trainer.callbacks.SyncRefModelCallback.", "trl.trainer.callbacks.RichProgressCallback."),
)
"""Hooks whose full names begin like this read only metrics, and don't mind if these come late."""
_TRAINER_PREFIXES: Final = (*_KNOWN_PREFIXES, "trl.")
_PERIODIC_CALLBACKS: Final = ("syncrefmodel", "lisa", "dynamiclayeractivation")
"""TRL's reference model and LISA's layers depend on the last periods. These callbacks write no trained weights."""


def find_script_hooks(trainer: Trainer) -> list[str]:
    """Return the class names of the script's own callbacks, and of its trainer if that evaluates in its own way."""
    owners: list[object] = [*_find_script_callbacks(trainer, *_HOOKS)]
    methods = ("evaluate", "evaluation_loop", "log", EVALUATE, FINISH_STEP)
    if any(overrides(trainer, name, _TRAINER_PREFIXES) for name in methods):
        owners.append(trainer)
    if (evaluator := getattr(trainer, "evaluator", None)) is not None:  # that of sentence-transformers writes files
        owners.append(evaluator)
    return [type(owner).__name__ for owner in owners]


def find_obstacle(trainer: Trainer) -> str:
    """Return why only one machine can train with the trainer's callbacks, and what to change; else an empty text."""
    if any("relora" in type(callback).__name__.lower() for callback in _list_other_callbacks(trainer)):
        return "ReLoRA would fold another adapter into each machine's frozen weights. To share the job, use plain LoRA."
    return ""


def find_start_hooks(trainer: Trainer) -> list[TrainerCallback]:
    """Return the script's own callbacks that implement ``on_train_begin``."""
    return _find_script_callbacks(trainer, "on_train_begin")


def has_end_hooks(trainer: Trainer) -> bool:
    """Return whether one of the script's own callbacks implements ``on_train_end``."""
    return bool(_find_script_callbacks(trainer, "on_train_end"))


def evaluates_in_epoch_hook(trainer: Trainer) -> bool:
    """Return whether the trainer has a callback of sentence-transformers' ``fit``, which evaluates after each epoch."""
    return any(map(_is_from_fit, _find_script_callbacks(trainer, "on_epoch_end")))


def find_listeners(trainer: Trainer) -> list[TrainerCallback]:
    """Return the callbacks that can take an evaluation's metrics without the evaluated model.

    These are all callbacks except the script's own with ``on_log`` or ``on_evaluate``. Early stopping is always
    included.
    """
    excluded = [callback for callback in find_deciders(trainer) if not isinstance(callback, EarlyStoppingCallback)]
    return [callback for callback in trainer.callback_handler.callbacks if callback not in excluded]


def find_loggers(trainer: Trainer) -> list[TrainerCallback]:
    """Return the callbacks that only pass logs on, and so don't mind if these come late.

    A callback of the script that has ``on_log`` and another hook of the training may relate the two, so it isn't one.
    """
    other_hooks = [hook for hook in _HOOKS if hook != "on_log"]
    return [
        callback
        for callback in _list_other_callbacks(trainer)
        if not (is_script_logger(callback) and any(overrides(callback, hook, _KNOWN_PREFIXES) for hook in other_hooks))
    ]


def is_script_logger(callback: TrainerCallback) -> bool:
    """Return whether the callback's ``on_log`` comes from outside the libraries that we know."""
    return overrides(callback, "on_log", _KNOWN_PREFIXES)


def find_step_owners(trainer: Trainer) -> list[object]:
    """Return the trainer and the callbacks with code of the script that runs only in this node's own steps."""
    has_own_step = any(overrides(trainer, name, _TRAINER_PREFIXES) for name in ("compute_loss", "training_step"))
    callbacks = _find_script_callbacks(trainer, "on_substep_end", "on_pre_optimizer_step")
    return [trainer, *callbacks] if has_own_step else [*callbacks]


def list_stateful(trainer: Trainer, *, replays_results: bool) -> dict[str, Stateful]:
    """Return functions that read and write the state of each of the script's ``ExportableState`` callbacks, by name.

    Callbacks that are brought up to date by the job's evaluation results are left out: early stopping always, and with
    ``replays_results`` all that get these results.
    """
    replayed = find_deciders(trainer) if replays_results else []
    stateful: dict[str, Stateful] = {}
    for callback in _find_script_callbacks(trainer, "state"):
        if isinstance(callback, EarlyStoppingCallback):
            continue
        if isinstance(callback, ExportableState) and callback not in replayed:
            name = type(callback).__name__
            name = f"{name} {len(stateful)}" if name in stateful else name
            stateful[name] = Stateful(partial(_read_state, callback), partial(_write_state, callback))
    return stateful


def _read_state(callback: ExportableState) -> object:
    """Return the attributes that the callback exports for a checkpoint."""
    return callback.state().get("attributes", {})


def _write_state(callback: ExportableState, attributes: Mapping[str, object]) -> None:
    """Set the callback's attributes to exported values."""
    for name, value in attributes.items():
        setattr(callback, name, value)


def find_deciders(trainer: Trainer) -> list[TrainerCallback]:
    """Return the script's own callbacks that get the results of evaluations."""
    return _find_script_callbacks(trainer, *RESULT_HOOKS)


def _find_script_callbacks(trainer: Trainer, *hooks: str) -> list[TrainerCallback]:
    """Return the callbacks that implement one of these ``hooks`` with code from outside the libraries that we know."""
    callbacks = []
    for callback in _list_other_callbacks(trainer):
        known_prefixes = ("transformers.",) if _is_from_fit(callback) else _KNOWN_PREFIXES
        if any(overrides(callback, hook, known_prefixes) for hook in hooks):
            callbacks.append(callback)
    return callbacks


def _is_from_fit(callback: TrainerCallback) -> bool:
    """Return whether the callback belongs to sentence-transformers' ``fit``.

    Such callbacks evaluate and save the model, and call the script, so they count as the script's own.
    """
    return type(callback).__module__.endswith(".fit_mixin")


def _list_other_callbacks(trainer: Trainer) -> list[TrainerCallback]:
    """Return all of the trainer's callbacks except GradientMail's."""
    return [callback for callback in trainer.callback_handler.callbacks if not isinstance(callback, TrainerOptions)]


class ScriptHooks(StepHooks):
    """Lets a trainer's callbacks see each step of a shared job once, whichever node has trained it.

    ``TrainerJob`` creates it before the trainer is moved to the job's step.

    Attributes:
        missed: Tracks the steps that code inside the training step tests for, and that other nodes have trained.
        shown_step: The ``global_step`` that the next training step sees.
    """

    def __init__(self, trainer: Trainer, tell: Callable[[str], None], keep_alone: Callable[[str], None]) -> None:
        super().__init__(cache(tell), keep_alone)
        self._trainer = trainer
        self._seen_step = trainer.state.global_step
        conditions = find_conditions(trainer.training_step)
        for callback in _find_script_callbacks(trainer, "on_pre_optimizer_step"):
            conditions += find_conditions(callback.on_pre_optimizer_step, trainer.args, trainer.state)
        self.missed = MissedSteps(conditions, self.report_missed, self._seen_step)
        self.shown_step = self._seen_step

    def prepare(self, hook: str, *, is_followed: bool) -> None:
        """Adjust the other callbacks right before they get the event ``hook``, until :meth:`release`.

        A step hook that has already seen this step is muted.

        Args:
            hook: The name of the event.
            is_followed: Whether another node has trained the step. Then a hook of the script that fails for lack of a
                forward pass causes only a warning.
        """
        self.release()
        if is_followed:
            self.tolerate(_find_script_callbacks(self._trainer, hook), hook)
        if hook in _STEP_HOOKS:
            self.show_once(_list_other_callbacks(self._trainer), hook, self._trainer.state.global_step)

    def show_missed(self) -> None:
        """Until the next hook, set ``global_step`` to a missed step that the training step waits for, if any."""
        self._replaced.enter_context(replacing(self._trainer.state, global_step=self.shown_step))

    def throw_switches(self, parts: Mapping[str, object]) -> None:
        """After a late join, call the step hooks for those missed steps at which they only change a setting.

        An example is ``if state.global_step == 100: model.use_aux_loss = True``. Callbacks that are known to act
        periodically, such as TRL's update of the reference model, are called for their last periods.

        Args:
            parts: The keyword arguments for the hooks: model, optimizer and so on.
        """
        trainer = self._trainer
        state = trainer.state
        if state.global_step <= self._seen_step:
            return

        calls = []
        for callback in _list_other_callbacks(trainer):
            is_periodic = any(name in type(callback).__name__.lower() for name in _PERIODIC_CALLBACKS)
            # on_step_end sees a counter that is one further than in the same step's other hooks.
            for hook, shift in zip(_STEP_HOOKS, (0, 0, 1), strict=True):
                if is_periodic or overrides(callback, hook, _KNOWN_PREFIXES):
                    method = getattr(callback, hook)
                    conditions = find_conditions(method, trainer.args, state)
                    missed = range(self._seen_step + shift, state.global_step + shift)
                    if is_periodic:
                        steps = find_last_periodic_steps(conditions, missed)
                    else:
                        steps = find_switches(conditions, missed, self.report_missed)
                    # The first item orders the calls: on_step_end comes before the next step's hooks.
                    calls += [(step - shift / 2, step, method) for step in steps]
        self._seen_step = state.global_step

        for _, step, method in sorted(calls, key=lambda call: call[0]):
            with replacing(state, global_step=step):
                method(trainer.args, state, TrainerControl(), **parts)
