"""Notices if a module with manual optimization accumulates the gradients of several batches.

A job treats each of the module's batches as a step. Only ``training_step`` knows which batches belong together.

Special cases (Lightning):

* If ``training_step`` skips or repeats an optimizer's step, prefer ``max_epochs``. With ``max_steps``, the job has
  ``max_steps`` / optimizers batches, and is refused if half of the first eight have other steps.
* Accumulating gradients by hand works only with ``max_epochs``, and on one machine at a time. It isn't noticed there if
  the module adds up losses instead of gradients, or uses DeepSpeed.
"""

from collections.abc import Callable
from functools import cache
from typing import TYPE_CHECKING, Final

from torch.optim import Optimizer

from gradientmail_core import ConfigurationError
from gradientmail_core.plugin import JobLoop

if TYPE_CHECKING:
    from lightning.pytorch import Trainer

_CAUSE: Final = (
    "training_step accumulates several batches for one update, but with manual optimization, split_work takes each "
    "batch for a step."
)
_REMEDY: Final = (
    "Use automatic optimization with Trainer(accumulate_grad_batches=N). Or load batches that are N times as large, "
    "call manual_backward for each part of one, and step in every training_step. Or pass split_work=False."
)
_UNUSUAL: Final = "The job counts on each optimizer to step once in each batch, and training_step doesn't do that."
_LENGTH_REMEDY: Final = "Give the length as max_epochs, with limit_train_batches if needed."
_JUDGED_BATCHES: Final = 8  # among fewer, a script may skip half by chance


class GradientWatch:
    """Detects gradient accumulation over several batches in manual optimization, and sets ``is_accumulating``.

    It follows each backward pass until a step uses its gradients, or they are cleared. A GAN may leave out steps, and
    leave gradients in its other network. Neither is accumulation.
    """

    def __init__(self, list_optimizers: Callable[[], list[Optimizer]]) -> None:
        self._list_optimizers = list_optimizers
        # Backward passes are numbered from 1.
        self._unused: dict[Optimizer, set[int]] = {}  # the passes whose gradients each optimizer may still use
        self._passes = 0
        self._earlier_passes = 0  # the number of passes before the current batch
        self._idle_passes: set[int] = set()  # the passes of the last batch, if it had no step
        self._has_stepped = False
        self._was_empty = False
        self.is_accumulating = False

    def begin_batch(self) -> None:
        """Note that a batch starts, so that the backward passes so far count as those of earlier batches."""
        self._earlier_passes = self._passes
        self._has_stepped = False
        self._was_empty = not self._passes and not any(map(_has_gradients, self._list_optimizers()))

    def note_backward(self) -> None:
        """Count a backward pass before it runs. It accumulates if gradients of a batch without a step are left."""
        self._passes += 1
        for optimizer in self._list_optimizers():
            unused = self._unused.setdefault(optimizer, set())
            if unused and not _has_gradients(optimizer):
                unused.clear()
            if unused & self._idle_passes:
                self.is_accumulating = True
            unused.add(self._passes)

    def note_step(self, optimizer: Optimizer) -> None:
        """Note an optimizer's step. The module accumulates if the step uses gradients of an earlier batch."""
        self._has_stepped = True
        used = self._unused.pop(optimizer, set())
        if used and min(used) <= self._earlier_passes:
            self.is_accumulating = True
        for unused in self._unused.values():
            unused.difference_update(used)

    def end_batch(self) -> None:
        self._idle_passes = set()
        if self._has_stepped:
            return
        optimizers = self._list_optimizers()
        if len(optimizers) == 1:  # with more, only a step shows whose gradients count
            self._idle_passes = set(range(self._earlier_passes + 1, self._passes + 1))
        if self._was_empty and not self._passes and any(map(_has_gradients, optimizers)):  # from loss.backward()
            self.is_accumulating = True


class ManualAccumulation:
    """Acts on gradient accumulation in manual optimization, because a job would tear an update's batches apart.

    If the job's length is given in epochs, one machine trains it. Otherwise it is refused.

    Args:
        tell: Shows a warning. Each text is shown once.
        counts_updates: Whether ``max_steps``, which counts optimizer updates, ends the job before ``max_epochs``.
    """

    def __init__(self, trainer: "Trainer", job: JobLoop, tell: Callable[[str], None], *, counts_updates: bool) -> None:
        self.watch = GradientWatch(lambda: trainer.optimizers)
        self._trainer = trainer
        self._job = job
        self._tell = cache(tell)
        self._counts_updates = counts_updates
        self._step_before = 0
        self._batches = 0
        self._unusual_batches = 0
        """The batches in which the optimizers haven't stepped once each."""

    def begin_batch(self) -> None:
        self._step_before = self._trainer.global_step
        self.watch.begin_batch()

    def end_batch(self) -> None:
        """Check a trained batch for accumulation. Call it before the step is counted.

        Raises:
            ConfigurationError: If ``max_steps`` would end the job at another place than without us.
            RunMismatch: If the module accumulates, and another machine trains.
        """
        self._batches += 1
        self.watch.end_batch()
        if self._counts_updates:
            self._check_updates()
        elif self.watch.is_accumulating:
            self._job.keep_alone(f"{_CAUSE} {_REMEDY}")

    def _check_updates(self) -> None:
        """Raise :class:`ConfigurationError` unless most of the first batches make one update for each optimizer."""
        if self.watch.is_accumulating:
            raise ConfigurationError(f"{_CAUSE} So max_steps would end the training too soon.", _REMEDY)
        is_unusual = self._trainer.global_step - self._step_before != len(self._trainer.optimizers)
        self._unusual_batches += is_unusual
        if self._batches == _JUDGED_BATCHES and 2 * self._unusual_batches >= self._batches:
            raise ConfigurationError(f"{_UNUSUAL} So max_steps would end it at another place.", _LENGTH_REMEDY)
        if self._batches > _JUDGED_BATCHES and is_unusual:
            self._tell(f"{_UNUSUAL} So the number of updates differs a little from max_steps. {_LENGTH_REMEDY}")


def _has_gradients(optimizer: Optimizer) -> bool:
    """Return whether a parameter of the optimizer has a gradient that is sparse or not all zero."""
    gradients = (parameter.grad for group in optimizer.param_groups for parameter in group["params"])
    return any(gradient is not None and (gradient.is_sparse or gradient.any()) for gradient in gradients)
