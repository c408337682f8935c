"""Everything that the callback uses of a ``Trainer`` beyond its public interface.

The events of a ``Trainer`` contain the model, the optimizer and the loader, but neither the trainer nor the batch, and
there is no event for an exception. So the callback finds the trainer among the callers of its events, and wraps some
methods of this one object.
"""

import ctypes
import functools
import os
import re
import sys
from collections.abc import Callable
from dataclasses import dataclass
from datetime import datetime
from types import FrameType, FunctionType
from typing import Final, TypeAlias, cast

import transformers
from torch import Tensor, nn
from torch.optim.lr_scheduler import LRScheduler
from transformers import Trainer, TrainerCallback
from transformers.trainer_callback import DefaultFlowCallback
from transformers.utils import chat_template_utils

from gradientmail_core import ConfigurationError
from gradientmail_core.plugin import LAUNCHED, check_internals, warn_if_untested
from gradientmail_core.plugin.torch import is_a

Method: TypeAlias = Callable[..., object]

RUN_EPOCH: Final = "_run_epoch"
TRAINING_LOOP: Final = "_inner_training_loop"
BATCH_SIZE: Final = "_train_batch_size"
COMPLETIONS: Final = "_buffered_inputs"
"""The attribute in which TRL's trainers keep completions that they generate once for several batches."""
BATCH_COUNT: Final = "_step"
"""The count of batches by which those trainers decide when to generate, and which completions to use."""
GENERATOR_STEP: Final = "_last_loaded_step"
"""The ``global_step`` at which TRL has last copied the weights to vLLM."""
TRAINED_TOKENS: Final = "_total_train_tokens"
"""The attribute in which TRL's trainers add up the tokens that they log as ``num_tokens``."""
LIBRARY_SUMS: Final = ("current_flos", "_tr_loss", "_metrics", TRAINED_TOKENS, BATCH_COUNT, GENERATOR_STEP)
"""The attributes in which the trainers of transformers and TRL count their own steps."""
SAVE_CHECKPOINT: Final = "_save_checkpoint"
EVALUATE: Final = "_evaluate"
FINISH_STEP: Final = "_maybe_log_save_evaluate"
DETERMINE_BEST: Final = "_determine_best_metric"
WRITE_MODEL: Final = "_save"
PUSH_CHECKPOINT: Final = "_push_from_checkpoint"
STEPS_ON_REST: Final = tuple(map(int, re.findall(r"\d+", transformers.__version__))) >= (5, 27, 1)
"""Whether the ``Trainer`` makes a step for the batches that are left over when an epoch ends too soon."""
_AVERAGE_STARTS: Final = ("_globalstep_last_logged", "_initial_global_step")
"""The attributes with the steps from which the trainer averages its loss and its speed."""


def check_version(trainer: Trainer, *, splits_work: bool) -> None:
    """Raise :class:`ConfigurationError` if this version of transformers lacks something that the callback uses.

    Call it when the training begins. It also warns of an untested version of TRL.
    """
    check_internals(trainer, [SAVE_CHECKPOINT], "transformers", "4.46")
    if any(cls.__module__.startswith("trl.") for cls in type(trainer).__mro__):
        warn_if_untested("trl")
    if not splits_work:
        return
    version = tuple(map(int, transformers.__version__.split(".")[:2]))
    if version < (4, 56):
        raise ConfigurationError(
            f"split_work needs transformers 4.56 or newer, and this is {transformers.__version__}.",
            "Install a newer one that your other packages allow, such as 4.56.2, or pass split_work=False.",
        )
    loop_names = [RUN_EPOCH, "_tr_loss"] if version >= (5, 3) else ["get_batch_samples"]
    names = [*loop_names, EVALUATE, FINISH_STEP, DETERMINE_BEST, "_load_rng_state", "_globalstep_last_logged"]
    check_internals(trainer, names, "transformers", "4.56")


@dataclass(frozen=True, slots=True)
class Caller:
    """A trainer that is calling the callback, and the checkpoint directory it resumes from (None if there is none)."""

    trainer: Trainer
    checkpoint: str | None


