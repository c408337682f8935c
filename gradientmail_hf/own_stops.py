"""Tells a callback's time limit, which ends only this machine, from early stopping, which ends the shared job.

Both may stop the trainer right after an evaluation. A stop counts as early stopping if the callback has read a metric.
"""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any, ClassVar

from transformers import Trainer, TrainerControl, TrainerState

from gradientmail_core.plugin.torch import WatchedMetrics, describe_stop, replacing
from gradientmail_hf.script_hooks import RESULT_HOOKS, find_deciders


class _WatchedState(TrainerState):
    """A ``TrainerState`` that counts how often its log history or its best metric, step or checkpoint is read."""

    reads: ClassVar[int] = 0  # an attribute of the state would be saved with it

    def __getattribute__(self, name: str) -> Any:
        if name == "log_history" or name.startswith("best_"):
            _WatchedState.reads += 1
        return super().__getattribute__(name)


@contextmanager
def _watching_state(state: TrainerState) -> Iterator[Callable[[], bool]]:
    """Watch the trainer's ``state``, and yield a function that tells whether its metrics were read in this context.

    A subclass of ``TrainerState`` isn't watched.
    """
    cls = type(state)
    reads_before = _WatchedState.reads
    state.__class__ = _WatchedState if cls is TrainerState else cls
    try:
        yield lambda: _WatchedState.reads > reads_before
    finally:
        state.__class__ = cls


@contextmanager
def deferring_own_stops(trainer: Trainer, tell: Callable[[str], None]) -> Iterator[None]:
    """Within this context, hide a stop by a script's callback that has read no metric, such as a time limit.

    Only a stop by a metric shows in ``trainer.control``, and so ends the job for all machines. A hidden stop is set
    when the context ends, and so ends only this machine. ``tell`` gets a message about each stop.
    """
    deferred_stoppers: list[object] = []
    metric_readers: list[object] = []

    def call(
        owner: object,
        original_hook: Callable[..., Any],
        args: object,
        state: TrainerState,
        control: TrainerControl,
        **more: Any,
    ) -> TrainerControl:
        """Call a hook of ``owner``, note whether it reads a metric, and take back its stop if it never has."""
        name = "metrics" if "metrics" in more else "logs"
        metrics = more.get(name) or {}
        watched = WatchedMetrics(metrics)
        was_stopping = control.should_training_stop
        if name in more:
            more[name] = watched
        with _watching_state(state) as has_read_state:
            control = original_hook(args, state, control, **more) or control
        if watched.is_read or has_read_state():  # it may read in on_log, and decide in on_evaluate
            metric_readers.append(owner)
        metrics.clear()  # later callbacks must see what the hook has changed in its copy
        metrics.update(watched)

        if control.should_training_stop and not was_stopping:
            tell(describe_stop(owner, is_by_metric=owner in metric_readers))
            if owner not in metric_readers:
                control.should_training_stop = False
                deferred_stoppers.append(owner)
        return control

    with ExitStack() as stack:
        for callback in find_deciders(trainer):
            hooks = {hook: partial(call, callback, getattr(callback, hook)) for hook in RESULT_HOOKS}
            stack.enter_context(replacing(callback, **hooks))
        yield
    if deferred_stoppers:
        trainer.control.should_training_stop = True
