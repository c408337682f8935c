"""Lets a trainer whose card was too small train and evaluate with smaller batches, and get the same gradients."""

from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack
from functools import partial
from typing import TYPE_CHECKING, Any

from torch import Tensor, nn
from torch.utils.data import BatchSampler, DataLoader

from gradientmail_core.plugin.torch import (
    BatchCutter,
    PieceWeights,
    TorchAccess,
    TorchTrial,
    count_halvings,
    do_nothing,
    find_indexed,
    read_terms,
    replacing,
    resize_batches,
    scale_loss,
    shrink_batch,
    with_parts,
)
from gradientmail_lightning import internals

if TYPE_CHECKING:
    from lightning.pytorch import Trainer


class SmallBatches:
    """Cuts the training batches as the launcher asks, and weights their losses as in the whole batch.

    Args:
        module: The module that is trained.
        batch: The samples in a full batch; 0 if a sampler decides that.

    Attributes:
        cutter: For the source of the batches.
    """

    def __init__(self, module: nn.Module, batch: int) -> None:
        self.cutter = BatchCutter(count_halvings("training"), batch)
        self._weights = PieceWeights(self.cutter, module)
        self._batch = batch

    def make_trial(self, trainer: "Trainer", access: TorchAccess, loader: object) -> TorchTrial | None:
        """Return the object that repeats the module's step; None for a stream, or for several loaders.

        Call this before the trainer's counters move.
        """
        indexed = find_indexed(loader)
        if indexed is None or indexed.batch_sampler is None:
            return None
        step = partial(_train_trial, trainer, trainer.global_step, trainer.current_epoch)
        return TorchTrial(access, indexed, step, self._weights, self._batch)

    def follow(self, batches: Iterator[object]) -> Iterator[object]:
        """Return the ``batches`` of a step. The output of each one's training step must then go to :meth:`weigh`."""
        return self._weights.follow(batches) if self.cutter.pieces > 1 else batches

    def weigh(self, output: Any) -> Any:
        """Return the ``output`` of a training step, with its loss weighted by the piece's share of its batch."""
        loss = output.get("loss") if isinstance(output, Mapping) else output
        if self.cutter.pieces == 1 or not isinstance(loss, Tensor):
            self._weights.skip()
            return output
        self._weights.check_samples(loss)
        share = self._weights.find_share(read_terms(loss))
        # Lightning divides by the accumulation, which has grown by the number of pieces.
        loss = scale_loss(loss, share.factor * self.cutter.pieces)
        return {**output, "loss": loss} if isinstance(output, Mapping) else loss


def _train_trial(
    trainer: "Trainer",
    step: int,
    epoch: int,
    pieces: list[object],
    weights: PieceWeights,
    backward: Callable[[Tensor], None],
) -> None:
    """Train the ``pieces`` of one batch with the module's step, while the counters show ``step`` and ``epoch``."""
    module = trainer.lightning_module
    with (
        internals.showing_step(trainer, step, epoch),
        internals.without_loggers(trainer),
        replacing(trainer, should_stop=False),
        replacing(module, log=do_nothing, log_dict=do_nothing, print=do_nothing),
    ):
        for piece in weights.follow(iter(pieces)):
            output = internals.run_training_step(trainer, piece)
            loss = output["loss"] if isinstance(output, Mapping) else output
            backward(scale_loss(loss, weights.find_share(read_terms(loss)).factor))


class SmallEvaluations:
    """Gives the loaders of validations, tests and predictions smaller batches, as the launcher asks.

    Attributes:
        batch: The largest batch size of these loaders; 0 if none can be changed.
    """

    def __init__(self) -> None:
        self.batch = 0
        self._until_loaded = ExitStack()

    def shrink(self, loader: object, trainer: "Trainer") -> object:
        """Return a copy of ``loader`` with smaller batches, or itself. Call :meth:`finish_loading` afterwards."""
        if not isinstance(loader, DataLoader) or type(loader.batch_sampler) is not BatchSampler:
            return loader
        whole = loader.batch_sampler.batch_size
        batch = shrink_batch(whole, count_halvings("evaluation"))
        self.batch = max(self.batch, batch)
        if batch == whole or trainer.state.stage is None:
            return loader

        # A limit in batches must still cover the same samples.
        self.finish_loading()
        name = f"limit_{trainer.state.stage.dataloader_prefix}_batches"
        if isinstance(limit := getattr(trainer, name), int):
            self._until_loaded.enter_context(replacing(trainer, **{name: limit * whole // batch}))
        return with_parts(loader, {"batch_size": batch, "batch_sampler": resize_batches(loader.batch_sampler, batch)})

    def finish_loading(self) -> None:
        """Give the trainer its own limit of batches back, after Lightning has read it."""
        self._until_loaded.close()
