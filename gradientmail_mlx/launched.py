"""Replaces mlx-lm's ``train`` under ``gradientmail run``."""

from collections.abc import Callable
from typing import Any

from gradientmail_mlx import training
from gradientmail_mlx.callback import expects_callback


def train(stock: Callable[..., None], /, *args: Any, **kwargs: Any) -> None:
    """Stands for mlx-lm's ``train``. A script with our callback takes part in the run through that."""
    (stock if expects_callback([*args, *kwargs.values()]) else training.train)(*args, **kwargs)
