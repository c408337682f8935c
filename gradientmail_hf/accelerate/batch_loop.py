"""Takes a script's loop through all batches of a job, and lets it train only those of this machine.

Special cases (Accelerate):

* A loop may lack the ``accumulate`` block or the counter, have ``tqdm`` bars, or step its scheduler once an epoch. The
  lines after its last ``step()`` then see this machine's latest loss, so a mean over an epoch is an estimate. Such a
  loop can't resume from its own checkpoint, or index a cache by the batch's number.
* The batches may be read in a function with ``train`` in its name. The loop over epochs must then be in the file that
  calls ``prepare``, and the train loader must be prepared first.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import replace
from typing import Any

from accelerate import Accelerator

from gradientmail_core import ConfigurationError
from gradientmail_core.plugin.torch import EpochLoop
from gradientmail_hf.accelerate.loop_access import USE_SESSION
from gradientmail_hf.accelerate.shared_loop import SharedLoop


class BatchLoop(SharedLoop):
    """Shares a script's loop that does its bookkeeping for each batch, and so lacks the shape of ``SharedLoop``.

    ``gradientmail run`` edits it into such a loop. The block in :meth:`train` runs only for this machine's batches. The
    lines after it run once for each batch of the job, with the index and the counter that one machine would have.

    Args:
        accelerator: Has prepared the model, the optimizer and the loader.
        loader: The prepared training loader.
        epochs: The script's epoch numbers, possibly inside a progress bar.
        step: The first value of the script's counter.
        steps: Its last value, if the loop breaks there.
        counts_batches: Whether that counter counts batches instead of optimizer steps.
        accumulates: Whether the loop has an ``accumulate()`` block.
        by_epoch: The schedulers that the script steps once an epoch.
        options: The other arguments of :class:`SharedLoop`.
    """

    def __init__(
        self,
        accelerator: Accelerator,
        loader: Any,
        epochs: Any,
        *,
        step: int = 0,
        steps: int | None = None,
        counts_batches: bool = False,
        accumulates: bool = True,
        by_epoch: Sequence[object] = (),
        **options: Any,
    ) -> None:
        if accelerator.gradient_accumulation_steps > 1 and (not accumulates or (counts_batches and steps is not None)):
            problem = "ends at a count of batches" if accumulates else "has no accumulate() block"
            raise ConfigurationError(f"The loop has gradient_accumulation_steps, but {problem}.", USE_SESSION)
        self._numbers = getattr(epochs, "iterable", epochs)
        self._first_count = step
        self._counts_batches = counts_batches
        self._bar = _find_bar(epochs)
        self._shown_batches = 0
        """How many batches of the job the script has seen, over all epochs."""
        self._pending_batch = list[object]()
        self._called_until_step = 0
        self.kept = dict[str, object]()
        self._by_epoch = by_epoch
        self.is_extra = False
        """Whether the batch has no place in the script's count, as when a step is made again after a crash."""
        length = None if steps is None else steps - step
        super().__init__(accelerator, loader, range(len(self._numbers)), steps=length, **options)

    def epochs(self) -> Iterator[tuple[int, int]]:
        """Join the run, and yield the script's counter and its epoch number for each epoch from where the job is."""
        for position, number in self:
            self._shown_batches = self._count_batches(position)
            yield self._read_counter(position), self._numbers[number]
            _move_bar(self._bar, number + 1)

    def check_call(self, loader: object, *, accumulates: bool) -> None:
        """Check the call of a script's function that trains one epoch over ``loader``.

        Raises:
            ConfigurationError: The function reads another loader, is called twice in an epoch, or has no
                ``accumulate()`` block although gradients are accumulated. The node then leaves the run.
        """
        if loader is not self._loader:
            problem = "reads another loader than the first prepared one"
        elif self._called_until_step == self._epoch_end:
            problem = "is called twice in an epoch"
        elif self._job.shape.accumulate > 1 and not accumulates:
            problem = "has gradient_accumulation_steps, but no accumulate() block"
        else:
            self._called_until_step = self._epoch_end
            return
        with self._aborting():
            raise ConfigurationError(f"The function that trains an epoch {problem}.", USE_SESSION)

    def batches(self, data: object, start: int = 0) -> Iterator[tuple[int, int]]:
        """Yield the script's counter and the batch's index for each batch of the epoch, whichever machine trains it.

        Args:
            data: What the script would iterate over. It isn't read, but its progress bar is moved if it has one.
            start: The index of an epoch's first batch.
        """
        bar = _find_bar(data)
        length = len(self._loader)
        has_results = self._has_stepped  # the script's lines need the variables that a trained batch has set
        with closing(self.enumerate(self._loader)) as items:
            for position, _, batch in items:
                self._shown_batches = max(self._shown_batches, self._count_batches(position))
                last_batch = self._count_batches(position + 1) - 1
                if self._batches_left <= 1:  # the step ends, and may have had fewer batches here than its place has
                    while self._shown_batches < last_batch and has_results:
                        self._accelerator.sync_gradients = False
                        self.is_extra = False
                        yield self._read_counter(position), start + self._shown_batches % length
                        self._shown_batches += 1
                    self._shown_batches = last_batch

                self._pending_batch = [batch]
                self.is_extra = self._shown_batches == last_batch  # train() takes that back if the batch ends a step
                has_results = True
                yield self._read_counter(position), start + self._shown_batches % length

                increment = 0 if self.is_extra else 1
                _move_bar(bar, self._shown_batches % length + increment)
                self._shown_batches += increment

    def train(self) -> Iterator[Any]:
        """Yield the current batch once if this machine trains it, inside ``accumulate()``; otherwise yield nothing."""
        if self._pending_batch:
            batch = self._pending_batch.pop()
            for _ in self.accumulate():
                yield batch
            if self._accelerator.sync_gradients:
                self.is_extra = False

    def keep(self, values: Mapping[str, object], names: Iterable[str]) -> None:
        """Save the entries of the script's local ``values`` with these ``names`` in ``kept``, for the next epoch."""
        self.kept = {name: values[name] for name in names if name in values}

    def _read_script(self, script: EpochLoop) -> EpochLoop:
        """Convert the epochs and counter values at which the script changes a setting to the job's numbering.

        Raises:
            ConfigurationError: The loop reads a cache by the batch's index.
        """
        if script.caches:
            raise ConfigurationError(f"`{script.caches[0]}` would belong to another batch.", USE_SESSION)
        steps_per_count = self._job.shape.epoch_steps / len(self._loader) if self._counts_batches else 1
        epochs = [(text, self._numbers.index(epoch)) for text, epoch in script.epoch_switches if epoch in self._numbers]
        steps = [(text, int((count - self._first_count) * steps_per_count)) for text, count in script.step_switches]
        return replace(script, epoch_switches=epochs, step_switches=steps)

    def _count_batches(self, steps: int) -> int:
        """Return how many batches one machine reads in the job's first ``steps`` optimizer steps."""
        epochs, steps_in_epoch = divmod(steps, self._job.shape.epoch_steps)
        return epochs * len(self._loader) + steps_in_epoch * self._job.shape.accumulate

    def _read_counter(self, position: int) -> int:
        """Return the value of the script's counter, in batches or in steps, when the job is at step ``position``."""
        return self._first_count + (self._shown_batches if self._counts_batches else position)


def _find_bar(data: Any) -> Any:
    """Return the tqdm bar that ``data`` is or enumerates, or None."""
    if isinstance(data, enumerate):
        inner = data.__reduce__()[1][0]
        data = getattr(getattr(inner, "gi_frame", None), "f_locals", {}).get("self")
    return data if hasattr(data, "set_postfix") else None


def _move_bar(bar: Any, count: int) -> None:
    """Set a tqdm progress bar to ``count``, and close it at its total. Does nothing if ``bar`` is None."""
    if bar is not None:
        bar.update(count - bar.n)
        if count == bar.total:
            bar.close()
