"""Everything that the plugin uses of MLX and mlx-lm beyond their public interfaces."""

import inspect
from collections.abc import Callable, Iterator
from functools import partial
from types import FunctionType
from typing import Final

import mlx.core as mx
from mlx.optimizers import MultiOptimizer, Optimizer
from mlx_lm.tuner import trainer as mlx_trainer

from gradientmail_core import ConfigurationError
from gradientmail_core.plugin import (
    MLX,
    TrainerProfile,
    check_internals,
    describe_optimizer,
    list_rate_steps,
    warn_if_untested,
)

VERSIONS: Final = "0.32"
_UNREDIRECTED: Final = "without_callback"
"""The attribute of a redirected ``train`` that has mlx-lm's own code."""

Report = Callable[[int, float, float], None]
"""Prints the iteration, the loss and the seconds of a validation."""
TrainingReport = Callable[[int, float, float, int], None]
"""Prints the iteration, the training loss, the tokens per second and the tokens so far."""


class Schedules:
    """Moves the schedules of an MLX optimizer, such as its learning rate, to a step of the job.

    MLX computes them from the optimizer's step counter, so that is set. Create this before the training changes it.
    """

    def __init__(self, optimizer: Optimizer) -> None:
        parts = optimizer.optimizers if isinstance(optimizer, MultiOptimizer) else [optimizer]
        for part in parts:
            check_internals(part, ["_schedulers"], "mlx", VERSIONS)
        self._first_steps = [(part, int(part.step.item())) for part in parts if part._schedulers]
        self._parts = parts

    def count_updates(self) -> int:
        """Return the sum of the optimizers' step counters, which rises with each update of the model."""
        return sum(int(part.step.item()) for part in self._parts)

    def move_to(self, position: int) -> None:
        """Set the step counters, so that the next update has the schedules' values after ``position`` steps."""
        for optimizer, first_step in self._first_steps:
            optimizer.state["step"] = mx.array(first_step + position, mx.uint64)


def sample_rates(optimizer: Optimizer, steps: int) -> list[float]:
    """Return each optimizer's learning rate in the middle of a job of ``steps`` steps. A warm-up begins at zero."""
    parts = optimizer.optimizers if isinstance(optimizer, MultiOptimizer) else [optimizer]
    rates = []
    for part in parts:
        schedule = part._schedulers.get("learning_rate")
        rates.append(float(schedule(mx.array(steps // 2)) if schedule else part.state.get("learning_rate", 0)))
    return rates


def profile_optimizer(optimizer: Optimizer, steps: int) -> TrainerProfile:
    """Return the optimizer's settings and learning rates, for a comparison with another framework's trainer.

    ``steps`` is the length of the job. Of several optimizers, only the first one is described.
    """
    first = optimizer.optimizers[0] if isinstance(optimizer, MultiOptimizer) else optimizer
    schedule = first._schedulers.get("learning_rate") or (lambda _: first.state.get("learning_rate", 0.0))
    rates = tuple(float(schedule(mx.array(step, mx.uint64))) for step in list_rate_steps(steps))
    settings = describe_optimizer(type(first).__name__, vars(first), clipping=None)  # mlx-lm never clips
    return TrainerProfile(MLX, settings, steps, rates)


def sample_rows(data: object, count: int = 16) -> list[object]:
    """Return up to ``count`` evenly spaced rows of a list, also of the one inside mlx-lm's datasets.

    For other data the result is empty, so that none of the script's code runs.
    """
    while type(data).__module__.startswith("mlx_lm."):
        data = getattr(data, "_data", None)
    return data[:: len(data) // count + 1] if isinstance(data, list) else []


def find_train() -> FunctionType:
    """Return mlx-lm's own ``train``, without the launcher's wrapper and the callback's redirection.

    Raises :class:`ConfigurationError` unless it counts its iterations with ``range``.
    """
    train = getattr(mlx_trainer.train, "without_launcher", mlx_trainer.train)
    train = getattr(train, _UNREDIRECTED, train)
    if not isinstance(train, FunctionType) or "range" not in train.__code__.co_names:
        raise ConfigurationError(
            "split_work doesn't know how this version of mlx-lm counts its iterations.",
            f"Install mlx-lm {VERSIONS}, or pass split_work=False.",
        )
    warn_if_untested("mlx-lm")
    return train


def redirect_train(receiver: Callable[..., object]) -> None:
    """From now on, let mlx-lm's ``train`` call ``receiver`` with a copy of its former self and with its arguments.

    Scripts import ``train`` by name before they create a callback, so the function itself has to change.

    Raises:
        ConfigurationError: Another library has replaced ``train`` with something else than a plain function.
    """
    train = inspect.unwrap(mlx_trainer.train, stop=lambda function: hasattr(function, _UNREDIRECTED))
    if hasattr(train, _UNREDIRECTED):
        return
    if not isinstance(train, FunctionType) or train.__closure__:
        raise ConfigurationError(
            "mlx-lm's train was replaced, so GradientMailCallback can't follow its calls.",
            "Call gradientmail_mlx.train(model, optimizer, data, args=args, mailbox=...) instead.",
        )
    original = FunctionType(train.__code__, train.__globals__, train.__name__, train.__defaults__)
    original.__kwdefaults__ = train.__kwdefaults__
    vars(train).update({_UNREDIRECTED: original, "__wrapped__": original})  # inspect.signature follows the latter
    train.__defaults__ = None
    train.__kwdefaults__ = {"gradientmail_receiver": partial(receiver, original)}
    train.__code__ = _call_receiver.__code__


def _call_receiver(*args: object, gradientmail_receiver: Callable[..., object], **kwargs: object) -> object:
    """Pass all arguments on to ``gradientmail_receiver``. This code replaces that of mlx-lm's ``train``."""
    # This code runs with mlx-lm's globals, so it can reach ours only through a default argument.
    return gradientmail_receiver(*args, **kwargs)


def copy_train(
    count: Callable[[], Iterator[int]],
    get_iteration: Callable[[], int],
    evaluate: Callable[..., float],
    wrap_report: Callable[[Report], Report],
    wrap_training_report: Callable[[TrainingReport], TrainingReport],
) -> Callable[..., object]:
    """Return a copy of mlx-lm's ``train`` whose iteration numbers can jump, with a progress bar that follows them.

    Args:
        count: Returns the iteration numbers, in place of the loop's ``range``.
        get_iteration: Returns the current one.
        evaluate: Replaces mlx-lm's ``evaluate``.
        wrap_report: Wraps the function that prints the result of a validation.
        wrap_training_report: Wraps the function that prints a line about the training.
    """

    def make_progress_bar(*args: object, **kwargs: object) -> object:
        bar = vars(mlx_trainer)["TrainUI"](*args, **kwargs)
        advance = bar.advance
        shown = 0

        def catch_up() -> None:
            nonlocal shown
            for _ in range(shown, get_iteration()):
                advance()
            shown = max(shown, get_iteration())

        bar.advance = catch_up
        bar.report_val = wrap_report(bar.report_val)
        bar.report_train = wrap_training_report(bar.report_train)
        return bar

    train = find_train()
    names = {**train.__globals__, "range": lambda *_: count(), "TrainUI": make_progress_bar, "evaluate": evaluate}
    return FunctionType(train.__code__, names, train.__name__, train.__defaults__, train.__closure__)
