"""Changes a trainer's gradient accumulation for one ``fit``, so that its steps have the size of its job's.

Settings that count batches keep their meaning in steps.
"""

import math
from collections.abc import Callable
from contextlib import ExitStack
from typing import TYPE_CHECKING, Any, NamedTuple

from gradientmail_core.plugin import TrainerOptions
from gradientmail_core.plugin.torch import StepFit, ask_leader, count_dataset, describe_loader, is_a, replacing

if TYPE_CHECKING:
    from lightning.pytorch import Trainer


class ValidationInterval(NamedTuple):
    """When a trainer validates, in batches.

    Attributes:
        every: The batches between two validations; 0 if the trainer doesn't validate by batches.
        accumulate: The batches in a step.
        epoch_batches: The batches in an epoch.
    """

    every: int
    accumulate: int
    epoch_batches: int


class TrainerFit(StepFit):
    """Adapts a trainer's accumulation, so that a step has as many samples as on the job's first machine.

    That is needed if the machines have different numbers of GPUs. :class:`JobSetup` creates one for each ``fit``. The
    shape of a step is ``given`` in the script, ``own`` on this machine, and ``job`` in the run.

    Args:
        replicas: The number of the node's processes that read different data.

    Attributes:
        undo: Restores all settings of the trainer when it is closed.
    """

    def __init__(self, trainer: "Trainer", options: TrainerOptions, replicas: int) -> None:
        super().__init__(options, self._ask_leader)
        self._trainer = trainer
        self._replicas = replicas
        self.undo = ExitStack()
        self.until_loaded = ExitStack()
        """Restores the settings that Lightning reads only when it creates the loader."""
        self._interval = getattr(trainer, "val_check_interval", None)  # Lightning sets none for a duration

    def _ask_leader(self, work: Callable[[], object]) -> object:
        """Run ``work`` on the node's first process, and return its result on all processes."""
        return ask_leader(self._trainer.world_size, work)

    def load_early(self) -> None:
        """Load the train loaders now if the job's first machine has another number of processes.

        That adapts the accumulation before ``configure_optimizers`` reads it.
        """
        if self.agree("processes", None, self._replicas) != self._replicas:
            self._trainer.fit_loop.setup_data()

    def adapt(self, loader: object, length: int | None) -> int:
        """Agree on the size of a step with the other machines, and change the trainer's settings to match it.

        Args:
            length: The batches of ``loader``; None if the data has no epochs.

        Returns:
            The batches of an epoch on this machine, or without epochs those of the whole job.

        Raises:
            RunMismatch: If this machine can't make steps of the job's size.
        """
        self.undo.close()
        trainer = self._trainer
        limit = trainer.limit_train_batches
        batches = min(length or 0, limit) if isinstance(limit, int) else int((length or 0) * limit)
        copies = trainer.world_size // self._replicas
        given = describe_loader(loader, batches, trainer.accumulate_grad_batches, trainer.world_size, copies)
        data = [count_dataset(loader), bool(getattr(loader, "drop_last", False)), limit]
        is_limited = isinstance(limit, int) and batches == limit
        self.choose(given, data, accumulates=trainer.lightning_module.automatic_optimization, is_limited=is_limited)

        own = self.own
        if (own, own.epoch_batches) != (given, given.epoch_batches):
            self.undo.enter_context(replacing(trainer, accumulate_grad_batches=own.accumulate))
            settings = {}
            if length:
                length = own.epoch_batches
                settings["limit_train_batches"] = length
            if isinstance(self._interval, int):
                settings["val_check_interval"] = max(self._interval * own.accumulate // given.accumulate, 1)
            self.undo.enter_context(self.until_loaded).enter_context(replacing(trainer, **settings))
            self._set_deepspeed(trainer.strategy)
        return trainer.max_steps * own.accumulate if length is None else length

    def _set_deepspeed(self, strategy: Any) -> None:
        """Write this machine's accumulation into DeepSpeed's configuration, if that has such a setting."""
        if is_a(strategy, "DeepSpeedStrategy") and "gradient_accumulation_steps" in (strategy.config or ()):
            strategy.config["gradient_accumulation_steps"] = self.own.accumulate

    def adapt_schedulers(self, accumulate: int) -> None:
        """Convert the ``frequency`` of schedulers that go by steps to this machine's accumulation, for good.

        Lightning counts that frequency in batches, of which a step has ``accumulate``.
        """
        if self.own == self.given and accumulate == self.given.accumulate:
            return
        for config in self._trainer.lr_scheduler_configs:
            if config.interval == "step":
                steps = config.frequency // math.gcd(config.frequency, self.given.accumulate)
                config.frequency = 1 if steps == 1 else steps * accumulate

    def describe_validation(self) -> ValidationInterval:
        """Return when the script validates, in batches as the job's first machine counts them."""
        if isinstance(self._interval, int):
            epoch_batches = self.job.count_batches(self.given.accumulate)
            return ValidationInterval(self._interval, self.given.accumulate, epoch_batches)
        every = max(int(self.job.epoch_batches * float(self._interval or 1)), 1)
        return ValidationInterval(every, self.job.accumulate, self.job.epoch_batches)
