"""Lets a trainer in a job decide by validation metrics: best checkpoints, plateaus and early stops.

Lightning does that at the end of a step or an epoch. With several nodes, the result for that step comes later. So these
calls are held back, and made when it is there, with the counters of their step.
"""

from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from functools import cache, partial
from typing import TYPE_CHECKING, Any

from gradientmail_core.plugin import Interval, ceil_div
from gradientmail_core.plugin.torch import is_a, replacing
from gradientmail_lightning import internals
from gradientmail_lightning.own_stops import OwnStops
from gradientmail_lightning.trainer_settings import get_callbacks

if TYPE_CHECKING:
    from lightning.pytorch import Trainer


def is_monitoring(callback: object) -> bool:
    """Return whether a callback is an ``EarlyStopping`` or a ``ModelCheckpoint`` that monitors a metric."""
    is_stock = is_a(callback, "EarlyStopping") or is_a(callback, "ModelCheckpoint")
    return is_stock and getattr(callback, "monitor", None) not in (None, "step", "epoch")


class TrainerDecisions:
    """Runs a trainer's early stopping, best checkpoints and plateau schedulers when a job's results arrive.

    A validation's result can come from another node, and some steps late. :class:`TrainerJob` creates this object, and
    :class:`TrainerEvaluator` calls it on the training thread.

    Args:
        trained: The steps that the trainer has made before it joins.
        tell: Shows a warning. Each text is shown once.
        keep_alone: Leaves the job to one machine, for the given reason.

    Attributes:
        steps: The length of the job.
        callbacks: The ``EarlyStopping`` and ``ModelCheckpoint`` callbacks that monitor a metric.
        plateaus: The configurations of the ``ReduceLROnPlateau`` schedulers that Lightning steps.
        wants_stop: Whether a hook has asked to stop because of a metric.
    """

    def __init__(
        self, trainer: "Trainer", trained: int, tell: Callable[[str], None], keep_alone: Callable[[str], None]
    ) -> None:
        self._trainer = trainer
        self._keep_alone = keep_alone
        self._tell = cache(tell)
        module = trainer.lightning_module
        self.steps = 0
        self.reached = dict.fromkeys(("result", "step", "epoch"), trained)
        """Up to which step the trainer has got results, and has decided at the ends of steps and of epochs."""
        self.callbacks: list[Any] = [callback for callback in get_callbacks(trainer) if is_monitoring(callback)]
        configs = trainer.lr_scheduler_configs if module.automatic_optimization else []
        self.plateaus = [config for config in configs if config.reduce_on_plateau]
        self.validated: set[str] | None = None
        """The names of the validation's metrics, once there was one."""
        self.real_loop_state: object = None
        """The trainer's real counters, while it shows others."""
        self.wants_stop = False
        self.own_stops = OwnStops(trainer, self._tell)

    @property
    def epoch_steps(self) -> int:
        """The optimizer steps in an epoch, including a last one with fewer batches."""
        return ceil_div(int(self._trainer.num_training_batches), self._trainer.accumulate_grad_batches)

    def restore(self, reached: object) -> None:
        """Load the attribute ``reached`` from a checkpoint: the steps up to which results were handled."""
        if isinstance(reached, Mapping):
            self.reached.update({kind: step for kind, step in reached.items() if isinstance(step, int)})

    def is_shared(self, monitor: str | None) -> bool:
        """Return whether a metric comes from the validation, and not from this node's training.

        Before the first validation, that is assumed for every metric that the trainer doesn't have yet.
        """
        return monitor not in self._trainer.callback_metrics if self.validated is None else monitor in self.validated

    def stops_at(self, step: int) -> bool:
        """Return whether early stopping ends the training after ``step``, given ``min_steps`` and ``min_epochs``."""
        trainer = self._trainer
        has_steps = step * internals.count_optimizers(trainer) >= (trainer.min_steps or 0)
        return self.wants_stop and has_steps and step // self.epoch_steps >= (trainer.min_epochs or 0)

    def watch_stop(self, hook: Callable[..., object], *arguments: object) -> Any:
        """Call a hook that decides by metrics, and return its result. If it stops the trainer, set ``wants_stop``."""
        was_stopping = self._trainer.should_stop
        returned = hook(*arguments)
        self.wants_stop |= self._trainer.should_stop and not was_stopping
        return returned

    @contextmanager
    def showing(self, step: int) -> Iterator[None]:
        """Within this context, the trainer's counters look as if it had just made ``step``.

        If a hook stops the trainer by a metric meanwhile, that sets ``wants_stop`` instead of ``should_stop``.
        """
        trainer = self._trainer
        with (
            self.own_stops.deferring(),
            replacing(self, real_loop_state=self.real_loop_state or internals.save_loops(trainer)),
            internals.showing_step(trainer, step, (step - 1) // self.epoch_steps),
            replacing(trainer, should_stop=False),
        ):
            yield
            self.wants_stop |= trainer.should_stop

    @contextmanager
    def ending_epoch(self, *, is_held_back: bool) -> Iterator[None]:
        """Return the context for Lightning's end of an epoch, which decides whose stops hold for the whole job.

        If a callback or a scheduler monitors a training metric, only one machine trains on.

        Args:
            is_held_back: Whether to skip the callbacks that monitor a validation metric, because its result isn't there
                or was handled already.
        """
        was_stopping = self._trainer.should_stop

        @cache  # the script's hooks come before the first of Lightning's monitoring callbacks
        def note_own_stop() -> None:
            self.wants_stop |= self._trainer.should_stop and not was_stopping

        def end_epoch(callback: Any, original_hook: Callable[..., object], *arguments: object) -> None:
            note_own_stop()
            is_shared = self.is_shared(callback.monitor)
            if self._is_own(callback.monitor):
                self._keep_alone(_describe_own(callback, callback.monitor))
            if not (is_held_back and is_shared):
                self.watch_stop(original_hook, *arguments)

        with ExitStack() as stack:
            for monitoring in self.callbacks:
                hook = partial(end_epoch, monitoring, monitoring.on_train_epoch_end)
                stack.enter_context(replacing(monitoring, on_train_epoch_end=hook))
            stack.enter_context(self.own_stops.deferring())
            yield
            note_own_stop()
        for config in self.plateaus:
            if self._is_own(config.monitor):
                self._keep_alone(_describe_own(config.scheduler, config.monitor))

    def find_obstacle(self) -> str:
        """If the trainer decides by a metric although it never validates, return why one machine must train."""
        deciders = [(callback, callback.monitor) for callback in self.callbacks]
        deciders += [(config.scheduler, config.monitor) for config in self.plateaus]
        return _describe_own(*deciders[0]) if deciders and not self._trainer.enable_validation else ""

    def _is_own(self, monitor: str | None) -> bool:
        """Return whether this node's training has logged a metric."""
        return not self.is_shared(monitor) and monitor in self._trainer.callback_metrics

    def find_own_plateaus(self) -> list[Any]:
        """Return the configurations of the plateau schedulers that monitor a metric of this node's training."""
        return [config for config in self.plateaus if not self.is_shared(config.monitor)]

    def catch_up(self, step: int) -> None:
        """Make the held-back calls of plateau schedulers and monitoring callbacks, up to and including ``step``.

        They see the metrics that the trainer has now.
        """
        if any(config.interval == "step" for config in self.plateaus):
            for position in range(self.reached["step"], step):
                batches = (position % self.epoch_steps + 1) * self._trainer.accumulate_grad_batches
                self._step_plateaus("step", min(batches, int(self._trainer.num_training_batches)))
        self.reached["step"] = max(self.reached["step"], step)

        while self.reached["epoch"] < self.steps:
            end = self._find_next_end()
            if end > step:
                break
            self.reached["epoch"] = end
            with self.showing(end):
                self._end_epoch(end)

    def save_last_step(self) -> None:
        """Let the ``ModelCheckpoint`` callbacks that monitor no metric save the job's last step, if they lack it.

        This is for a node that has trained nothing. That file is the only result of many scripts. Its optimizer has
        made no step here, and Lightning writes 0 into its name for a metric that this node lacks.
        """
        for callback in get_callbacks(self._trainer):
            if is_a(callback, "ModelCheckpoint") and not is_monitoring(callback):
                with self.showing(self.steps):
                    internals.save_if_missing(self._trainer, callback)

    def _find_next_end(self) -> int:
        """Return the last step of the first epoch whose end wasn't handled yet, or the job's last step if sooner."""
        return min(Interval(self.epoch_steps).last_until(self.reached["epoch"]) + self.epoch_steps, self.steps)

    def _end_epoch(self, step: int) -> None:
        """Call ``on_train_epoch_end`` of the callbacks that monitor a validation metric.

        If ``step`` completes an epoch, also step the plateau schedulers that go by epochs.
        """
        trainer = self._trainer
        for callback in self.callbacks:
            if callback.monitor in (self.validated or ()):
                callback.on_train_epoch_end(trainer, trainer.lightning_module)
        if step % self.epoch_steps == 0:
            self._step_plateaus("epoch", step // self.epoch_steps)

    def _step_plateaus(self, interval: str, count: int) -> None:
        """Step the plateau schedulers that monitor a validation metric, if they are due.

        Args:
            interval: Which schedulers to step: those that go by ``"step"``, or by ``"epoch"``.
            count: The finished batches of the epoch, or the finished epochs. A scheduler is due if this is a multiple
                of its ``frequency``.
        """
        trainer = self._trainer
        for config in self.plateaus:
            is_due = config.interval == interval and count % config.frequency == 0
            if is_due and config.monitor in (self.validated or ()):
                metric = trainer.callback_metrics[config.monitor or ""]
                trainer.lightning_module.lr_scheduler_step(config.scheduler, metric)


def _describe_own(decider: object, monitor: str | None) -> str:
    """Return why a callback or scheduler that monitors a training metric keeps a job on one machine."""
    return (
        f"{type(decider).__name__} follows {monitor}, which each machine would measure on its own steps. To share the "
        "job, let it monitor a metric of the validation."
    )
