"""Keeps a hand-written loop's schedulers, moving averages and accelerators in step with the shared job."""

import sys
import weakref
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from functools import cached_property
from typing import TYPE_CHECKING, Any, Final

from gradientmail_core.adapters.framework_choice import framework_of
from gradientmail_core.adapters.instances import find_instances
from gradientmail_core.adapters.script_reader.loop_average import LoopAverage
from gradientmail_core.session.driver.driver import Driver

if TYPE_CHECKING:
    from gradientmail_core.adapters.torch.loop_schedules import LoopSchedules

SCHEDULERS: Final = "schedulers"
"""The topic under which the run stores the names of the schedulers that the loop steps after every optimizer step."""


class LoopFollowers:
    """Advances a loop's schedulers and moving averages over the steps that other machines have trained.

    It also keeps Accelerate's gradient accumulation in step. :class:`LoopSteps` calls it around each step.

    Args:
        adapter: The model's adapter, which knows its optimizers.
        accumulate: The batches in one optimizer step.
        start: The steps in the loop's own checkpoint, or 0.
        keeps_rates: Whether the run stores the optimizers' learning rates for machines that join late.
    """

    def __init__(self, driver: Driver, adapter: Any, accumulate: int, start: int, *, keeps_rates: bool) -> None:
        self._driver = driver
        self._accumulate = accumulate
        self._adapter = adapter
        self._own_steps = 0
        self._stepped: list[object] | None = None
        """The names of the schedulers that move in every step; None while that is unknown."""
        self._last_position: int | None = None
        """The position after this machine's last step."""
        self._updates_before_step: list[int] = []
        self._missing_updates: Counter[int] = Counter()
        """For each moving average by its index, the updates that it lacks for steps of other machines."""
        self.schedules = self._find_schedules(adapter, start, keeps_rates) if "torch" in sys.modules else None
        self._accelerators: list[Any] = []
        if "accelerate" in sys.modules and accumulate > 1:
            instances = find_instances(sys.modules["accelerate"].Accelerator)
            self._accelerators = [
                accelerator for accelerator in instances if accelerator.gradient_accumulation_steps == accumulate
            ]

    @property
    def has_plateaus(self) -> bool:
        return self.schedules is not None and bool(self.schedules.plateaus)

    def begin_step(self) -> None:
        """Before a step, move the learning rate schedulers to the job's position."""
        if self.schedules is not None:
            self.schedules.begin_step(self._driver.position)

    def begin_batch(self, *, is_last: bool) -> None:
        """Set each ``Accelerator``'s batch counter, so that it steps the optimizer only on the last batch of a step."""
        for accelerator in self._accelerators:  # it counts batches, but an epoch's short step may come anywhere
            accelerator.step = self._accumulate - 1 if is_last else 0

    def begin_own_batches(self, averages: Sequence[LoopAverage]) -> None:
        """Note how often the moving averages were updated before the loop gets the batches of its own step."""
        self._updates_before_step = [average.count_updates() for average in averages]

    def count_other_steps(self) -> int:
        """Return the steps of other machines between this machine's last finished step and its current one."""
        return 0 if self._last_position is None else max(self._driver.position - self._last_position - 1, 0)

    def finish_step(self, averages: Sequence[LoopAverage]) -> None:
        """After a step, note how the schedulers have moved, and update the moving averages for other machines' steps.

        Each average gets as many updates for each of these steps as the loop has given it in its own step, unless the
        loop has made these updates itself.
        """
        if self.schedules is not None:
            self.schedules.finish_step()
        for index, (average, before) in enumerate(zip(averages, self._updates_before_step, strict=False)):
            missing = self._missing_updates[index] + (average.count_updates() - before) * self.count_other_steps()
            average.update(missing)
            self._missing_updates[index] = min(missing, 0)
        self._last_position = self._driver.position

    @contextmanager
    def other_step(self, averages: Sequence[LoopAverage], *, is_accumulating: bool) -> Iterator[None]:
        """Enclose a step of another machine that the loop sees. Its optimizers and schedulers end up unchanged.

        Args:
            is_accumulating: Whether the loop has yet to use its last gradients. They stay for its next own update.
        """
        before = [average.count_updates() for average in averages]
        with ExitStack() as stack:
            if is_accumulating and framework_of(self._adapter) == "torch":
                from gradientmail_core.adapters.torch.empty_updates import gradients_set_aside

                stack.enter_context(gradients_set_aside(self._list_optimizers()))
            stack.enter_context(self.empty_updates())
            if self.schedules is not None and self.schedules.moves_in_steps:
                stack.enter_context(self.schedules.idling())
            yield
        for index, average in enumerate(averages):
            self._missing_updates[index] -= average.count_updates() - before[index]

    def empty_updates(self) -> AbstractContextManager[None]:
        """Return a context in which the steps of the model's PyTorch optimizers change nothing."""
        if framework_of(self._adapter) != "torch":
            return nullcontext()
        from gradientmail_core.adapters.torch.empty_updates import empty_updates

        return empty_updates(self._list_optimizers())

    def has_pending_gradients(self) -> bool:
        """Return whether a PyTorch model has gradients that an update could use."""
        if framework_of(self._adapter) != "torch":
            return False
        from gradientmail_core.adapters.torch.empty_updates import has_pending_gradients

        return has_pending_gradients(self._list_optimizers())

    def _list_optimizers(self) -> list[Any]:
        return [optimizer for reference in self._optimizers if (optimizer := reference()) is not None]

    @cached_property
    def _optimizers(self) -> list[weakref.ref[Any]]:
        """The model's optimizers. Finding them searches the heap, so that is done once."""
        return [weakref.ref(optimizer) for optimizer in self._adapter._optimizers.find()]

    def store_stepped(self) -> None:
        """Count a step, and now and then store which schedulers move in every step, for machines that join later."""
        self._own_steps += 1
        # The first steps may overflow, and leave the schedulers alone. Looking after 1, 2, 4, ... steps costs nothing.
        if self.schedules is not None and self._own_steps.bit_count() == 1:
            stepped = self.schedules.list_stepped()
            if self._stepped is None or any(name not in self._stepped for name in stepped):
                self._stepped = [*stepped]
                self._driver.state.agree(SCHEDULERS, self._driver.position, {"stepped": stepped})

    def end(self) -> None:
        """After the job's end, move the learning rate schedulers to its final position."""
        if self.schedules is not None:
            self.schedules.move_to(self._driver.position)

    def _find_schedules(self, adapter: Any, start: int, keeps_rates: bool) -> "LoopSchedules":
        """Find the script's PyTorch schedulers, and return the object that moves them with the job.

        This also reads from the run which of them move in every step. If no machine has stored that yet, the node
        begins at the job's first step if it can.
        """
        from gradientmail_core.adapters.torch.loop_schedules import LoopSchedules
        from gradientmail_core.adapters.torch.lr_schedules import find_schedulers

        model_optimizers = adapter._optimizers if framework_of(adapter) == "torch" else None
        schedulers = find_schedulers(model_optimizers)
        stored = self._driver.state.load(SCHEDULERS) if schedulers else None
        if stored is not None and isinstance(stored.values.get("stepped"), list):
            self._stepped = stored.values["stepped"]
        elif not schedulers:
            self._stepped = []
        else:  # until a step has shown how they move, their rates are known only for the job's first one
            self._driver.ask_between_steps(lambda job: job.share.rewind_to_job_start(start))
        optimizers = model_optimizers.find_in_order() if model_optimizers is not None and keeps_rates else []
        return LoopSchedules(schedulers, optimizers, self._driver.job.steps, self._stepped)
