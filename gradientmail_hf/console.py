"""Keeps the run's metrics out of what a ``Trainer`` prints. Loggers and the log's history get all."""

import logging
from collections.abc import Callable, MutableMapping
from dataclasses import dataclass

from transformers import PrinterCallback, ProgressCallback, Trainer

from gradientmail_core.plugin import METRIC_PREFIX, print_records_as_messages

# The plugin's messages go through this child of the logger of transformers.
print_records_as_messages(logging.getLogger("transformers.gradientmail"))


@dataclass(frozen=True)
class ShortOutput:
    """Wraps a method that prints logs, and hides the run's metrics from it during the call."""

    original: Callable[..., object]

    def __call__(self, *args: object, **kwargs: object) -> object:
        # Printers may change the logs for later callbacks, so they mustn't get a copy.
        logs = next((argument for argument in (*args, *kwargs.values()) if isinstance(argument, MutableMapping)), {})
        hidden = {name: logs.pop(name) for name in list(logs) if str(name).startswith(METRIC_PREFIX)}
        try:
            return self.original(*args, **kwargs)
        finally:
            logs.update(hidden)


def shorten_output(trainer: Trainer) -> None:
    """Hide the run's metrics from the trainer's console output. Calling it again has no effect."""
    callbacks = trainer.callback_handler.callbacks
    printers = [
        (callback, "on_log") for callback in callbacks if isinstance(callback, PrinterCallback | ProgressCallback)
    ]
    for owner, name in (*printers, (trainer, "log_metrics")):
        if not isinstance(original := getattr(owner, name), ShortOutput):
            setattr(owner, name, ShortOutput(original))
