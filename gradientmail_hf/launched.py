"""Adds the callback to a ``Trainer`` under ``gradientmail run``, so that the script needs no change."""

from transformers import Trainer

from gradientmail_hf.callback import GradientMailCallback
from gradientmail_hf.internals import Method
from gradientmail_hf.trainer_patches import get_run, with_summary_loss


def has_callback(trainer: Trainer) -> bool:
    """Return whether the trainer already has a :class:`GradientMailCallback`."""
    return any(isinstance(callback, GradientMailCallback) for callback in trainer.callback_handler.callbacks)


def train(original_train: Method, trainer: Trainer, /, *args: object, **kwargs: object) -> object:
    """Give the trainer a :class:`GradientMailCallback` unless it has one, and call the original ``Trainer.train``.

    The launcher calls this in place of ``Trainer.train``. Only then is it certain that the script adds no such callback
    itself.
    """
    if not has_callback(trainer):
        GradientMailCallback().attach(trainer)
        # Attaching covers only later calls.
        original_train = with_summary_loss(get_run(trainer).abort_on_exception(original_train))
    for callback in list(trainer.callback_handler.callbacks):
        if isinstance(callback, GradientMailCallback):
            callback.attach(trainer)  # after add_callback, it would attach itself too late to adapt the accumulation
    return original_train(trainer, *args, **kwargs)
