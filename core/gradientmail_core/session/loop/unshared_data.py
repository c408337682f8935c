"""The loader that :meth:`Session.split` returns without a mailbox, which gives the loop all of its batches."""

import copy
import itertools
import sys
from collections.abc import Callable, Iterable, Iterator, Sized
from functools import partial
from typing import Any, Generic, TypeVar, cast

from gradientmail_core.adapters.script_reader.script_loop import find_loop_frame
from gradientmail_core.errors import ConfigurationError
from gradientmail_core.protocol.decision_log import Result, find_best
from gradientmail_core.session.loop.loop_evaluator import Evaluate, LoopEvaluator, OnResult
from gradientmail_core.session.loop.loop_job import measure_job
from gradientmail_core.session.loop.loop_variables import LoopCounter, LoopNames, LoopVariables, find_caller

T = TypeVar("T")


class UnsharedData(Generic[T]):
    """Yields the batches of the original data in their own order, with the attributes of :class:`SplitData`.

    It touches neither the model, nor the optimizer, nor any file. So the script trains as it did before it was edited.

    Args:
        model: The script's model, which only :meth:`evaluate` and :meth:`load_best` use.
        start: The optimizer steps in the loop's own checkpoint, or 0.
    """

    is_mine = True
    """This machine trains every batch."""

    def __init__(
        self,
        data: Iterable[T],
        model: object,
        *,
        epochs: int | None,
        steps: int | None,
        accumulate: int,
        start: int,
        names: LoopNames,
    ) -> None:
        self._data = data
        self._model = model
        self._accumulate = accumulate
        self._batches, self._job = measure_job(data, epochs, steps, accumulate)
        self._epoch_steps = self._job.epoch_steps or self._job.steps or 1
        self._reads_by_epochs = epochs is not None
        """Whether each ``for`` over this loader gets one epoch, instead of all steps."""
        self._has_epochs = False
        """Whether the loop takes its epochs from :meth:`epochs`."""
        self._is_rereading = False
        """Whether a ``for`` over this loader scores the data between two epochs, instead of training on it."""
        self._counter = LoopCounter(names.counter, LoopVariables(find_caller() if names.counter else None), start)
        self._evaluator: LoopEvaluator | None = None
        self._results: list[Result] = []
        self._load_best: Callable[[], object] = lambda: None

        self.steps = self._job.steps
        self.position = min(start, self.steps)
        self.batch_index = 0
        self.batches_seen = 1
        self.ends_step = False
        self.is_stopped = False

    def epochs(self, start: int = 0) -> Iterator[int]:
        """Yield the numbers of the remaining epochs. The job's first one has the number ``start``."""
        self._reads_by_epochs = True
        self._has_epochs = True
        for first_step in range(self.position // self._epoch_steps * self._epoch_steps, self.steps, self._epoch_steps):
            if self.is_stopped or self.position == self.steps:
                break
            self.position = max(self.position, first_step)  # the script may have left an epoch early
            self._is_rereading = False
            yield start + first_step // self._epoch_steps
        self._is_rereading = True

    def stop(self) -> None:
        """End the training early, so that no further epoch or batch follows."""
        self.is_stopped = True

    def agree(self, value: T) -> T:
        """Return ``value``, because there is no other machine."""
        return value

    def evaluate(
        self,
        function: Evaluate,
        *,
        every: int | None = None,
        on_result: OnResult | None = None,
        monitor: str | None = None,
        mode: str = "min",
    ) -> None:
        """Call ``function`` between steps, as :meth:`SplitData.evaluate` describes."""
        self._evaluator = LoopEvaluator(self._job, self._model, function, every, on_result, monitor, mode)

    def load_best(self) -> int:
        """Load the model that was best by the ``monitor`` of :meth:`evaluate`, and return its step."""
        self._evaluate_if_due()  # the loop may have been left in its last step
        best = find_best(self._results)
        if not best:
            raise ConfigurationError(
                "There is no best model, because no evaluation has monitored a metric.",
                'Call evaluate(..., monitor="loss") before the loop, and load_best() after its last batch.',
            )
        self._load_best()
        return best[0].step

    def __len__(self) -> int:
        return len(cast(Sized, self._data))

    def __getattr__(self, name: str) -> object:
        """Look up a public attribute, such as ``dataset``, on the original data."""
        if name.startswith("_"):
            raise AttributeError(name)
        return getattr(self._data, name)

    def __iter__(self) -> Iterator[T]:
        """Yield the batches of one epoch, or of all steps if the loop has no epochs."""
        if self._is_rereading:
            yield from self._data
            return
        self._counter.read_in(find_loop_frame(sys._getframe()))
        self.batches_seen = 0
        while self.position < self.steps and not self.is_stopped:
            yield from self._read_epoch()
            if self._reads_by_epochs:
                break
        self._is_rereading = self._has_epochs
        self.batches_seen = max(self.batches_seen, 1)
        self._counter.show(self.position)

    def _read_epoch(self) -> Iterator[T]:
        """Yield the remaining batches of one pass over the data, and count the steps.

        Raises:
            ConfigurationError: The pass has no batch.
        """
        before = self.position
        first_index = before % self._job.epoch_steps * self._accumulate if self._job.epoch_steps else 0
        for index, batch in itertools.islice(enumerate(self._data), first_index, None):
            if index % self._accumulate == 0:
                self._counter.show(self.position)
                self.position += 1
            self.batch_index = index
            self.batches_seen += 1
            is_last_of_epoch = index + 1 == self._batches
            self.ends_step = (index + 1) % self._accumulate == 0 or is_last_of_epoch
            yield batch
            if self.ends_step:
                self._evaluate_if_due()
                # A loader that is read to its end stops its workers, and draws the same numbers as in the stock script.
                if self.is_stopped or (self.position == self.steps and not is_last_of_epoch):
                    return
        if self.position == before:
            raise ConfigurationError(
                "The data has no further batch, but the job has more steps.",
                "Use data that can be read again, such as a DataLoader and not a generator, or train fewer steps.",
            )

    def _evaluate_if_due(self) -> None:
        """Make the evaluation of :meth:`evaluate` if one is due after the current step, and remember the best model."""
        evaluator = self._evaluator
        step = self.position
        was_made = bool(self._results) and self._results[-1].step == step
        if evaluator is None or was_made or not evaluator.plan.between(step - 1, step):
            return
        result = evaluator.evaluate(step).result
        self._results.append(result)
        if any(best.step == step for best in find_best(self._results)):
            self._load_best = _remember_weights(self._model)
        if evaluator.replay(result, has_model=True):
            self.stop()


def _remember_weights(model: Any) -> Callable[[], object]:
    """Copy the weights of a PyTorch or MLX module, and return a function that writes them back."""
    if not hasattr(model, "state_dict"):
        return partial(model.update, copy.deepcopy(model.trainable_parameters()))
    from gradientmail_core.adapters.torch.checkpoint import ModuleState  # the core has to work without PyTorch

    state = ModuleState(model)
    weights = {name: cast(Any, tensor).to("cpu", copy=True) for name, tensor in state.state_dict().items()}
    return partial(state.load_state_dict, weights)