def find_caller(callback: TrainerCallback) -> Caller | None:
    """Return the innermost trainer on the call stack that has ``callback`` among its callbacks; None without one."""
    frame: FrameType | None = sys._getframe(1)
    while frame is not None:
        variables = frame.f_locals
        trainer = variables.get("self")
        if isinstance(trainer, Trainer) and any(other is callback for other in _callbacks_of(trainer)):
            checkpoint = variables.get("resume_from_checkpoint")
            return Caller(trainer, checkpoint if isinstance(checkpoint, str) else None)
        frame = frame.f_back
    return None


def _callbacks_of(trainer: Trainer) -> list[TrainerCallback]:
    """Return the trainer's callbacks; an empty list while its constructor hasn't set them yet."""
    handler = getattr(trainer, "callback_handler", None)  # missing at the start of Trainer.__init__
    return handler.callbacks if handler is not None else []


def find_end(trainer: Trainer) -> str:
    """Return the name of the first method that the trainer calls after its loop, and that may change the model."""
    return "_finalize_training" if hasattr(trainer, "_finalize_training") else "_load_best_model"


def get_schedulers(trainer: Trainer) -> list[LRScheduler]:
    """Return the trainer's learning rate schedulers, including those of a layer-wise optimizer.

    Accelerate's wrapper for DeepSpeed is removed, because its ``step()`` does nothing.
    """
    scheduler = trainer.lr_scheduler
    optimizer = getattr(trainer.optimizer, "optimizer", trainer.optimizer)
    # The schedulers of a layer-wise optimizer are known only to the gradient hooks that step them.
    layer_schedulers = [
        hook.__closure__[hook.__code__.co_freevars.index("scheduler_dict")].cell_contents[parameter]
        for parameter in getattr(optimizer, "optimizer_dict", None) or ()
        for hook in (getattr(parameter, "_post_accumulate_grad_hooks", None) or {}).values()
        if isinstance(hook, FunctionType) and "scheduler_dict" in hook.__code__.co_freevars and hook.__closure__
    ]
    if is_a(scheduler, "DeepSpeedSchedulerWrapper"):
        scheduler = vars(scheduler)["scheduler"]
    return list(filter(None, [*layer_schedulers, scheduler]))


def set_loop_variables(trainer: Trainer, **values: object) -> None:
    """Set local variables of the trainer's running loop, as a debugger does. Only needed before transformers 5.3."""
    frame = _find_loop(trainer, *values)
    frame.f_locals.update(values)
    if sys.version_info < (3, 13):  # f_locals is a copy there
        ctypes.pythonapi.PyFrame_LocalsToFast(ctypes.py_object(frame), ctypes.c_int(0))


def _find_loop(trainer: Trainer, *names: str) -> FrameType:
    """Return the innermost stack frame of a method of ``trainer`` that has local variables with all these ``names``.

    Raises:
        ConfigurationError: There is no such frame.
    """
    frame: FrameType | None = sys._getframe(1)
    while frame is not None:
        variables = frame.f_locals
        if variables.get("self") is trainer and all(name in variables for name in names):
            return frame
        frame = frame.f_back
    raise ConfigurationError(
        f"This trainer's loop differs from that of transformers {transformers.__version__}, so it can't follow a run.",
        "Install transformers 5.3 or newer.",
    )


def insert_callback(trainer: Trainer, callback: TrainerCallback) -> None:
    """Move ``callback`` right behind the one that decides when the trainer logs, evaluates and saves.

    There it steps the session before any of that happens, and all loggers see the metrics that it adds. Raises
    :class:`ConfigurationError` if the trainer has another callback of this class.
    """
    callbacks = trainer.callback_handler.callbacks
    if any(isinstance(other, type(callback)) and other is not callback for other in callbacks):
        raise ConfigurationError(
            f"The trainer has two {type(callback).__name__}s.", "A trainer takes part in one run: remove one of them."
        )
    if any(other is callback for other in callbacks):
        callbacks.remove(callback)
    flow_indices = [index for index, other in enumerate(callbacks) if isinstance(other, DefaultFlowCallback)]
    callbacks.insert(flow_indices[0] + 1 if flow_indices else 0, callback)


def wrap_method(trainer: object, name: str, wrap: Callable[[Method], Method]) -> None:
    """Replace the trainer's method ``name`` by ``wrap(method)``, on this object only. Does nothing if it has none."""
    original = getattr(trainer, name, None)
    if original is not None:
        setattr(trainer, name, functools.wraps(original)(wrap(original)))


