"""Everything that the plugin uses of MLX and mlx-lm beyond their public interfaces."""

from collections.abc import Callable, Iterator
from types import FunctionType
from typing import Final

import mlx.core as mx
from mlx.optimizers import MultiOptimizer, Optimizer
from mlx_lm.tuner import trainer as stock

from gradientmail_core import ConfigurationError
from gradientmail_core.plugin import check_internals, warn_if_untested

VERSIONS: Final = "0.32"

Report = Callable[[int, float, float], None]
"""Prints the iteration, the loss and the seconds of a validation."""


class Schedules:
    """The schedules of an optimizer before its job. MLX computes them from the optimizer's step."""

    def __init__(self, optimizer: Optimizer) -> None:
        parts = optimizer.optimizers if isinstance(optimizer, MultiOptimizer) else [optimizer]
        for part in parts:
            check_internals(part, ["_schedulers"], "mlx", VERSIONS)
        self._first_steps = [(part, int(part.step.item())) for part in parts if part._schedulers]
        self._parts = parts

    def count_updates(self) -> int:
        """Return a number that rises with each update of the model."""
        return sum(int(part.step.item()) for part in self._parts)

    def move_to(self, position: int) -> None:
        """Let the next step use the values that follow ``position`` steps of the job."""
        for optimizer, first_step in self._first_steps:
            optimizer.state["step"] = mx.array(first_step + position, mx.uint64)


def sample_rates(optimizer: Optimizer, steps: int) -> list[float]:
    """Return the learning rates in the middle of a job, because a warm-up begins at zero."""
    parts = optimizer.optimizers if isinstance(optimizer, MultiOptimizer) else [optimizer]
    schedules = [(part, part._schedulers.get("learning_rate")) for part in parts]
    return [float(one(mx.array(steps // 2)) if one else part.state.get("learning_rate", 0)) for part, one in schedules]


def sample_rows(data: object, count: int = 16) -> list[object]:
    """Return some rows of a list, also of the one inside mlx-lm's datasets. Runs none of the script's code."""
    while type(data).__module__.startswith("mlx_lm."):
        data = getattr(data, "_data", None)
    return data[:: len(data) // count + 1] if isinstance(data, list) else []


def find_train() -> FunctionType:
    """Return mlx-lm's ``train``. Raises :class:`ConfigurationError` unless it counts its iterations with ``range``."""
    train = getattr(stock.train, "without_launcher", stock.train)
    if not isinstance(train, FunctionType) or "range" not in train.__code__.co_names:
        raise ConfigurationError(
            "split_work doesn't know how this version of mlx-lm counts its iterations.",
            f"Install mlx-lm {VERSIONS}, or leave split_work out.",
        )
    warn_if_untested("mlx-lm")
    return train


def copy_train(
    count: Callable[[], Iterator[int]],
    get_iteration: Callable[[], int],
    evaluate: Callable[..., float],
    wrap_report: Callable[[Report], Report],
) -> Callable[..., object]:
    """Return a ``train`` that reports, validates and saves by another ``count``, with a progress bar that can jump.

    It validates with ``evaluate``, and prints the result through ``wrap_report``.
    """

    def make_progress_bar(*args: object, **kwargs: object) -> object:
        bar = vars(stock)["TrainUI"](*args, **kwargs)
        advance, shown = bar.advance, 0

        def catch_up() -> None:
            nonlocal shown
            for _ in range(shown, get_iteration()):
                advance()
            shown = max(shown, get_iteration())

        bar.advance, bar.report_val = catch_up, wrap_report(bar.report_val)
        return bar

    train = find_train()
    names = {**train.__globals__, "range": lambda *_: count(), "TrainUI": make_progress_bar, "evaluate": evaluate}
    return FunctionType(train.__code__, names, train.__name__, train.__defaults__, train.__closure__)
