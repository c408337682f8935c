"""Gives a Lightning trainer's loggers the log of its whole job."""

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import cached_property, partial
from typing import TYPE_CHECKING, Any, Final

from gradientmail_core.plugin import METRIC_PREFIX, REDUCTIONS, Entry, SharedLog, is_storable
from gradientmail_core.plugin.torch import find_tracker_run, replacing
from gradientmail_lightning import internals

if TYPE_CHECKING:
    from lightning.pytorch import Trainer

_LABEL: Final = re.compile(r"Lightning (?P<logger>\S+) .* (?P<step>-?[0-9]{1,18})", re.DOTALL)
"""An entry's label has the logger, the name of the first metric, and the step that the logger gets."""


class TrainerLog(SharedLog):
    """Holds back what a Lightning trainer gives its loggers, and gives them the job's entries instead.

    That includes validations, and what callbacks log directly. ``callback_metrics`` and the progress bar keep this
    node's own values.

    Args:
        resumed_at: The step of the trainer's checkpoint, or 0.
    """

    def __init__(self, trainer: "Trainer", resumed_at: int) -> None:
        super().__init__(resumed_at)
        self._trainer = trainer
        self._is_replaying = False
        self._loggers: dict[str, Any] = {}
        """The loggers, by names that are the same on all machines. Only the first process logs."""
        for logger in trainer.loggers if trainer.is_global_zero else ():
            twins = sum(type(other) is type(logger) for other in self._loggers.values())
            self._loggers[f"{type(logger).__name__}-{twins}"] = logger

    @contextmanager
    def attached(self) -> Iterator[None]:
        """Within this context, the metrics for the trainer's loggers pass through the job's log."""
        with ExitStack() as stack:
            for name, logger in self._loggers.items():
                log_metrics = _Redirection(partial(self._pass_log, name), logger.log_metrics)
                stack.enter_context(replacing(logger, log_metrics=log_metrics))
            yield

    def _pass_log(self, name: str, metrics: Mapping[str, Any], step: int | None) -> bool:
        """Add metrics for the logger ``name`` to the job's log. Return whether the logger has to get them now."""
        values = {key: value.item() if getattr(value, "shape", None) == () else value for key, value in metrics.items()}
        if self._is_replaying or not isinstance(step, int) or not is_storable(values):  # such as images
            return True
        position = self._trainer.global_step // internals.count_optimizers(self._trainer)
        first_name = next((key for key in values if not key.startswith(METRIC_PREFIX)), "")
        reductions = {key: f"all {kind}" for key, kind in internals.list_epoch_reductions(self._trainer)}
        totals = {key: reductions[key] for key in values if reductions.get(key) in REDUCTIONS}
        self.add(position, f"Lightning {name} {first_name}", values, totals, detail=f" {step}")
        return self.is_direct(position)

    @cached_property
    def _trackers(self) -> dict[str, str]:
        """The names of the loggers that write to a known run of a tracker, by its digest."""
        trackers = {}
        for name, logger in self._loggers.items():
            with suppress(AttributeError, NotImplementedError):  # a logger needn't have an experiment
                if (run := find_tracker_run(logger, [logger.experiment])) is not None:
                    trackers[run] = name
        return trackers

    def list_trackers(self) -> list[str]:
        """Return the digests of the tracker runs that the trainer's loggers write to."""
        return list(self._trackers)

    def write(self, tracker: str, entries: Sequence[Entry]) -> None:
        """Give the logger of this tracker run its entries."""
        self._replay(self._trackers[tracker], entries)

    def show(self, entries: Sequence[Entry]) -> None:
        """Give all other loggers their entries."""
        for name in self._loggers:
            if name not in self._trackers.values():
                self._replay(name, entries)

    def _replay(self, name: str, entries: Sequence[Entry]) -> None:
        """Give the logger ``name`` those of the entries that were logged for it, and let it save them."""
        logger = self._loggers[name]
        labels = [(_LABEL.fullmatch(entry.label), entry) for entry in entries]
        own = [(int(label["step"]), entry) for label, entry in labels if label and label["logger"] == name]
        with replacing(self, _is_replaying=True):
            for step, entry in own:
                logger.log_metrics(metrics=dict(entry.values), step=step)
        if own:
            logger.save()


class _Redirection:
    """Stands in for a logger's ``log_metrics``, and calls the ``original`` only if ``pass_log`` returns True."""

    def __init__(
        self, pass_log: Callable[[Mapping[str, Any], int | None], bool], original: Callable[..., None]
    ) -> None:
        self._pass_log = pass_log
        self._original = original

    def __call__(self, metrics: Mapping[str, Any], step: int | None = None, *args: object, **kwargs: object) -> None:
        if args or kwargs or self._pass_log(metrics, step):  # an entry has no room for a logger's further arguments
            self._original(metrics, step, *args, **kwargs)

    def __reduce__(self) -> tuple[object, ...]:
        """Let a copy of the logger, as in a pickled module, log directly. The job's log can't be copied."""
        return partial, (self._original,)
