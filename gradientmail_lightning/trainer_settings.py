"""Typed access to the attributes of Lightning's ``Trainer`` that its class doesn't declare.

They are public, but Lightning's connectors set them, so a type checker doesn't know them.
"""

from typing import TYPE_CHECKING, Any, Protocol, cast

from gradientmail_core.plugin.torch import is_a

if TYPE_CHECKING:
    from lightning.pytorch import Trainer


class TrainerSettings(Protocol):
    """The attributes of a ``Trainer`` that the plugin reads, and that Lightning's type annotations lack."""

    callbacks: list[Any]
    fast_dev_run: int | bool
    limit_val_batches: int | float
    log_every_n_steps: int | None
    overfit_batches: int | float
    profiler: Any
    reload_dataloaders_every_n_epochs: int


def get_settings(trainer: "Trainer") -> TrainerSettings:
    """Return the trainer itself, with a type that has the attributes which Lightning doesn't declare."""
    return cast(TrainerSettings, trainer)


def get_callbacks(trainer: "Trainer") -> list[Any]:
    """Return the trainer's list of callbacks. It isn't a copy."""
    return get_settings(trainer).callbacks


def has_callback(trainer: "Trainer", class_name: str) -> bool:
    """Return whether the trainer has a callback whose class, or one of its bases, has this name."""
    return any(is_a(callback, class_name) for callback in get_callbacks(trainer))