def set_template_clock(clock: type[datetime] | None) -> None:
    """Let chat templates take their date from ``clock``, or with None from the system. The launcher's clock stays."""
    if LAUNCHED not in os.environ:
        vars(chat_template_utils)["datetime"] = clock or datetime


def start_averages_at(trainer: Trainer, step: int) -> None:
    """Let the trainer compute its average loss and speed from ``step`` on."""
    vars(trainer).update(dict.fromkeys(_AVERAGE_STARTS, step))


def skip_in_averages(trainer: Trainer, steps: int) -> None:
    """Leave a number of skipped ``steps`` out of the trainer's average loss and speed."""
    vars(trainer).update({name: getattr(trainer, name, 0) + steps for name in _AVERAGE_STARTS})


def restart_token_speed(trainer: Trainer) -> None:
    """Leave the tokens that were seen so far out of the trainer's speed."""
    vars(trainer)["_initial_num_input_tokens_seen"] = trainer.state.num_input_tokens_seen


def get_loss_sum(trainer: Trainer) -> Tensor:
    """Return the tensor to which the trainer adds its losses until it logs."""
    if hasattr(trainer, RUN_EPOCH):
        return trainer._tr_loss
    return cast(Tensor, _find_loop(trainer, "tr_loss").f_locals["tr_loss"])


def load_random_state(trainer: Trainer, checkpoint: str) -> None:
    """Set the random generators as they were in the directory ``checkpoint``."""
    trainer._load_rng_state(checkpoint)


def save_without_pushing(trainer: Trainer) -> None:
    """Save the model as ``push_to_hub`` does before it uploads. All processes must call this."""
    trainer.save_model(_internal_call=True)


def find_ignored_keys(trainer: Trainer) -> list[str] | None:
    """Return the ``ignore_keys_for_eval`` of the running ``train`` call, read from the call stack; None without any."""
    frame: FrameType | None = sys._getframe(1)
    while frame is not None:
        if "ignore_keys_for_eval" in frame.f_code.co_varnames and frame.f_locals.get("self") is trainer:
            return cast("list[str] | None", frame.f_locals["ignore_keys_for_eval"])
        frame = frame.f_back
    return None


def evaluate_and_schedule(trainer: Trainer, ignored_keys: list[str] | None, *, is_start: bool) -> dict[str, float]:
    """Evaluate as the training loop does, and return the metrics.

    This also steps a scheduler that depends on metrics, unless ``is_start`` says that training hasn't begun yet.
    """
    return trainer._evaluate(None, ignored_keys, skip_scheduler=is_start)


def get_learning_rate(trainer: Trainer) -> float:
    """Return the learning rate that the trainer would log for a step that it made now."""
    return trainer._get_learning_rate()


def log_evaluate_and_save(
    trainer: Trainer, ignored_keys: list[str] | None, started_at: float, learning_rate: float | None = None
) -> None:
    """Log, evaluate and save as far as ``trainer.control`` asks for it, after a step of another node.

    Args:
        started_at: When the training began, by ``time.time``.
        learning_rate: The rate of that step; by default, the current one.
    """
    loss = get_loss_sum(trainer)
    epoch = int(trainer.state.epoch or 0)
    finish_step = getattr(trainer, FINISH_STEP)
    finish_step(loss, None, trainer.model_wrapped, None, epoch, ignored_keys, started_at, learning_rate=learning_rate)


def save_weights(trainer: Trainer, checkpoint: str) -> None:
    """Write the model into the directory ``checkpoint``, so that the trainer can load it as the best one.

    The directory must be that of the trainer's current step. All processes must call this.
    """
    if trainer.is_deepspeed_enabled or trainer.is_fsdp_enabled:  # these load it from files of their own
        type(trainer)._save_checkpoint(trainer, trainer.model_wrapped, None)
    else:
        trainer.save_model(checkpoint, _internal_call=True)
        state_file = os.path.join(checkpoint, "trainer_state.json")
        if trainer.args.should_save and not os.path.exists(state_file):
            trainer.state.save_to_json(state_file)
    trainer.accelerator.wait_for_everyone()


def find_module(trainer: Trainer) -> nn.Module:
    """Return the trainer's model, without the wrapper of ``torch.compile``."""
    return cast(nn.Module, getattr(trainer.model, "_orig_mod", trainer.model))
