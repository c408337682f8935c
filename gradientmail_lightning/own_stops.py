"""Keeps a stop by a time limit from ending the whole job, although it comes after a validation or an epoch."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from typing import TYPE_CHECKING, Any, Final

from gradientmail_core.plugin.torch import describe_stop, is_a, replacing
from gradientmail_lightning import internals
from gradientmail_lightning.script_hooks import RESULT_HOOKS, VALIDATING_HOOKS, find_own
from gradientmail_lightning.trainer_settings import get_callbacks, get_settings

if TYPE_CHECKING:
    from lightning.pytorch import Trainer

_HOOKS: Final = (*RESULT_HOOKS, *VALIDATING_HOOKS, "on_train_epoch_end")


class OwnStops:
    """Tells stops that end only this machine's training, such as a time limit, from those that end the job.

    A stop ends the job if the hook that sets ``trainer.should_stop`` has read a metric.

    Args:
        tell: Shows what a stop means for the job.
    """

    def __init__(self, trainer: "Trainer", tell: Callable[[str], None]) -> None:
        self._trainer = trainer
        self._tell = tell
        self._is_leaving = False
        self._metric_readers: set[int] = set()

    @contextmanager
    def deferring(self) -> Iterator[None]:
        """Within this context, only a hook's stop by a metric shows in ``trainer.should_stop``.

        Any other stop is delayed until the context ends.
        """
        trainer = self._trainer
        profiler = get_settings(trainer).profiler
        original_profile = profiler.profile
        timers = [callback for callback in get_callbacks(trainer) if is_a(callback, "Timer")]
        owners = {_name_action(owner, hook): owner for hook in _HOOKS for owner in (*find_own(trainer, hook), *timers)}

        # Lightning profiles each hook. A module with replaced hooks couldn't be copied or pickled.
        @contextmanager
        def profile(action: str) -> Iterator[object]:
            judging = self.judging(owners[action], action.rpartition(".")[2]) if action in owners else nullcontext()
            with original_profile(action) as name, judging:
                yield name

        with replacing(profiler, profile=profile):
            yield
        if self._is_leaving:
            trainer.should_stop = True
            self._is_leaving = False

    @contextmanager
    def judging(self, owner: object, hook: str) -> Iterator[None]:
        """Return the context for one call of a hook. If the hook stops the trainer, tell the user what that means.

        A stop that isn't caused by a metric is taken back, until the surrounding :meth:`deferring` ends.

        Args:
            owner: The callback or the module that has the hook.
            hook: The hook's name.
        """
        trainer = self._trainer
        was_stopping = trainer.should_stop
        with internals.watching_metrics(trainer) as has_read:
            yield
            is_by_metric = has_read()
        if owner is trainer.lightning_module:
            is_by_metric |= hook == "on_validation_epoch_end"  # that computes its metrics
        elif is_by_metric:  # a callback may read in one hook, and decide in another
            self._metric_readers.add(id(owner))
        is_by_metric |= id(owner) in self._metric_readers
        if trainer.should_stop and not was_stopping:
            self._tell(describe_stop(owner, is_by_metric=is_by_metric))
            trainer.should_stop = is_by_metric
            self._is_leaving |= not is_by_metric


def _name_action(owner: Any, hook: str) -> str:
    """Return the name under which Lightning's profiler records a hook of a callback or of the module."""
    if is_a(owner, "LightningModule"):
        return f"[LightningModule]{type(owner).__name__}.{hook}"
    return f"[Callback]{owner.state_key}.{hook}"
