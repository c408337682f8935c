"""Moves what a trainer decides by validation metrics through the job's steps: checkpoints, plateaus and early stops.

Lightning does that at the end of a step or an epoch. With several nodes, the result for that step comes later. So these
calls are held back, and made when it is there, with the counters of their step.
"""

from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import TYPE_CHECKING, Any

from gradientmail_core.plugin import Interval, replacing
from gradientmail_lightning import internals
from gradientmail_lightning.metric_readers import is_monitoring, reads_metrics

if TYPE_CHECKING:
    from lightning.pytorch import Trainer


def do_nothing(*_: object, **__: object) -> None:
    """Stands in for a hook that is held back."""


class TrainerDecisions:
    """The decisions of a trainer in a job of so many ``steps``, of which it has ``trained`` some."""

    def __init__(self, trainer: "Trainer", trained: int, tell: Callable[[str], None]) -> None:
        self._trainer, self._tell, module = trainer, tell, trainer.lightning_module
        self.steps = 0
        self.reached = dict.fromkeys(("result", "step", "epoch"), trained)
        """Up to which step the trainer has got results, and has decided at the ends of steps and of epochs."""
        self.callbacks: list[Any] = [one for one in vars(trainer)["callbacks"] if is_monitoring(one)]
        configs = trainer.lr_scheduler_configs if module.automatic_optimization else []
        self.plateaus = [config for config in configs if config.reduce_on_plateau]
        owners = (*vars(trainer)["callbacks"], module)
        self.readers = [one for one in owners if reads_metrics(one, "on_train_epoch_end", "on_train_epoch_start")]
        """The script's hooks between epochs that read metrics. They may do anything, so the node waits for these."""
        self.validated: set[str] | None = None
        """The names of the validation's metrics, once there was one."""
        self.first_step: int | None = None
        self.own_loops: object = None
        """The trainer's real counters, while it shows others."""
        self.wants_stop = False
        self._told: set[str] = set()

    @property
    def epoch_steps(self) -> int:
        return -(-int(self._trainer.num_training_batches) // self._trainer.accumulate_grad_batches)

    def restore(self, reached: object) -> None:
        """Continue from what the trainer had ``reached`` when it saved its checkpoint."""
        if isinstance(reached, Mapping):
            self.reached.update({kind: step for kind, step in reached.items() if isinstance(step, int)})

    def is_shared(self, monitor: str | None) -> bool:
        """Return whether a metric comes from the validation, and not from this node's training."""
        return monitor not in self._trainer.callback_metrics if self.validated is None else monitor in self.validated

    def stops_at(self, step: int) -> bool:
        """Return whether early stopping ends the training after ``step``."""
        trainer = self._trainer
        has_steps = step * internals.count_optimizers(trainer) >= (trainer.min_steps or 0)
        return self.wants_stop and has_steps and step // self.epoch_steps >= (trainer.min_epochs or 0)

    def watch_stop(self, hook: Callable[..., object], *arguments: object) -> Any:
        """Call a hook that decides by metrics. If it stops the trainer, that holds for the job."""
        was_stopping, returned = self._trainer.should_stop, hook(*arguments)
        self.wants_stop |= self._trainer.should_stop and not was_stopping
        return returned

    @contextmanager
    def showing(self, step: int) -> Iterator[None]:
        """Within this context the trainer has just made ``step``."""
        trainer = self._trainer
        with (
            replacing(self, own_loops=self.own_loops or internals.save_loops(trainer)),
            internals.showing_step(trainer, step, (step - 1) // self.epoch_steps),
            replacing(trainer, should_stop=False),
        ):
            yield
            self.wants_stop |= trainer.should_stop

    @contextmanager
    def ending_epoch(self, *, is_held_back: bool, is_alone: bool) -> Iterator[None]:
        """The context of the trainer's own end of an epoch."""

        def end_epoch(callback: Any, stock: Callable[..., object], *arguments: object) -> None:
            is_shared = self.is_shared(callback.monitor)
            if not is_shared and not is_alone:  # a few steps of one node are too noisy to end the job
                self._warn_about_own(type(callback).__name__, callback.monitor)
                stock(*arguments)
            elif not (is_held_back and is_shared):
                self.watch_stop(stock, *arguments)

        with ExitStack() as stack:
            for one in self.callbacks:
                stack.enter_context(replacing(one, on_train_epoch_end=partial(end_epoch, one, one.on_train_epoch_end)))
            for one in self.readers:
                stack.enter_context(replacing(one, on_train_epoch_end=partial(self.watch_stop, one.on_train_epoch_end)))
            yield
        for config in () if is_alone else self.find_own_plateaus():
            self._warn_about_own(type(config.scheduler).__name__, config.monitor)

    def find_own_plateaus(self) -> list[Any]:
        """Return the schedulers that follow a metric of this node's training."""
        return [config for config in self.plateaus if not self.is_shared(config.monitor)]

    def catch_up(self, step: int) -> None:
        """Make the calls up to ``step`` that were held back, with the metrics that the trainer has now."""
        if any(config.interval == "step" for config in self.plateaus):
            for position in range(self.reached["step"], step):
                batches = (position % self.epoch_steps + 1) * self._trainer.accumulate_grad_batches
                self._step_plateaus("step", min(batches, int(self._trainer.num_training_batches)))
        self.reached["step"] = max(self.reached["step"], step)
        while self.reached["epoch"] < self.steps and (end := self._find_next_end()) <= step:
            self.reached["epoch"] = end
            with self.showing(end):
                self._end_epoch(end)

    def _find_next_end(self) -> int:
        return min(Interval(self.epoch_steps).last_until(self.reached["epoch"]) + self.epoch_steps, self.steps)

    def _end_epoch(self, step: int) -> None:
        trainer = self._trainer
        if self.validated is not None and (self.first_step is None or step <= self.first_step):
            for reader in self.readers:
                self._repeat_missed_epoch(reader)
        for callback in self.callbacks:
            if callback.monitor in (self.validated or ()):
                callback.on_train_epoch_end(trainer, trainer.lightning_module)
        if step % self.epoch_steps == 0:
            self._step_plateaus("epoch", step // self.epoch_steps)

    def _repeat_missed_epoch(self, reader: Any) -> None:
        module = self._trainer.lightning_module
        try:
            with replacing(module, log=do_nothing), replacing(reader, log=do_nothing):
                reader.on_train_epoch_end(*(() if reader is module else (self._trainer, module)))
        except Exception as error:  # it may need what this node would have trained in that epoch
            self._tell_once(
                f"{type(reader).__name__}.on_train_epoch_end failed for the epochs before this machine joined "
                f"({error!r}), so it may decide differently here. Read the metrics in a callback's on_validation_end."
            )

    def _step_plateaus(self, interval: str, count: int) -> None:
        trainer = self._trainer
        for config in self.plateaus:
            if (
                config.interval == interval
                and not count % config.frequency
                and config.monitor in (self.validated or ())
            ):
                metric = trainer.callback_metrics[config.monitor or ""]
                trainer.lightning_module.lr_scheduler_step(config.scheduler, metric)

    def _warn_about_own(self, name: str, monitor: str) -> None:
        self._tell_once(
            f"{name} follows {monitor}, which each machine measures on its own steps, so it decides only for this "
            "machine. To decide for the job, let it monitor a metric of the validation."
        )

    def _tell_once(self, text: str) -> None:
        if text not in self._told:
            self._told.add(text)
            self._tell(text)
