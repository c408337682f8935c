"""Gives a ``Trainer`` the callback under ``gradientmail run``."""

from transformers import Trainer

from gradientmail_hf.callback import GradientMailCallback
from gradientmail_hf.internals import Method


def has_callback(trainer: Trainer) -> bool:
    """Return whether the trainer takes part in a run already."""
    return any(isinstance(callback, GradientMailCallback) for callback in trainer.callback_handler.callbacks)


def train(stock: Method, trainer: Trainer, /, *args: object, **kwargs: object) -> object:
    """Stands for ``Trainer.train``. Only now it is certain that the script adds no callback of its own."""
    if not has_callback(trainer):
        callback = GradientMailCallback()
        callback.attach(trainer)
        stock = callback._abort_on_exception(stock)  # attaching covers only later calls
    for one in list(trainer.callback_handler.callbacks):
        if isinstance(one, GradientMailCallback):
            one.attach(trainer)  # after add_callback, it would do that too late to adapt the accumulation
    return stock(trainer, *args, **kwargs)
