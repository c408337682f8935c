"""Adds the run's metrics to a ``Trainer``'s logs and progress bar, and keeps them out of the lines that it prints."""

import logging
from collections.abc import Callable, MutableMapping
from dataclasses import dataclass
from typing import Any

from transformers import PrinterCallback, ProgressCallback, Trainer, TrainerState

from gradientmail_core import Session
from gradientmail_core.plugin import METRIC_PREFIX, PROGRESS_BAR_METRICS, Training, print_records_as_messages


class RunMetrics:
    """Shows the run's metrics, such as its round and its number of nodes, in a trainer's logs and progress bar.

    Attributes:
        awaits_summary: Whether the node has left, and the trainer is still to log its summary of the training. That
            log has no ``loss``, but gets the metrics too.
    """

    def __init__(self, training: Training) -> None:
        self.awaits_summary = False
        self._training = training
        self._latest: dict[str, float] = {}

    def reset(self) -> None:
        """Forget the metrics of the previous training."""
        self._latest = {}

    def keep_for_summary(self, node: Session) -> None:
        """Keep the last metrics of a node that has just left, for the summary that the trainer logs at its end."""
        self._latest = node.metrics()
        self.awaits_summary = True

    def on_log(self, logs: MutableMapping[str, Any], state: TrainerState) -> None:
        """Add the run's metrics to a training log or to the final summary, and to the log history.

        The logs of evaluations stay as they are.
        """
        if "loss" in logs or self.awaits_summary:
            metrics = {METRIC_PREFIX + name: value for name, value in self._refresh().items()}
            logs.update(metrics)
            if metrics and state.log_history:
                state.log_history[-1].update(metrics)

    def update_progress_bar(self, trainer: Trainer) -> None:
        """Show the run's main metrics at the end of the trainer's progress bar."""
        metrics = self._refresh()
        shown = {label: int(metrics[name]) for name, label in PROGRESS_BAR_METRICS.items() if name in metrics}
        for callback in trainer.callback_handler.callbacks:
            bar = getattr(callback, "training_bar", None)
            if bar is not None and shown:
                bar.set_postfix(shown, refresh=False)

    def _refresh(self) -> dict[str, float]:
        """Read and return the run's current metrics. After the node has left, return the last ones."""
        if self._training.node is not None:
            self._latest = self._training.node.metrics()
        return self._latest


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
