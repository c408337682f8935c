"""Combines a trainer's train loaders into the data of one job, and finds the length of an epoch.

Special cases (Lightning):

* A ``CombinedLoader`` may have the mode ``max_size_cycle``, ``min_size`` or ``max_size``. If one of its loaders is a
  stream, each machine reads all of them in full. Loaders that share a ``torch.Generator`` may shuffle in another order
  than usual.
* Each restart of a short loader costs a few requests to the store, so repeat a dataset that has very few batches.
* Counting a loader without a length may take up to ten minutes, and stops at ``max_steps``. With only ``max_steps``,
  nothing is counted, and the job is one epoch. ``configure_optimizers`` sees no length.
* A machine may read a stream's next pass before a hook has called ``set_epoch``. Shuffle in ``__iter__`` instead.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import TYPE_CHECKING, cast

from gradientmail_core import ConfigurationError
from gradientmail_core.plugin.torch import (
    LoaderGroup,
    ReadEpoch,
    count_batches,
    find_length,
    read_first,
    read_up_to,
    read_whole,
)
from gradientmail_lightning import internals
from gradientmail_lightning.step_fit import TrainerFit

if TYPE_CHECKING:
    from lightning.pytorch import Trainer


class TrainData:
    """Combines a trainer's train loaders into one, and finds the number of batches in an epoch.

    A loader without a length may be read once to count them. With ``fit``, creating this object also adapts the
    trainer's accumulation to the job.

    Attributes:
        loader: The only loader, or a group of all of them.
        length: The batches of an epoch on this machine, or without epochs those of the whole job.
        has_epochs: False if the data has no length, and only ``max_steps`` ends the training.
        is_counted: Whether the length was found by reading the loader.
        read_epoch: For a loader without a length, reads an epoch and checks its number of batches.

    Raises:
        ConfigurationError: If the loader has no length and the training no end, or if the node's processes count
            different lengths.
    """

    def __init__(
        self,
        loaders: Sequence[Iterable[object]],
        trainer: "Trainer",
        fit: TrainerFit | None,
        tell: Callable[[str], None],
    ) -> None:
        self.fit = fit
        self.loader_count = len(loaders)
        self.loader = LoaderGroup(loaders, internals.get_loader_mode(trainer)) if len(loaders) > 1 else loaders[0]
        self.job_batches: Iterator[object] | None = None
        """While the node is in a job, yields a batch of each loader in turn, as Lightning asks for them."""
        self.has_epochs = True
        self.is_counted = False
        self.read_epoch: ReadEpoch | None = None
        # This is negative without max_steps.
        max_batches = trainer.max_steps * trainer.accumulate_grad_batches
        if (length := find_length(self.loader)) is not None:
            self.length = length
        elif isinstance(trainer.limit_train_batches, int):
            self.length = trainer.limit_train_batches
            self.read_epoch = read_first if len(loaders) > 1 else read_up_to
        elif (trainer.max_epochs or -1) > 0:
            tell(
                "The train loader has no length, so it is read once to count an epoch's batches. To skip that, or if "
                "it never ends, give their number as limit_train_batches."
            )
            count_limit = max_batches + 1 if max_batches >= 0 else None  # then the job ends within its first epoch
            self.length = _count_epoch(self.loader, count_limit, trainer)
            self.is_counted = True
            self.read_epoch = read_first if self.length == count_limit else read_whole
        elif max_batches >= 0:
            self.length = max_batches
            self.has_epochs = False
        else:
            raise refuse_endless()
        if fit is not None:
            self.length = fit.adapt(self.loader, self.length if self.has_epochs else None)

    def split(self, batch: object) -> list[object]:
        """Split a batch of the combined loader into a list with the part of each train loader."""
        return cast("list[object]", batch) if self.loader_count > 1 else [batch]


def refuse_endless() -> ConfigurationError:
    """Return the error for a training with ``split_work`` that has neither ``max_steps`` nor ``max_epochs``."""
    return ConfigurationError(
        "split_work needs to know when training ends.", "Set max_steps or max_epochs, or pass split_work=False."
    )


def _count_epoch(loader: Iterable[object], limit: int | None, trainer: "Trainer") -> int:
    """Read the loader once, and return its number of batches, but at most ``limit``. All processes call this.

    Raises:
        ConfigurationError: If the node's processes count different numbers.
    """
    count = count_batches(loader, limit)
    if not trainer.strategy.reduce_boolean_decision(count == trainer.strategy.broadcast(count)):
        raise ConfigurationError(
            f"The train loader has {count:,} batches in this process, and another number in others of this machine.",
            "Set limit_train_batches to a number that every process reaches, or pass split_work=False.",
        )
    return count
