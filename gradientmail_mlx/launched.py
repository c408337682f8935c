"""Replaces mlx-lm's ``train`` under ``gradientmail run``."""

from collections.abc import Callable
from typing import Any

from gradientmail_mlx import training
from gradientmail_mlx.callback import NodeCallback


def train(stock: Callable[..., None], /, *args: Any, **kwargs: Any) -> None:
    """Stands for mlx-lm's ``train``. A call with our callback takes part in the run already."""
    has_callback = any(isinstance(argument, NodeCallback) for argument in (*args, *kwargs.values()))
    (stock if has_callback else training.train)(*args, **kwargs)
